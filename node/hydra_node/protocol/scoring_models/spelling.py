"""Undo the misspellings that hide English words from a model: "h4te", "h a t e", "htae" and "ihateyou".

This is more timid than a spelling checker, which would turn names and dialect into words that nobody wrote. It changes
a word only if the dictionary lacks it, and never removes a letter or exchanges it for one that looks different.

Validators must agree on the result. So it depends only on integers, on the data of two pinned libraries, and on
Unicode 3.2, which every Python release carries. The time is linear in the length of the text.
"""

import functools
import re
import string
from importlib import resources
from unicodedata import ucd_3_2_0

import symspellpy
from confusable_homoglyphs import confusables

_SHORTEST_REPAIRED = 4  # nearly any three letters are one slip away from some word
_SHORTEST_SPLIT = 8
_NAME_MARGIN = 2  # a capitalized word may be a name, so it must be this much longer
_LONGEST_WORD = 40  # bounds the time
_CORPUS_BITS = 40  # the dictionary's counts are out of about 2**40 words
_BITS_PER_LETTER = 4  # English takes about three; a name that is chopped into rare, short words takes more
_SYMBOLS = str.maketrans("013457@$", "oieastas")
_STRAIGHT_QUOTES = str.maketrans("\u2018\u2019\u201c\u201d", "''\"\"")
# The classes \w and \b depend on the release's version of Unicode. The gaps in the range are spaces and dashes.
_LETTER = "[A-Za-z0-9@$\u00ad\u00c0-\u1fff\u200b-\u200f\u2060-\U0010ffff]"
_WORD = re.compile(f"{_LETTER}+(?:'{_LETTER}+)*")
_SPACED_LETTERS = re.compile(f"(?<!{_LETTER})(?<!{_LETTER}'){_LETTER}(?:[ ._-]{_LETTER}){{2,}}(?!{_LETTER})")


def normalize(text: str) -> str:
    """Return a text with straight quotation marks, and with those words restored that can be recognized."""
    text = text.translate(_STRAIGHT_QUOTES)
    text = _SPACED_LETTERS.sub(lambda match: _restore(match[0][::2], is_spaced=True) or match[0], text)
    return _WORD.sub(lambda match: _restore(match[0]) or match[0], text)


def _restore(written: str, *, is_spaced: bool = False) -> str | None:
    """Return the English word or words that `written` stands for, if any. `is_spaced` if it was spelled out."""
    if len(written) > _LONGEST_WORD or re.fullmatch("[0-9$]+[A-Za-z]?|@.*", written):  # amounts and user names
        return None
    latin = _to_latin(written)
    if len(latin) > _LONGEST_WORD or not re.fullmatch("[A-Za-z']+", latin):
        return None
    if latin.lower() in _counts():
        return latin
    if is_spaced:
        return _split(latin)
    return _guess(latin)


def _guess(word: str) -> str | None:
    """Repair or split a word that the dictionary lacks, if it is long enough for that to be safe."""
    length = len(word) if word[0].islower() else len(word) - _NAME_MARGIN
    if length < _SHORTEST_REPAIRED or _is_informal(word.lower()):
        return None
    repaired = _repair(word)
    if repaired is None and length >= _SHORTEST_SPLIT:
        return _split(word)
    return repaired


def _is_informal(word: str) -> bool:
    """Tell whether only a final g or an apostrophe is missing: "hatin" is not "hatpin", nor "arent" "argent"."""
    contractions = [f"{word[:i]}'{word[i:]}" for i in range(1, len(word))]
    return any(each in _counts() for each in (f"{word}g", *contractions))


def _to_latin(word: str) -> str:
    """Drop accents and invisible characters, and replace digits and foreign letters by the letters they resemble."""
    decomposed = ucd_3_2_0.normalize("NFKD", word).translate(_SYMBOLS)
    visible = [each for each in decomposed if ucd_3_2_0.category(each) not in ("Mn", "Cf", "Zs")]
    return "".join(map(_look_alike, visible))


def _look_alike(character: str) -> str:
    if not character.isascii():
        for homoglyph in confusables.confusables_data.get(character, []):
            if homoglyph["c"].isascii():
                return str(homoglyph["c"])
    return character


def _repair(word: str) -> str | None:
    """Return the most common word that results from swapping two neighbors, or else from adding an inner letter."""
    swapped = [word[:i] + word[i + 1] + word[i] + word[i + 2 :] for i in range(1, len(word) - 1)]
    extended = [word[:i] + letter + word[i:] for i in range(1, len(word)) for letter in string.ascii_lowercase]
    counts = _counts()
    for candidates in (swapped, extended):
        known = [each for each in candidates if each.lower() in counts]
        if known:
            return max(known, key=lambda each: counts[each.lower()])
    return None


def _split(letters: str) -> str | None:
    """Return the likeliest division into words, unless even that is unlikely.

    A word costs the bits of its surprise, -log2(frequency). `best` holds the cheapest division of each prefix.
    """
    best: dict[int, tuple[int, list[str]]] = {0: (0, [])}
    for end in range(1, len(letters) + 1):
        divisions = []
        for start, (bits, words) in best.items():
            word = letters[start:end]
            count = _counts().get(word.lower())
            if count is not None:
                divisions.append((bits + _CORPUS_BITS - count.bit_length(), [*words, word]))
        if divisions:
            best[end] = min(divisions)
    if len(letters) not in best:
        return None
    bits, words = best[len(letters)]
    return " ".join(words) if bits <= _BITS_PER_LETTER * len(letters) else None


@functools.cache
def _counts() -> dict[str, int]:
    """Return how often each word occurs in English. SymSpell's own search is too bold, and uses floating point."""
    dictionary = resources.files(symspellpy) / "frequency_dictionary_en_82_765.txt"
    lines = dictionary.read_text(encoding="utf-8-sig").splitlines()
    return {word: int(count) for word, count in map(str.split, lines)}
