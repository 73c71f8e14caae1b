"""Was an item there before? A copy belongs to the earliest commit, an order that nobody can grind.

A copy is much nearer to its source than to anything else. So the measure is the squared distance to the nearest earlier
item over that to the eighth nearest, a ratio that changes little as a campaign grows (Lowe 2004).
"""

from __future__ import annotations

import numpy as np

from hydra_validator.scoring.calibration import Calibration
from hydra_validator.scoring.neighbors import FAR, all_distances, nearest
from hydra_validator.scoring.rows import Features, Integers

NEIGHBORS = 8
_RATIO_UNIT = 10_000
_BLOCK_ROWS = 2048


class DuplicateIndex:
    """The items so far, beginning with the reference's `variants` (n, variants, f) and `labels` (n,).

    Attributes:
        radius: The squared distance within which an item is a copy whatever its ratio: half of the distance that 5% of
            the reference's items have to their nearest neighbor.
    """

    def __init__(self, variants: Features, labels: Integers, classes: int) -> None:
        self._pool = variants[:, 0]
        own = np.concatenate([self._leave_one_out(variants[block], block) for block in _blocks(variants)])
        self.radius = int(np.sort(own[:, 0])[len(own) // 20]) // 4
        self._calibration = Calibration(_closeness(own), labels, classes)

    def measure(self, variants: Features, labels: Integers, floor: int) -> tuple[Integers, Integers]:
        """Compare each row with the index and with the rows before it.

        Rows within `radius` or with a p-value of at most `floor` are left out for later ones, or many copies of one
        source would make each other look ordinary.

        Returns:
            The squared distance to the nearest earlier item, and the p-value of the ratio; (n,) each.
        """
        gaps, p_values = np.zeros((2, len(labels)), dtype=np.int64)
        kept = np.zeros(len(labels), dtype=np.bool_)
        for block in _blocks(variants):
            rows, earlier = variants[block], np.concatenate([self._pool, variants[kept, 0]])
            flat = rows.reshape(-1, rows.shape[-1])
            outside = nearest(flat, earlier, NEIGHBORS).reshape(len(rows), -1, NEIGHBORS)
            inside = np.concatenate(list(all_distances(flat, rows[:, 0]))).reshape(len(rows), -1, len(rows))
            for offset, index in enumerate(range(block.start, block.start + len(rows))):
                candidates = np.concatenate([outside[offset], inside[offset][:, kept[block]]], axis=1)
                found = np.sort(candidates)[:, :NEIGHBORS].min(axis=0, keepdims=True)
                gaps[index] = found[0, 0]
                p_values[index] = self._calibration.p_values(_closeness(found), labels[index, None])[0]
                kept[index] = gaps[index] > self.radius and p_values[index] > floor
        return gaps, p_values

    def add(self, variants: Features) -> None:
        """Add accepted items."""
        self._pool = np.concatenate([self._pool, variants[:, 0]])

    def _leave_one_out(self, rows: Features, block: slice) -> Integers:
        flat, others = rows.reshape(-1, rows.shape[-1]), np.delete(self._pool, block, axis=0)
        inside = np.concatenate(list(all_distances(flat, rows[:, 0]))).reshape(len(rows), -1, len(rows))
        inside[np.arange(len(rows)), :, np.arange(len(rows))] = FAR
        outside = nearest(flat, others, NEIGHBORS).reshape(len(rows), -1, NEIGHBORS)
        return np.asarray(np.sort(np.concatenate([outside, inside], axis=2))[..., :NEIGHBORS].min(axis=1))


def _blocks(variants: Features) -> list[slice]:
    size = max(1, min(256, _BLOCK_ROWS // variants.shape[1]))
    return [slice(start, start + size) for start in range(0, len(variants), size)]


def _closeness(squared: Integers) -> Integers:
    """Return the negated ratio of distances (n,), from sorted squared ones (n, NEIGHBORS)."""
    return -(np.sqrt(squared[:, 0] / np.maximum(squared[:, -1], 1)) * _RATIO_UNIT).astype(np.int64)
