"""Conformal p-values (Vovk et al. 2005): how an item's measure ranks among those of the reference's own items.

Classes differ in what is usual for them, so a measure is first standardized by its class. A class's mean and spread are
shrunk toward those of all classes, the more the fewer items it has. Each reference item is standardized without itself.
"""

from __future__ import annotations

import numpy as np
from numpy.typing import NDArray

from hydra_validator.scoring.rows import Integers

CERTAIN = 10_000
"""The p-value 1."""
# The weight of all classes in a class's statistics, in items.
_MEAN_PRIOR, _STRICT_MEAN_PRIOR, _SPREAD_PRIOR = 1, 20, 20
_MARGIN = 1.0  # in mean absolute deviations
_WINSORIZED = 50  # the most extreme fiftieth at each end does not move the statistics any further


class Calibration:
    """The distribution of one measure, which is higher for more suspicious items.

    Args:
        values: The reference's measures (n,), each taken without the item itself.
        labels: Its classes (n,).
        classes: The number of classes, including those that the reference lacks.
    """

    def __init__(self, values: Integers, labels: Integers, classes: int) -> None:
        ordered, tail = np.sort(values), len(values) // _WINSORIZED
        bounded = np.clip(values, ordered[tail], ordered[-1 - tail])
        self._center = int(bounded.sum()) // len(values)
        offsets = bounded - self._center
        # Sums of integers are exact in any order, and the rest are single IEEE operations.
        self._counts = np.bincount(labels, minlength=classes)
        self._offsets = np.bincount(labels, offsets, classes).astype(np.float64)
        others = self._counts[labels] - 1
        mean = _shrunk_mean(self._offsets[labels] - offsets, others)
        deviations = np.rint(np.abs(offsets - mean))
        self._spread = max(1.0, deviations.sum() / len(values))
        self._deviations = np.bincount(labels, deviations, classes).astype(np.float64)
        self._usual = np.sort(self._standardize(values, mean, self._deviations[labels] - deviations, others))

    def p_values(self, values: Integers, labels: Integers) -> Integers:
        """Return the share of the reference that is at least as suspicious as each item, up to `CERTAIN`.

        The item counts as one of them, unless it is far beyond them all; its p-value is then 0.
        """
        counts = self._counts[labels]
        mean = _shrunk_mean(self._offsets[labels], counts)
        scores = self._standardize(values, mean, self._deviations[labels], counts)
        at_least = len(self._usual) - np.searchsorted(self._usual, scores)
        return np.where(scores > self._usual[-1] + _MARGIN, 0, (at_least + 1) * CERTAIN // (len(self._usual) + 1))

    def _standardize(
        self, values: Integers, mean: NDArray[np.float64], deviations: NDArray[np.float64], counts: Integers
    ) -> NDArray[np.float64]:
        spread = (deviations + _SPREAD_PRIOR * self._spread) / (counts + _SPREAD_PRIOR)
        # The mean of a small class is uncertain, which widens what is usual for it.
        return (values - self._center - mean) / (spread * np.sqrt(1 + 1 / (counts + _MEAN_PRIOR)))


def _shrunk_mean(totals: NDArray[np.float64], counts: Integers) -> NDArray[np.float64]:
    """Return class means, needing more items to judge a class strictly than leniently: a few may be alike by chance."""
    return totals / (counts + np.where(totals < 0, _STRICT_MEAN_PRIOR, _MEAN_PRIOR))
