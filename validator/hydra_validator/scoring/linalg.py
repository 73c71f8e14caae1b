"""Linear algebra with the same bits on every machine.

BLAS and LAPACK choose their order of summation by processor, and a contributor could aim an item at the resulting
rounding boundary to split the validators. These loops fix the order, and Numba fuses no operations without `fastmath`.
"""

from typing import Any

import numba
import numpy as np

from hydra_node.compute.exact.fused.compiling import turn_to_compile
from hydra_validator.scoring.rows import Values


def multiply(left: Values, right: Values) -> Values:
    """Return the product of matrices (n, k) and (k, m)."""
    return np.asarray(_multiply(np.ascontiguousarray(left, np.float64), np.ascontiguousarray(right, np.float64)))


def compile_kernels() -> list[Any]:
    """Compile the kernels for a sandbox, which cannot cache them itself, and return them."""
    with turn_to_compile(invert):
        invert(multiply(np.eye(2), np.eye(2)))
    return [invert, _multiply]


def sum_rows(matrix: Values) -> Values:
    """Return the sum (n,) of each row of a matrix (n, k)."""
    return multiply(matrix, np.ones((matrix.shape[1], 1)))[:, 0]


@numba.njit(cache=True, nogil=True)
def invert(matrix: Values) -> Values:
    """Return the inverse of a positive definite matrix, by Gauss-Jordan elimination."""
    work = matrix.copy()
    for pivot in range(len(work)):
        divisor = work[pivot, pivot]
        work[pivot, pivot] = 1.0
        scaled = work[pivot] / divisor
        for row in range(len(work)):
            factor = work[row, pivot]
            work[row, pivot] = 0.0
            for column in range(len(work)):
                work[row, column] -= factor * scaled[column]
        for column in range(len(work)):
            work[pivot, column] = scaled[column]
    return work


@numba.njit(cache=True, nogil=True)
def _multiply(left: Values, right: Values) -> Values:
    product = np.zeros((left.shape[0], right.shape[1]))
    for row in range(left.shape[0]):
        for inner in range(left.shape[1]):
            factor = left[row, inner]
            for column in range(right.shape[1]):
                product[row, column] += factor * right[inner, column]
    return product
