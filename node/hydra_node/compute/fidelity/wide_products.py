"""Multiply with a large frozen matrix in float32, without ever holding that matrix in float32.

The output layer of a model with 8 billion parameters would take 2 GB, and allocating them for each product would take
longer than the product. A slab of a few rows stays in the processor's cache instead.
"""

from collections.abc import Callable

import torch
from torch import Tensor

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
    if matrix.is_contiguous():
        rows = max(1, SLAB // matrix.shape[1])
        product = left.new_zeros(*left.shape[:-1], matrix.shape[1])
        for part, slab in zip(torch.split(left, rows, -1), torch.split(matrix, rows), strict=True):
            product += part @ convert(slab)
    else:
        slabs = torch.split(matrix, max(1, SLAB // len(matrix)), 1)
        product = torch.cat([left @ convert(slab) for slab in slabs], -1)
    release(matrix)
    return product


def release(tensor: Tensor) -> None:
    """If a tensor is mapped from a file, take it out of the resident memory until it is read again."""
    mapped_files.release(tensor.data_ptr(), tensor.nbytes)
