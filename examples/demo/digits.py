"""Who holds which of scikit-learn's 1,797 handwritten digits. The images are real, and the shortage is arranged."""

from collections.abc import Mapping
from pathlib import Path

import numpy as np

from examples.demo.data import Split, shuffled_digits

COMMON = tuple(range(8))
RARE = (8, 9)
"""The weak group: the digits of which the post office has too few examples."""

# The number of images of each digit. The dataset has at least 174.
OWN = dict.fromkeys(COMMON, 60) | dict.fromkeys(RARE, 2)
TEST = dict.fromkeys(COMMON + RARE, 60)
SCHOOL = dict.fromkeys(RARE, 110)
LIBRARY = dict.fromkeys(COMMON, 40)
MISLABELED = dict.fromkeys(COMMON, 12)
COPIES = 100


def deal(seed: int) -> dict[str, Split]:
    """Return the post office's `own` images, its `test` set and each contributor's submission, by name."""
    digits = shuffled_digits(seed)
    is_free = np.ones(len(digits.labels), np.bool_)

    def take(counts: Mapping[int, int]) -> Split:
        by_digit = [np.flatnonzero(is_free & (digits.labels == digit))[:count] for digit, count in counts.items()]
        chosen = np.sort(np.concatenate(by_digit))
        is_free[chosen] = False
        return Split(digits.images[chosen], digits.labels[chosen])

    own = take(OWN)
    mislabeled = take(MISLABELED)
    return {
        "own": own,
        "test": take(TEST),
        "school": take(SCHOOL),
        "library": take(LIBRARY),
        "copier": Split(own.images[:COPIES], own.labels[:COPIES]),
        "liar": Split(mislabeled.images, (mislabeled.labels + 1) % len(COMMON)),
    }


def write(folder: Path, seed: int) -> dict[str, Split]:
    """Deal the digits, write each part to NAME.npz in an existing folder, and return the parts."""
    parts = deal(seed)
    for name, part in parts.items():
        part.save(folder / f"{name}.npz")
    return parts


def write_sample(test: Path, sample: Path) -> None:
    """Save the first image of each digit in the file `test` as one array (10, 8, 8), from 0 to 9."""
    with np.load(test) as arrays:
        _, first = np.unique(arrays["y"], return_index=True)
        np.save(sample, arrays["X"][first])
