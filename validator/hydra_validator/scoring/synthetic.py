"""Was an item made from earlier items, by adding noise, averaging or splicing?

Noise has as much in each direction, and an average of several items has less in the reference's weak directions than
any real item. Both show in the residual of ridge regression on the reference, which is the predictive variance of a
Gaussian process with a linear kernel (Rasmussen and Williams 2006, section 2.2). An average of two items lies near the
line between them, and a splice or an excerpt near the box that they span, since it takes each feature from one of them.

The reference is public, so a contributor could aim an item at any rounding boundary. LAPACK is therefore not used, and
all matrix products are of integers that float64 sums exactly in any order.
"""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import Any, Self

import numpy as np
from numpy.typing import NDArray

from hydra_validator.scoring.neighbors import all_distances, root
from hydra_validator.scoring.rows import Features, Integers

_MOST = 1000  # items of each half that are regressed on: bounds time
_AT_ONCE = 4096  # rows
# Fixed-point scales. A centered row has a norm below 2^18, and no row of the basis has one above 1.
_FACTOR_SCALE, _BASIS_SCALE, _COORDINATE_SCALE = 2**34, 2**32, 2**12

_NOISE_RIDGE, _DETAIL_RIDGE = 0.003, 0.1
_NEIGHBORS, _ENDS = 20, 8  # the nearest items that give the scale, and those that may be sources
_RATIO_UNIT = 100_000

Values = NDArray[np.float64]


class ResidualDetector:
    """Fitted on the reference's raw `features` (n, d). `usual` holds the measures (2, n) of these items."""

    def __init__(self, features: Features) -> None:
        self._weakest, noise = Subspace.fit(features, _NOISE_RIDGE)
        self._weak, detail = Subspace.fit(features, _DETAIL_RIDGE)
        self.usual = np.stack([root(noise.clip(0)), -root(detail.clip(0))])

    def measure(self, features: Features) -> Integers:
        """Return how noisy and how smooth each row is, as (2, n)."""
        noise, detail = (root(each.left(features).clip(0)) for each in (self._weakest, self._weak))
        return np.stack([noise, -detail])


def measure_mixture(features: Features, earlier: Features | None = None) -> Integers:
    """Return how near each row is to the line and to the box between two other rows, as (2, n).

    Args:
        features: The rows (n, d).
        earlier: The rows (m, d) before them. A row is then compared with those before it, and otherwise with all.
    """
    pool = features if earlier is None else np.concatenate([earlier, features])
    found: list[list[int]] = []
    for chunk in all_distances(features, pool, leave_one_out=earlier is None):
        for squared in chunk:
            known = squared if earlier is None else squared[: len(earlier) + len(found)]
            # Unique keys make the choice among equal distances the same in every implementation.
            keys = np.sort(np.partition(known * len(known) + np.arange(len(known)), _NEIGHBORS)[:_NEIGHBORS])
            offsets = pool[keys[:_ENDS] % len(known)].astype(np.float64) - features[len(found)]
            scale = max(1, int(root(keys // len(known)).sum()))
            found.append([-int(root(gap(offsets))) * _RATIO_UNIT // scale for gap in (_to_lines, _to_boxes)])
    return np.array(found).T


def _to_lines(ends: Values) -> Any:
    """Return the squared distance from the origin to the nearest line segment between two of `ends` (k, d)."""
    products = ends @ ends.T
    first, second = np.diagonal(products)[:, None], np.diagonal(products)[None, :]
    length, along = first + second - 2 * products, first - products
    beside = first - along * along / np.where(length > 0, length, 1)
    return np.where((along > 0) & (along < length), beside, np.minimum(first, second)).min().clip(0)


def _to_boxes(corners: Values) -> Any:
    """Return the squared distance from the origin to the nearest box that two of `corners` (k, d) span."""
    first, second = (corners[each] for each in np.triu_indices(len(corners), 1))
    return np.square(np.clip(0, np.minimum(first, second), np.maximum(first, second))).sum(axis=1).min()


@dataclass(frozen=True, slots=True)
class Half:
    """A ridge regression on every other item of the reference."""

    centre: Values
    basis: Values  # (n, d): the centered items, whitened by their regularized Gram matrix, times _BASIS_SCALE

    @classmethod
    def fit(cls, features: Features, ridge: float) -> Self:
        values = features[:_MOST].astype(np.float64)
        centre = np.rint(values.mean(axis=0))
        values -= centre
        gram = values @ values.T
        penalty = max(1.0, ridge * float(np.trace(gram)) / features.shape[1])
        scale = _FACTOR_SCALE * math.sqrt(penalty)
        basis = np.rint(_inverse_cholesky(gram + penalty * np.eye(len(values))) * scale) @ values
        basis *= _BASIS_SCALE / scale
        return cls(centre, np.rint(basis, out=basis))

    def left(self, features: Features) -> Integers:
        """Return the squared residual of each row."""
        values = features.astype(np.float64) - self.centre
        coordinates = np.rint(values @ self.basis.T * (_COORDINATE_SCALE / _BASIS_SCALE)).astype(np.int64)
        explained = (coordinates * coordinates).sum(axis=1) // _COORDINATE_SCALE**2
        residual: Integers = (values * values).sum(axis=1).astype(np.int64) - explained
        return residual


def _inverse_cholesky(matrix: Values) -> Values:
    """Return the inverse of a positive definite matrix's Cholesky factor, using correctly rounded operations only."""
    size = len(matrix)
    work = np.hstack([matrix, np.eye(size)])
    for index, row in enumerate(work):
        row[:] = row / math.sqrt(row[index])
        active = slice(index + 1, size + index + 1)
        work[index + 1 :, active] -= np.outer(row[index + 1 : size], row[active])
    return work[:, size:]


@dataclass(frozen=True, slots=True)
class Subspace:
    """The fitted measure: two halves, so that the reference's own items are measured by the one they are not in."""

    halves: tuple[Half, Half]

    @classmethod
    def fit(cls, reference: Features, ridge: float) -> tuple[Self, Integers]:
        """The measure, and that of the reference's own items.

        A direction is weak if the reference varies there by less than `ridge` of its mean variance by feature.
        """
        first, second = Half.fit(reference[::2], ridge), Half.fit(reference[1::2], ridge)
        own = np.empty(len(reference), dtype=np.int64)
        own[::2], own[1::2] = 2 * second.left(reference[::2]), 2 * first.left(reference[1::2])
        return cls((first, second)), own

    def left(self, features: Features) -> Integers:
        """(n,) what both halves leave of each row together."""
        starts = range(0, len(features), _AT_ONCE)
        parts = [sum(half.left(features[i : i + _AT_ONCE]) for half in self.halves) for i in starts]
        return np.concatenate(parts)
