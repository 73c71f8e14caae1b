"""Muon's orthogonalization of a low-rank adapter's matrices, with the same bits on every machine.

Muon (Jordan et al. 2024, "Muon: An optimizer for hidden layers in neural networks") replaces the momentum `X` of a
matrix with the nearest matrix whose singular values are all about 1. Five Newton-Schulz iterations approximate that
matrix. Each multiplies `X` by a polynomial of its Gram matrix `X @ X.T`.

An adapter's matrix has only a few rows, so its Gram matrix is tiny. The iterations therefore run on the Gram matrix
alone, and `X` is multiplied once, by the product of the five polynomials. That takes a fifth of the work. It squares
the condition number, for which float64 has enough digits.

Two changes suit adapters and jobs of few steps: `equalize` and `rate_factor`.
"""

import math
from collections.abc import Mapping

import numpy as np
import numpy.typing as npt

Vector = npt.NDArray[np.float32]

MAX_RANK = 64
"""The highest rank of a LoRA adapter that Muon updates. A validator's work for each parameter grows with the rank."""
_MIN_WIDTH = 64
# Each matrix takes a fixed time, and a few copies of itself. A stranger's program must not multiply either at will.
_MAX_MATRICES, _MAX_ELEMENTS = 2048, 1 << 20
_ADAPTER_NAME, _OUTPUT_NAME = "lora_", "lm_head"
_DOWN_PROJECTION_NAME, _DOWN_PROJECTION_FACTOR = "lora_A", 3.0
_COEFFICIENTS = (3.4445, -4.7750, 2.0315)
_ITERATIONS = 5
_UPDATE_RMS = 0.2  # that of a typical AdamW update at a learning rate of 1 (Liu et al. 2025, arXiv 2502.16982)
_MIN_NORM = 1e-7

WHOLE = slice(None)
Block = tuple[str, tuple[slice, slice]]
"""The name of a matrix, and some of its rows and columns."""


def select_matrices(shapes: Mapping[str, tuple[int, ...]]) -> list[str]:
    """Return the names of the parameters whose updates Muon orthogonalizes, given the `shapes` of all by name.

    Those are the matrices of LoRA adapters of a rank up to MAX_RANK. Other parameters get AdamW's update.
    """
    matrices = {name: shape for name, shape in shapes.items() if _ADAPTER_NAME in name and len(shape) == 2}
    low_rank = [name for name, shape in matrices.items() if min(shape) <= MAX_RANK and max(shape) >= _MIN_WIDTH]
    return [name for name in low_rank if math.prod(shapes[name]) <= _MAX_ELEMENTS][:_MAX_MATRICES]


def select_blocks(shapes: Mapping[str, tuple[int, ...]]) -> list[Block]:
    """Return the parts of parameters whose updates `block-muon` orthogonalizes, given the `shapes` of all by name.

    Each matrix is cut across its shorter side into blocks of up to MAX_RANK, so that the work for each parameter stays
    that of an adapter. An output layer gets AdamW's update, since its rare classes must not move like the common ones.
    """
    blocks: list[Block] = []
    for name, shape in shapes.items():
        if len(shape) == 2 and _OUTPUT_NAME not in name and _MIN_WIDTH <= max(shape) <= _MAX_ELEMENTS // MAX_RANK:
            cuts = [slice(start, start + MAX_RANK) for start in range(0, min(shape), MAX_RANK)]
            blocks += [(name, (cut, WHOLE) if shape[0] <= shape[1] else (WHOLE, cut)) for cut in cuts]
    return blocks[:_MAX_MATRICES]


def rate_factor(name: str) -> float:
    """Return the factor by which Muon multiplies the learning rate of the parameter `name`: 3 for LoRA's A, else 1.

    A LoRA adapter computes `B @ A`, where the matrix `A` starts at random and `B` at zero. `B` sees only the few
    directions of the input that `A` passes on, so `A` must learn quickly. With the same learning rate as `B`, it would
    still be mostly random after some dozens of steps.
    """
    return _DOWN_PROJECTION_FACTOR if _DOWN_PROJECTION_NAME in name else 1.0


@np.errstate(all="ignore")
def equalize(matrix: Vector, mean_squares: Vector, eps: float) -> Vector:
    """Scale the momentum of a LoRA matrix before Muon orthogonalizes it, so that no feature dominates the update.

    Each feature is divided by the usual size of its gradients. A few features of a transformer are far larger than the
    rest. Orthogonalization balances only the adapter's few rows, so those features would take up most of each update.

    Args:
        matrix: The momentum, whose longer side runs over the features of a layer's input or output.
        mean_squares: AdamW's running mean of the squared gradient, with the same shape.
        eps: Added to each divisor.
    """
    from hydra_node.compute.optim import loops  # loads Numba, which an idle node does not need

    rank, width = matrix.shape
    if rank > width:
        return equalize(matrix.T, mean_squares.T, eps).T
    sums = loops.multiply(np.ones((1, rank)), mean_squares.astype(np.float64, order="C"))
    equalized: Vector = np.divide(matrix, np.sqrt(sums) + eps, out=np.empty(matrix.shape, np.float32))
    return equalized


@np.errstate(all="ignore")
def orthogonalize(matrix: Vector) -> Vector:
    """Return Muon's update for a momentum `matrix`: the same singular vectors, with about equal singular values.

    The elements are as large as those of AdamW's updates, so that both optimizers can share a learning rate. A matrix
    of zeros stays zero.
    """
    from hydra_node.compute.optim import loops

    rank, width = matrix.shape
    if rank > width:
        return orthogonalize(matrix.T).T
    norm = max(math.sqrt(loops.sum_of_squares(matrix.ravel())), _MIN_NORM)
    rows = np.divide(matrix, norm, dtype=np.float64, order="C")
    gram = loops.gram(rows)

    constant, linear, quadratic = _COEFFICIENTS
    identity = np.eye(rank)
    transform = identity * (_UPDATE_RMS * math.sqrt(width))
    for _ in range(_ITERATIONS):
        polynomial = constant * identity + linear * gram + quadratic * loops.multiply(gram, gram)
        transform = loops.multiply(polynomial, transform)
        gram = loops.multiply(loops.multiply(polynomial, gram), polynomial)
    return loops.multiply(transform, rows).astype(np.float32)
