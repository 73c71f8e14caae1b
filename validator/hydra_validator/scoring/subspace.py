"""Measure how much of an item lies in directions in which the reference hardly varies.

Noise has as much in each direction, and an average of several items has less in the weak ones than any real item. The
measure is the residual of ridge regression on the reference, which is the predictive variance of a Gaussian process
with a linear kernel (Rasmussen and Williams 2006, section 2.2).

The reference is public, so a contributor could aim an item at any rounding boundary. LAPACK is therefore not used, and
all matrix products are of integers that float64 sums exactly in any order.
"""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import Self

import numpy as np
from numpy.typing import NDArray

from hydra_validator.scoring.encoders import Features
from hydra_validator.scoring.rows import Integers

_MOST = 1000  # items of each half that are regressed on: bounds time
_AT_ONCE = 4096  # rows
# Fixed-point scales. A centered row has a norm below 2^18, and no row of the basis has one above 1.
_FACTOR_SCALE, _BASIS_SCALE, _COORDINATE_SCALE = 2**34, 2**32, 2**12

Values = NDArray[np.float64]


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
