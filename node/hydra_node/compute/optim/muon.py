"""Muon's orthogonalization of a low-rank adapter's matrices, with the same bits on every machine.

Muon (Jordan et al. 2024, "Muon: An optimizer for hidden layers in neural networks") replaces the momentum `X` of a
matrix with the nearest matrix whose singular values are all about 1. Five Newton-Schulz iterations approximate that
matrix. Each multiplies `X` by a polynomial of its Gram matrix `X @ X.T`.

An adapter's matrix has only a few rows, so its Gram matrix is tiny. The iterations therefore run on the Gram matrix
alone, and `X` is multiplied once, by the product of the five polynomials. That takes a fifth of the work. It squares
the condition number, for which float64 has enough digits.
"""

import math
from collections.abc import Mapping

import numpy as np

from hydra_node.compute.optim import loops
from hydra_node.compute.optim.loops import Vector

MAX_RANK = 64
"""The longest that a matrix's shorter side may be. A validator's work for each parameter grows with that side."""
_MIN_WIDTH = 64
# Each matrix takes a fixed time, and a few copies of itself. A stranger's program must not multiply either at will.
_MAX_MATRICES, _MAX_ELEMENTS = 2048, 1 << 20
_ADAPTER_NAME = "lora_"
_COEFFICIENTS = (3.4445, -4.7750, 2.0315)
_ITERATIONS = 5
_UPDATE_RMS = 0.2  # that of a typical AdamW update at a learning rate of 1 (Liu et al. 2025, arXiv 2502.16982)
_MIN_NORM = 1e-7


def select_matrices(shapes: Mapping[str, tuple[int, ...]]) -> list[str]:
    """Return the names of the parameters whose updates Muon orthogonalizes, given the `shapes` of all by name.

    Those are the matrices of LoRA adapters of a rank up to MAX_RANK. Other parameters get AdamW's update.
    """
    matrices = {name: shape for name, shape in shapes.items() if _ADAPTER_NAME in name and len(shape) == 2}
    thin = [name for name, shape in matrices.items() if min(shape) <= MAX_RANK and max(shape) >= _MIN_WIDTH]
    return [name for name in thin if math.prod(shapes[name]) <= _MAX_ELEMENTS][:_MAX_MATRICES]


@np.errstate(all="ignore")
def orthogonalize(matrix: Vector) -> Vector:
    """Return a float32 matrix with the shape and the singular vectors of `matrix`, and about equal singular values.

    Its elements are as large as those of AdamW's updates, so that both optimizers can share a learning rate. A matrix
    of zeros stays zero.
    """
    rank, width = matrix.shape
    if rank > width:
        return orthogonalize(matrix.T).T
    norm = max(math.sqrt(loops.sum_of_squares(matrix.flatten())), _MIN_NORM)
    rows = matrix.astype(np.float64, order="C") / norm
    gram = loops.multiply(rows, np.ascontiguousarray(rows.T))

    constant, linear, quadratic = _COEFFICIENTS
    identity = np.eye(rank)
    transform = identity * (_UPDATE_RMS * math.sqrt(width))
    for _ in range(_ITERATIONS):
        polynomial = constant * identity + linear * gram + quadratic * loops.multiply(gram, gram)
        transform = loops.multiply(polynomial, transform)
        gram = loops.multiply(loops.multiply(polynomial, gram), polynomial)
    return loops.multiply(transform, rows).astype(np.float32)
