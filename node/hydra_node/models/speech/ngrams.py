"""Count a model of letter n-grams, with interpolated Kneser-Ney smoothing (Chen and Goodman 1999).

A space stands before and after each sentence, in place of the usual symbols for its start and end. Word lists then
count like sentences, and so do the pieces into which a long recording is cut.

Overlapping n-grams can be joined into their sentence again, so a model leaves out those that only one text has. That
holds for every length above one letter, since short n-grams are unique too if a name is rare or the texts are few.
"""

import math
import unicodedata
from collections import Counter
from collections.abc import Collection, Iterable, Iterator, Mapping
from functools import partial

from hydra_node.models.exported.ctc_decoding import SPACE
from hydra_node.models.speech.orthography import is_unspaced

MAX_CHARACTERS = 5_000_000
"""The most written text that a speech job takes, which is more than a Bible. Its n-grams fit a laptop's memory."""
_ORDERS = {100: 7, 600: 5}  # by the most letters of an alphabet and of a syllabary
_ORDER_OF_CHARACTERS = 3
_NEVER = -99
_CLOSED_CHARACTERS, _CLOSED_DISCOUNT = 500, 0.02
_UNSPACED_WORD = 4  # characters. In a script without spaces, a longer line may be a sentence
_MIN_TEXTS = 2  # that must have an n-gram


def counted_texts(transcripts: Iterable[str], written: Iterable[str]) -> list[str]:
    """Return the `sentences` for `arpa_lines`, given each clip's transcript and the lines of some written texts.

    A written line that is a single word is listed twice, so that its n-grams stay. A word list spells out no sentence,
    and has each word only once.
    """
    lines = list(written)
    return [*transcripts, *lines, *filter(_is_word, lines)]


def _is_word(line: str) -> bool:
    return " " not in line and (len(line) <= _UNSPACED_WORD or not any(map(is_unspaced, line)))


def arpa_lines(sentences: Iterable[str], letters: str, *, is_full: bool = False) -> Iterator[str]:
    """Yield the lines of an ARPA file with the n-grams of some `sentences`, which consist of a model's `letters`.

    A sentence that many people have read counts once. So few sentences that they cannot teach a language, such as the
    ten digits, are taken for all that will be said, and leave little probability to other words.

    Unless `is_full` is set, the file has only the n-grams that several `sentences` have. Here, each copy counts.
    """
    distinct = Counter(f" {each} " for each in sentences if each)
    estimate = partial(_contexts, is_closed=sum(map(len, distinct)) < _CLOSED_CHARACTERS)
    order = next((each for size, each in _ORDERS.items() if len(letters) <= size), _ORDER_OF_CHARACTERS)
    counts = _count(distinct, order)
    counts[0].update(dict.fromkeys(letters, 0))
    kept: list[Collection[str]] = [counts[0]]
    kept += counts[1:] if is_full else (_shared_ngrams(distinct, size) for size in range(2, order + 1))
    kept = list(filter(None, kept))
    yield "\\data\\\n"
    yield from (f"ngram {size}={len(each) + 3 * (size == 1)}\n" for size, each in enumerate(kept, 1))

    lower = {"": 1 / len(letters)}
    discount, totals, backoffs = estimate(counts[0], kept[0])
    for size, ngrams in enumerate(kept, 1):
        level = counts[size - 1]
        yield f"\n\\{size}-grams:\n"
        if size == 1:
            yield from (f"{_NEVER}\t{name}\t0\n" for name in ("<unk>", "<s>", "</s>"))
        lower = {
            ngram: max(level[ngram] - discount, 0) / totals[ngram[:-1]] + backoffs[ngram[:-1]] * lower[ngram[1:]]
            for ngram in ngrams
        }
        discount, totals, backoffs = estimate(counts[size], kept[size]) if size < len(kept) else estimate(Counter(), ())
        for ngram in sorted(lower):
            backoff = f"\t{math.log10(backoffs[ngram]):.3f}" if ngram in backoffs else ""
            yield f"{math.log10(lower[ngram]):.3f}\t{' '.join(ngram.replace(' ', SPACE))}{backoff}\n"
    yield "\n\\end\\\n"


def _count(sentences: Collection[str], order: int) -> list[Counter[str]]:
    """Return the counts for each length from 1. A shorter n-gram counts the different letters that precede it."""
    counts = [Counter(each[end - order : end] for each in sentences for end in range(order, len(each) + 1))]
    for size in range(order - 1, 0, -1):
        level = Counter(ngram[1:] for ngram in counts[0])
        level.update(each[:size] for each in sentences if len(each) >= size > 1)  # nothing precedes these
        counts.insert(0, level)
    return counts


def _shared_ngrams(copies: Mapping[str, int], size: int) -> set[str]:
    """Return the n-grams of `size` letters that several texts have, given the number of `copies` of each text."""
    texts_with = Counter[str]()
    for text, count in copies.items():
        ngrams = {text[end - size : end] for end in range(size, len(text) + 1)}
        for _ in range(min(count, _MIN_TEXTS)):
            texts_with.update(ngrams)
    return {ngram for ngram, count in texts_with.items() if count >= _MIN_TEXTS}


def _contexts(
    counts: Counter[str], kept: Iterable[str], *, is_closed: bool
) -> tuple[float, Counter[str], dict[str, float]]:
    """Return the discount for some n-grams, and for each of their contexts its total count and its backoff weight.

    The whole count of an n-gram that is not `kept` goes to the backoff. A context without any kept one has no weight.
    """
    frequencies = Counter(counts.values())
    discount = min(0.95, max(0.5, frequencies[1] / max(1, frequencies[1] + 2 * frequencies[2])))
    discount = _CLOSED_DISCOUNT if is_closed else discount
    totals = Counter[str]()
    for ngram, count in counts.items():
        totals[ngram[:-1]] += count
    kinds, kept_totals = Counter[str](), Counter[str]()
    for ngram in filter(counts.__getitem__, kept):
        kinds[ngram[:-1]] += 1
        kept_totals[ngram[:-1]] += counts[ngram]
    freed = {context: discount * kinds[context] + totals[context] - total for context, total in kept_totals.items()}
    return discount, totals, {context: count / totals[context] for context, count in freed.items()}


def without_sentences(texts: Iterable[str], held_out: Collection[str]) -> list[str]:
    """Cut each of the `held_out` sentences out of some `texts`, and return what remains around them.

    Only letters and their marks are compared. So a sentence is also found if it spans several of the texts, as in a
    book with lines of a fixed width, or has other spaces, hyphens or capitals there, or a verse's number inside. In a
    script with spaces, it must begin and end with a word.
    """
    joined = "\n".join(texts)
    folded = {each: _compared(each) for each in set(joined).union(*held_out)}
    places = [place for place, each in enumerate(joined) if folded[each]]
    compact = "".join(map(folded.__getitem__, joined))
    kept = list(joined)
    for wanted in filter(None, ("".join(map(folded.__getitem__, each)) for each in held_out)):
        start = compact.find(wanted)
        while start >= 0:
            first, last = places[start], places[start + len(wanted) - 1]
            if not (_joins(joined, first) or _joins(joined, last + 1)):
                kept[first : last + 1] = "\n" * (last + 1 - first)
            start = compact.find(wanted, start + 1)
    return [line.strip() for line in "".join(kept).split("\n") if line.strip()]


def _compared(character: str) -> str:
    """Return a letter or a mark in lower case, as one character, and any other character as nothing."""
    return character.lower()[0] if unicodedata.category(character)[0] in "LM" and character != "ʼ" else ""


def _joins(text: str, place: int) -> bool:
    """Return whether `place` lies inside a word, in a script that parts its words by spaces."""
    pair = text[max(0, place - 1) : place + 1]
    return 0 < place < len(text) and all(_compared(each) and not is_unspaced(each) for each in pair)
