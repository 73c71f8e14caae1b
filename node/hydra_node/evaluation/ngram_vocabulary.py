"""Choose the character n-grams that a text classifier's baseline may learn, so that its export gives no rare text away.

Hashes alone would not do: anybody can hash a list of names, and look which of them the model has weights for. So an
n-gram gets a weight only if several different rows have it. Such n-grams carry nearly all of the accuracy.
"""

from collections import Counter
from collections.abc import Iterator, Sequence
from itertools import chain
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from hydra_node.models.exported.baseline_model import MIN_NGRAM_ROWS
from hydra_node.models.exported.ngrams import hash_ngram, hash_word, split_words

_STRICT_ROWS, _STRICT_FROM = 10, 4000  # so many texts lose no accuracy if an n-gram needs more rows
_STOCK_SHARE = 0.02  # of all rows, from which the copies of a text are a stock phrase, such as a command
_BUCKETS_PER_NGRAM = 8  # with fewer, the unknown n-grams of a new text pass for known ones often enough to matter


class NgramVocabulary(NamedTuple):
    """The features of a model of character n-grams, as `weigh_ngrams` takes them.

    Attributes:
        buckets: The number of buckets into which n-grams are hashed.
        used: The bucket that each feature counts, in ascending order.
        idf: The inverse document frequency of each feature.
    """

    buckets: int
    used: NDArray[np.int64]
    idf: NDArray[np.float32]


def choose_ngrams(texts: Sequence[str], limit: int) -> NgramVocabulary:
    """Return the features for at most `limit` n-grams that are common among the `texts`."""
    min_rows = _STRICT_ROWS if len(texts) >= _STRICT_FROM else MIN_NGRAM_ROWS
    rows = list(_count_rare_words_once(_without_copies(texts), min_rows))
    in_rows = [np.unique(np.concatenate([*map(hash_word, words)])) for words in rows if words]
    space = np.array([hash_ngram(" ")], np.uint32)  # reveals nothing, and keeps the vocabulary from being empty
    hashes, counts = np.unique(np.concatenate([*in_rows, space]), return_counts=True)
    is_common = (counts >= min_rows) | (hashes == space)
    commonest = np.argsort(-counts[is_common], kind="stable")[:limit]

    buckets = _BUCKETS_PER_NGRAM * len(commonest)
    used, first = np.unique(hashes[is_common][commonest].astype(np.int64) % buckets, return_index=True)
    idf = 1 + np.log((1 + len(rows)) / (1 + counts[is_common][commonest][first]))
    return NgramVocabulary(buckets, used, idf.astype(np.float32))


def _without_copies(texts: Sequence[str]) -> list[tuple[str, ...]]:
    """Return the words of each different text. Only a stock phrase is listed as often as it occurs."""
    copies = Counter(tuple(split_words(text)) for text in texts)
    stock = max(MIN_NGRAM_ROWS, _STOCK_SHARE * len(texts))
    return [words for words, count in copies.items() for _ in range(count if count >= stock else 1)]


def _count_rare_words_once(rows: Sequence[tuple[str, ...]], min_rows: int) -> Iterator[list[str]]:
    """Yield the words of each row, but a word of fewer than `min_rows` rows only in the first of them.

    A name in four rows would otherwise lift each of its n-grams that any other word has over the threshold.
    """
    rows_with = Counter(chain.from_iterable({*map(_letters, words)} for words in rows))
    seen: set[str] = set()
    for words in rows:
        letters = [*map(_letters, words)]
        yield [word for word, key in zip(words, letters, strict=True) if rows_with[key] >= min_rows or key not in seen]
        seen.update(letters)


def _letters(word: str) -> str:
    return word if word.isalnum() else "".join(filter(str.isalnum, word)) or word
