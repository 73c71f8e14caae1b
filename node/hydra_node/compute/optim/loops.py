"""The optimizers' inner loops, compiled so that an update passes over its vectors only once.

Each operator is one correctly rounded IEEE 754 operation. Numba neither fuses nor
reorders them unless it is given `fastmath`, so the result is the same on every processor.
"""

from collections.abc import Callable
from typing import Any, NamedTuple, cast

import numba
import numpy as np
import numpy.typing as npt

Vector = npt.NDArray[np.float32]
Matrix = npt.NDArray[np.float64]

LANES = 256
_TILE = 256  # columns of a product, whose operands stay in the processor's cache


def _compile[Function: Callable[..., Any]](function: Function) -> Function:
    return cast(Function, numba.njit(cache=True, nogil=True, error_model="numpy")(function))


class SgdFactors(NamedTuple):
    """The learning rate, momentum and weight decay of one SGD step, as float32 numbers for the compiled loop."""

    lr: np.float32
    momentum: np.float32
    weight_decay: np.float32


class AdamWFactors(NamedTuple):
    """The coefficients of one AdamW step, computed once and rounded to float32 for the compiled loop."""

    beta1: np.float32
    rest1: np.float32  # 1 - beta1
    beta2: np.float32
    rest2: np.float32  # 1 - beta2
    correction: np.float32  # of the mean square's bias
    eps: np.float32
    decay: np.float32  # the fraction of a parameter that weight decay leaves
    step_size: np.float32  # the learning rate times the correction of the mean's bias


@_compile
def sgd(parameters: Vector, gradient: Vector, velocity: Vector, factors: SgdFactors) -> None:
    """Take one step of SGD with momentum and L2 weight decay, updating `parameters` and `velocity` in place."""
    for index in range(len(parameters)):
        direction = gradient[index]
        if factors.weight_decay != 0:
            direction = direction + parameters[index] * factors.weight_decay
        new_velocity = velocity[index] * factors.momentum + direction
        velocity[index] = new_velocity
        parameters[index] -= new_velocity * factors.lr


@_compile
def adamw(parameters: Vector, gradient: Vector, mean: Vector, square: Vector, factors: AdamWFactors) -> None:
    """Take one AdamW step, updating the `parameters`, the gradient's running `mean` and its mean `square` in place."""
    for index in range(len(parameters)):
        value = gradient[index]
        new_mean = mean[index] * factors.beta1 + value * factors.rest1
        new_square = square[index] * factors.beta2 + value * value * factors.rest2
        denominator = np.sqrt(new_square * factors.correction) + factors.eps
        mean[index] = new_mean
        square[index] = new_square
        parameters[index] = parameters[index] * factors.decay - new_mean * factors.step_size / denominator


@_compile
def sum_of_squares(vector: Vector) -> float:
    """Return the sum of a vector's squared elements in float64, added in a fixed order so that all machines agree.

    Element i goes to the partial sum i % LANES, and the partial sums are added from first to last.
    """
    lanes = np.zeros(LANES, np.float64)
    for start in range(0, len(vector), LANES):
        block = vector[start : start + LANES]
        for lane in range(len(block)):
            value = np.float64(block[lane])
            lanes[lane] += value * value
    total = 0.0
    for partial in lanes:
        total += partial
    return total


@_compile
def multiply(left: Matrix, right: Matrix) -> Matrix:
    """Return the product of two float64 matrices. Unlike a BLAS library, this adds each sum's terms in their order."""
    product = np.zeros((left.shape[0], right.shape[1]), np.float64)
    terms = left.shape[1]
    for start in range(0, right.shape[1], _TILE):
        stop = start + _TILE
        for row in range(len(left)):
            total, factors = product[row, start:stop], left[row]
            for term in range(0, terms - 3, 4):  # loads and stores each sum once for four terms
                a, b, c, d = factors[term], factors[term + 1], factors[term + 2], factors[term + 3]
                w, x = right[term, start:stop], right[term + 1, start:stop]
                y, z = right[term + 2, start:stop], right[term + 3, start:stop]
                for at in range(len(total)):
                    total[at] = total[at] + a * w[at] + b * x[at] + c * y[at] + d * z[at]
            for term in range(terms - terms % 4, terms):
                a, w = factors[term], right[term, start:stop]
                for at in range(len(total)):
                    total[at] += a * w[at]
    return product


@_compile
def gram(rows: Matrix) -> Matrix:
    """Return `multiply(rows, rows.T)` with the same bits, but faster for a few long rows."""
    last = len(rows) - 1
    product = np.empty((len(rows) + 3, len(rows) + 3), np.float64)
    # One sum waits for its own additions, so eight run side by side. Those past the last row are discarded.
    for row in range(0, len(rows), 2):
        a, b = rows[row], rows[min(row + 1, last)]
        for column in range(row - row % 4, len(rows), 4):
            w, x = rows[column], rows[min(column + 1, last)]
            y, z = rows[min(column + 2, last)], rows[min(column + 3, last)]
            aw = ax = ay = az = bw = bx = by = bz = 0.0
            for at in range(len(a)):
                aw, ax, ay, az = aw + a[at] * w[at], ax + a[at] * x[at], ay + a[at] * y[at], az + a[at] * z[at]
                bw, bx, by, bz = bw + b[at] * w[at], bx + b[at] * x[at], by + b[at] * y[at], bz + b[at] * z[at]
            for index, total in enumerate((aw, ax, ay, az, bw, bx, by, bz)):
                i, j = row + index // 4, column + index % 4
                product[i, j] = product[j, i] = total
    return product[: len(rows), : len(rows)].copy()
