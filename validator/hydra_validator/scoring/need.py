"""Measure how much a campaign needs an item: the less the reference set has of its kind, the more the item earns.

Anybody can make an item that is far from the reference, by inventing or spoiling it. So need raises the pay of invited
contributors only.
"""

import numpy as np

from hydra_validator.scoring.neighbors import nearest, squared_distances
from hydra_validator.scoring.rows import Features, Rows, Values

_NEIGHBORS, _SAMPLE = 5, 256


class NeedEstimator:
    """Measures how much an item fills a gap in the sponsor's reference set, for a bonus to invited contributors.

    An item's *gap* is its distance to the nearest reference items, relative to its distance to all of them.

    Attributes:
        reference: The reference's features (n, d), in random order.
        usual: The sorted gaps (n,) of the reference's own items.
        scarcity: The need (classes,) for each class, from 0 if it has an equal share to 1/2 if it is absent.
    """

    def __init__(self, reference: Rows, classes: int) -> None:
        """Fit on a reference in random order."""
        self.reference = reference.features
        self.usual = np.sort(_gaps(reference.features, reference.features, leave_one_out=True))
        counts = np.bincount(reference.labels, minlength=classes)
        missing = np.maximum(0, 1 - counts * classes / len(reference))
        self.scarcity = np.square(missing) / 2

    def measure(self, rows: Rows) -> Values:
        """Return how much each item (n,) is needed, from 0 if the reference has many like it to 1 if it has none."""
        rank = np.searchsorted(self.usual, _gaps(rows.features, self.reference)) / len(self.usual)
        # The eighth power keeps the bonus for real gaps: items that are like the reference get a ninth on average.
        return np.asarray(np.maximum(np.square(np.square(np.square(rank))), self.scarcity[rows.labels]))


def _gaps(features: Features, reference: Features, *, leave_one_out: bool = False) -> Values:
    to_nearest = nearest(features, reference, _NEIGHBORS, leave_one_out=leave_one_out).sum(axis=1)
    to_all = squared_distances(reference[:_SAMPLE], features).sum(axis=0)
    return np.asarray(to_nearest / np.maximum(to_all, 1))
