"""Linear algebra with the same bits on every machine.

BLAS and LAPACK choose their order of summation by processor, and a contributor could aim an item at the resulting
rounding boundary to split the validators. These loops fix the order, and Numba fuses no operations without `fastmath`.
"""

from typing import Any

import numba
import numpy as np

from hydra_node.system.allocator import infrequent_garbage_collection
from hydra_validator.scoring.rows import Features, Integers, Values

_INT32_TERMS = 2**15  # so many squared differences of int8 values add up to less than 2^31


def multiply(left: Values, right: Values) -> Values:
    """Return the product (n, m) of matrices (n, k) and (k, m) in float64, with the same bits on every machine."""
    return np.asarray(_multiply(np.ascontiguousarray(left, np.float64), np.ascontiguousarray(right, np.float64)))


def compile_kernels() -> list[Any]:
    """Compile this module's Numba functions and return them, for a sandbox, which cannot cache compiled code itself."""
    with infrequent_garbage_collection():
        invert(multiply(np.eye(2), np.eye(2)))
        squared_distances(np.eye(2, dtype=np.int8), np.eye(2, dtype=np.int8))
    return [invert, _multiply, squared_distances]


def sum_rows(matrix: Values) -> Values:
    """Return the sum (n,) of each row of a matrix (n, k), added in a fixed order so that all machines agree."""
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
def squared_distances(queries: Features, pool: Features) -> Integers:
    """Return the exact squared Euclidean distances (n, m) between contiguous int8 rows (n, d) and (m, d).

    BLAS would need the pool in floating point. For a few queries, converting it takes longer than all of this.
    """
    distances = np.zeros((len(queries), len(pool)), np.int64)
    for start in range(0, pool.shape[1], _INT32_TERMS):
        for row in range(len(pool)):
            known = pool[row, start : start + _INT32_TERMS]
            for query in range(len(queries)):
                new = queries[query, start : start + _INT32_TERMS]
                total = np.int32(0)  # four times as fast as 64 bits
                for column in range(len(known)):
                    difference = np.int16(np.int16(new[column]) - np.int16(known[column]))
                    total = np.int32(total + np.int32(difference) * np.int32(difference))
                distances[query, row] += total
    return distances


@numba.njit(cache=True, nogil=True)
def _multiply(left: Values, right: Values) -> Values:
    product = np.zeros((left.shape[0], right.shape[1]))
    for row in range(left.shape[0]):
        for inner in range(left.shape[1]):
            factor = left[row, inner]
            for column in range(right.shape[1]):
                product[row, column] += factor * right[inner, column]
    return product
