"""Multiply with a large frozen matrix in float32, without ever holding that matrix in float32.

The output layer of a model with 8 billion parameters would take 2 GB, and allocating them for each product would take
longer than the product. A slab of a few rows stays in the processor's cache instead.
"""

from collections.abc import Callable, Sequence

import torch
from torch import Tensor

from hydra_node.compute.exact import weights
from hydra_node.system import mapped_files

SLAB = 1 << 20
"""The number of a matrix's elements that are converted to float32 at a time."""


def multiply(left: Tensor, matrix: Tensor, convert: Callable[[Tensor], Tensor] = Tensor.float) -> Tensor:
    """Return `left @ matrix` in float32, and release the matrix if it is mapped from a file.

    Args:
        left: Float32 of shape (..., k).
        matrix: Floats of any type and of shape (k, n), such as a weight or its transpose.
        convert: Turns a slab of the matrix into float32.
    """
    is_transposed = not matrix.is_contiguous()
    stored = matrix.T if is_transposed else matrix
    product = _by_slabs(
        left, stored.shape, lambda first, stop: convert(stored[first:stop]), is_transposed=is_transposed
    )
    release(matrix)
    return product


def multiply_frozen(left: Tensor, matrix: weights.CompactWeight, *, is_transposed: bool) -> Tensor:
    """Like `multiply`, for a graph's frozen `matrix` or its transpose."""
    product = _by_slabs(
        left, matrix.shape, lambda first, stop: rows_of(matrix, first, stop), is_transposed=is_transposed
    )
    weights.release(matrix)
    return product


def rows_of(matrix: weights.CompactWeight, first: int, stop: int) -> Tensor:
    """Return the rows of a graph's frozen `matrix` from `first` up to `stop`, in float32."""
    _, width = matrix.shape
    return torch.from_numpy(weights.widen_range(matrix, first * width, stop * width)).view(-1, width)


def release(tensor: Tensor) -> None:
    """If a tensor is mapped from a file, take it out of the resident memory until it is read again."""
    mapped_files.release(tensor.data_ptr(), tensor.nbytes)


def _by_slabs(left: Tensor, shape: Sequence[int], read: Callable[[int, int], Tensor], *, is_transposed: bool) -> Tensor:
    rows, width = shape
    height = max(1, SLAB // width)
    # Nothing else outlives a slab. Small results would settle in the slabs' freed memory, and each would need new.
    product = left.new_zeros(*left.shape[:-1], rows if is_transposed else width)
    for first in range(0, rows, height):
        stop = min(first + height, rows)
        if is_transposed:
            product[..., first:stop] = left @ read(first, stop).T
        else:
            product += left[..., first:stop] @ read(first, stop)
    return product
