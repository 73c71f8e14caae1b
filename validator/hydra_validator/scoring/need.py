"""How much is a valid, new item needed? The less the reference has of its kind, the more.

An item's gap is its distance to the nearest reference items, relative to that to all of them. Blurring a photo or
misspelling a text widens the gap too. Such items are welcome, but they earn no more than typical ones, so that nobody
gains by spoiling data.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Self

import numpy as np

from hydra_validator.scoring.evidence import percentile
from hydra_validator.scoring.neighbors import nearest, squared_distances
from hydra_validator.scoring.rows import Features, Integers, Mask, Quality, Rows, Values

TYPICAL = 1 / 9
"""The mean need of items that are like the reference."""
DEGRADED_ITEMS = 48
"""How many reference items are degraded, to learn what that does to their features."""
_NEIGHBORS, _SAMPLE = 5, 256


@dataclass(frozen=True, slots=True)
class Need:
    """The gaps in a reference.

    Attributes:
        reference: Its features (n, d), in random order.
        usual: The sorted gaps (n,) of its own items.
        scarcity: The need (classes,) for each class, from 0 if it has an equal share to 1/2 if it is absent.
        degradations: For each way to degrade items, the direction (d,) in which that moves features, and the position
            along it from which an item counts as degraded.
    """

    reference: Features
    usual: Values
    scarcity: Values
    degradations: list[tuple[Integers, float]]

    @classmethod
    def fit(cls, reference: Features, counts: Integers, degraded: Sequence[Features]) -> Self:
        """Fit on a `reference`, given its `counts` by class and the features of its first items when `degraded`."""
        degradations = []
        for features in degraded:
            direction = (features.astype(np.int64) - reference[: len(features)]).sum(axis=0)
            degradations.append((direction, percentile(reference @ direction, 97)))
        usual = np.sort(_gaps(reference, reference, leave_one_out=True))
        missing = np.maximum(0, 1 - counts * len(counts) / len(reference))
        return cls(reference, usual, np.square(missing) / 2, degradations)

    def measure(self, rows: Rows, confirmed: Mask) -> Values:
        """Return the need (n,) for each item, from 0 to 1. Only items with a `confirmed` label exceed `TYPICAL`."""
        rank = np.searchsorted(self.usual, _gaps(rows.features, self.reference)) / len(self.usual)
        # The eighth power keeps the bonus for real gaps, so that a well-covered group loses at most a tenth.
        need = np.maximum(np.square(np.square(np.square(rank))), self.scarcity[rows.labels])
        doubtful = ~confirmed | (rows.quality != Quality.SOUND)
        for direction, limit in self.degradations:
            doubtful |= rows.features @ direction > limit
        return np.where(doubtful, np.minimum(need, TYPICAL), need)


def _gaps(features: Features, reference: Features, *, leave_one_out: bool = False) -> Values:
    to_nearest = nearest(features, reference, _NEIGHBORS, leave_one_out=leave_one_out).sum(axis=1)
    to_all = squared_distances(reference[:_SAMPLE], features).sum(axis=0)
    return np.asarray(to_nearest / np.maximum(to_all, 1))
