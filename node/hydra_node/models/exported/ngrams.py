"""Turn a text into the features of a model of character n-grams, which stores hashes in place of the n-grams.

Each n-gram falls into one of some thousand *buckets*, which countless others share. An export's `predict.py` holds a
copy of this code, so it imports nothing from Hydra.
"""

import functools
import unicodedata
import zlib
from typing import Any

import numpy as np
from numpy.typing import NDArray

MAX_NGRAM_CHARACTERS = 2000  # of a text
NGRAM_LENGTHS = range(1, 6)


def split_words(text: str) -> list[str]:
    """Return the words at the start of a text, without the differences of case and Unicode form."""
    return unicodedata.normalize("NFKC", text[:MAX_NGRAM_CHARACTERS]).casefold().split()


def hash_ngram(ngram: str) -> int:
    """Return the 32-bit hash of an n-gram, which is the same on every machine."""
    return zlib.crc32(ngram.encode(errors="replace"))


@functools.lru_cache(1 << 15)
def hash_word(word: str) -> NDArray[np.uint32]:
    """Return the hashes of all n-grams of a word that has a space on each side."""
    padded = f" {word} "
    ngrams = (padded[start : start + n] for n in NGRAM_LENGTHS for start in range(len(padded) - n + 1))
    return np.fromiter(map(hash_ngram, ngrams), np.uint32)


def weigh_ngrams(text: str, buckets: int, used: NDArray[Any], idf: NDArray[Any]) -> tuple[NDArray[Any], NDArray[Any]]:
    """Return which features a text has, and their TF-IDF values, scaled to a norm of 1.

    Args:
        text: The text.
        buckets: The number of buckets.
        used: The bucket that each feature counts, in ascending order.
        idf: The inverse document frequency of each feature.
    """
    hashes = np.concatenate([np.zeros(0, np.int64), *map(hash_word, split_words(text))])
    found, counts = np.unique(hashes % buckets, return_counts=True)
    features = np.searchsorted(used, found).clip(max=len(used) - 1)
    is_used = used[features] == found
    values = (1 + np.log(counts[is_used])) * idf[features[is_used]]
    return features[is_used], (values / (np.sqrt(np.square(values).sum()) or 1)).astype(np.float32)
