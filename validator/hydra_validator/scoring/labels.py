"""Does an item fit its label or its reply? Only the reference is asked, so no submission can vouch."""

from __future__ import annotations

from dataclasses import replace

import numpy as np

from hydra_validator.scoring.neighbors import FAR, all_distances, root
from hydra_validator.scoring.rows import Integers, Rows

EVEN = 1000
"""The label ratio of an item that is as far from its own class as from the nearest other."""
_NEIGHBORS = 3


def measure_replies(rows: Rows) -> Integers:
    """Return how far each reply is from its prompt, and how near, as (2, n): an echo is no answer either."""
    prompts, replies = np.hsplit(rows.features.astype(np.int32), 2)
    distances = root(((prompts - replies) ** 2).sum(axis=1, dtype=np.int64))
    return np.stack([distances, -distances])


class LabelChecker:
    """Fitted on the classes of the `reference`. `usual` holds the measures (2, n) of its items."""

    def __init__(self, reference: Rows) -> None:
        self._reference = reference
        self._classes = np.unique(reference.labels)
        own, other = self._distances(reference, leave_one_out=True)
        known = np.sort(own[own < FAR])
        self._typical = int(known[len(known) // 2]) if len(known) else 1
        self.usual = self._combine(own, other)

    def measure(self, rows: Rows) -> Integers:
        """Return each row's label ratio and its distance to the nearest reference item of its class, as (2, n).

        The ratio compares the mean distances to the three nearest items of its own and of the nearest other class.
        """
        return self._combine(*self._distances(rows, leave_one_out=False))

    def measure_as(self, labels: Integers) -> Integers:
        """Return the label ratios (n,) that the reference's own items would have with these `labels` (n,)."""
        ratios: Integers = self._combine(*self._distances(replace(self._reference, labels=labels), leave_one_out=True))[
            0
        ]
        return ratios

    def _combine(self, own: Integers, other: Integers) -> Integers:
        # A class with too few items is assumed to have further ones at a typical distance.
        filled = np.where(own < FAR, own, self._typical)
        return np.stack([filled.sum(axis=1) * EVEN // (_NEIGHBORS * np.maximum(other, 1)), filled[:, 0]])

    def _distances(self, rows: Rows, *, leave_one_out: bool) -> tuple[Integers, Integers]:
        """Return the distances (n, 3) to the own class, and the mean distance (n,) to the nearest other class."""
        own, other, start = np.full((len(rows), _NEIGHBORS), FAR), np.full(len(rows), FAR), 0
        members = [np.flatnonzero(self._reference.labels == label) for label in self._classes]
        for squared in all_distances(rows.features, self._reference.features, leave_one_out=leave_one_out):
            chunk = slice(start, start := start + len(squared))
            for label, columns in zip(self._classes, members, strict=True):
                closest, mine = np.sort(squared[:, columns])[:, :_NEIGHBORS], rows.labels[chunk] == label
                own[chunk][mine, : closest.shape[1]] = np.where(closest < FAR, root(closest), FAR)[mine]
                mean = root(closest).sum(axis=1) // closest.shape[1]
                other[chunk] = np.where(mine, other[chunk], np.minimum(other[chunk], mean))
        return own, other
