"""Frozen weights in 16 or 8 bits.

A graph knows only float32. A frozen input may nevertheless be stored in fewer bits, because each code stands for
exactly one float32. Executors widen the codes as they read them, so they give the same bits as for the widened array
without ever holding it.
"""

import enum
import math
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Self

import numpy as np

from hydra_node.compute.exact.graph import Array, Shape
from hydra_node.errors import HydraError

SCALE_BLOCK = 64
"""Consecutive int8 codes, in row-major order, that share a scale."""
INT8_LEVELS = 127
_PIECE = 1 << 20  # elements that are converted at a time, so that a large matrix is never copied as float32


class Encoding(enum.StrEnum):
    """How the elements of a float32 tensor are stored."""

    FLOAT32 = "float32"
    BFLOAT16 = "bfloat16"
    FLOAT16 = "float16"
    INT8 = "int8"

    @property
    def code_type(self) -> np.dtype:
        """The NumPy type of one code. NumPy has no bfloat16, so those codes are the upper halves of float32."""
        return np.dtype("uint16" if self is Encoding.BFLOAT16 else self.value)

    def scale_count(self, size: int) -> int:
        """Return the number of float32 scales that accompany `size` codes."""
        return -(-size // SCALE_BLOCK) if self is Encoding.INT8 else 0

    def nbytes(self, size: int) -> int:
        """Return the bytes that `size` elements take, with their scales."""
        return size * self.code_type.itemsize + 4 * self.scale_count(size)


@dataclass(frozen=True, eq=False)
class CompactWeight:
    """A float32 tensor that is stored in fewer bits.

    Attributes:
        encoding: What the codes mean; never FLOAT32.
        codes: One code for each element, in the shape of the tensor.
        scales: For INT8, the float32 factor of each SCALE_BLOCK codes. Otherwise empty.

    Raises:
        HydraError: The arrays do not match the encoding.
    """

    encoding: Encoding
    codes: Array
    scales: Array

    def __post_init__(self) -> None:
        # The compiled kernels check no bounds, so this is all that keeps them within the arrays.
        found = (self.codes.dtype, self.scales.dtype, self.scales.shape)
        expected = (self.encoding.code_type, np.dtype(np.float32), (self.encoding.scale_count(self.codes.size),))
        is_dense = all(each.flags.c_contiguous and each.flags.aligned for each in (self.codes, self.scales))
        if self.encoding is Encoding.FLOAT32 or found != expected or not is_dense:
            raise HydraError(f"the arrays of a weight do not match its encoding {self.encoding}")

    @classmethod
    def of_halves(cls, encoding: Encoding, codes: Array) -> Self:
        """Wrap codes of 16 bits, which need no scales."""
        return cls(encoding, codes, np.empty(0, np.float32))

    @property
    def shape(self) -> Shape:
        """The length of each axis."""
        return self.codes.shape

    @property
    def size(self) -> int:
        """The number of elements."""
        return self.codes.size

    @property
    def nbytes(self) -> int:
        """The size of the codes and the scales."""
        return self.encoding.nbytes(self.size)


Frozen = Array | CompactWeight
"""An input of a graph that never changes."""


def encoding_of(weight: Frozen) -> Encoding:
    """Return how a weight is stored."""
    return weight.encoding if isinstance(weight, CompactWeight) else Encoding.FLOAT32


def codes_and_scales(weight: Frozen) -> tuple[Array, Array]:
    """Return the arrays that kernels read. A plain array stands in for its own scales, which nothing reads."""
    if isinstance(weight, CompactWeight):
        return weight.codes, weight.scales
    return weight, weight


def compact_encodings(frozen: Mapping[str, Frozen]) -> dict[str, Encoding]:
    """Return the encodings of those weights that are stored in fewer than 32 bits, by name."""
    return {name: weight.encoding for name, weight in frozen.items() if isinstance(weight, CompactWeight)}


def widen(weight: Frozen) -> Array:
    """Return the array that a weight stands for. This defines the meaning of the encodings."""
    if not isinstance(weight, CompactWeight):
        return weight
    values = np.empty(weight.size, np.float32)
    for start in range(0, weight.size, _PIECE):
        values[start : start + _PIECE] = _piece(weight, start)
    return values.reshape(weight.shape)


def _piece(weight: Frozen, start: int) -> Array:
    """Return up to _PIECE elements as float32, in row-major order from `start`, which is a multiple of _PIECE."""
    if not isinstance(weight, CompactWeight):
        return weight.reshape(-1)[start : start + _PIECE]
    codes = weight.codes.reshape(-1)[start : start + _PIECE]
    if weight.encoding is Encoding.BFLOAT16:
        return (codes.astype(np.uint32) << 16).view(np.float32)
    with np.errstate(all="ignore"):
        values = codes.astype(np.float32)
        if weight.encoding is Encoding.INT8:
            scales = weight.scales[start // SCALE_BLOCK : (start + _PIECE) // SCALE_BLOCK]
            values *= scales.repeat(SCALE_BLOCK)[: len(values)]
    return values


def lossless_encoding(weight: Frozen) -> Encoding:
    """Return the smallest encoding that changes no element of a float weight.

    Most checkpoints are published in 16 bits, and their values remain such numbers after a conversion to float32.
    """
    if isinstance(weight, CompactWeight):
        return weight.encoding

    def fits(values: Array, encoding: Encoding) -> bool:
        restored = widen(CompactWeight.of_halves(encoding, _to_halves(values, encoding)))
        return np.array_equal(restored.view(np.int32), values.view(np.int32))

    for encoding in (Encoding.BFLOAT16, Encoding.FLOAT16):
        if all(fits(_piece(weight, start), encoding) for start in range(0, weight.size, _PIECE)):
            return encoding
    return Encoding.FLOAT32


def encode(weight: Frozen, encoding: Encoding) -> Frozen:
    """Return a weight in another encoding, which is INT8 or holds all of its elements.

    Raises:
        HydraError: The encoding is INT8, and an element is infinite or NaN.
    """
    if encoding is encoding_of(weight):
        return weight
    if encoding is Encoding.FLOAT32:
        return widen(weight)
    if encoding is Encoding.INT8:
        return _quantize(weight)
    codes = np.empty(weight.size, encoding.code_type)
    for start in range(0, weight.size, _PIECE):
        codes[start : start + _PIECE] = _to_halves(_piece(weight, start), encoding)
    return CompactWeight.of_halves(encoding, codes.reshape(weight.shape))


def _to_halves(values: Array, encoding: Encoding) -> Array:
    if encoding is Encoding.BFLOAT16:
        return (values.view(np.uint32) >> 16).astype(np.uint16)
    with np.errstate(all="ignore"):
        return values.astype(np.float16)


def _quantize(weight: Frozen) -> CompactWeight:
    """Round a weight to 8 bits, with a scale for each SCALE_BLOCK elements (Dettmers et al. 2021, arXiv 2110.02861).

    An element changes by at most 1/254 of the largest magnitude in its block.
    """
    block_count = Encoding.INT8.scale_count(weight.size)
    codes = np.empty(block_count * SCALE_BLOCK, np.int8)
    scales = np.empty(block_count, np.float32)
    for start in range(0, weight.size, _PIECE):
        values = _piece(weight, start)
        blocks = np.pad(values, (0, -len(values) % SCALE_BLOCK)).reshape(-1, SCALE_BLOCK)
        peaks = np.abs(blocks).max(axis=1, keepdims=True)
        if not math.isfinite(peaks.max()):
            raise HydraError("a weight is infinite or NaN, which 8 bits cannot hold", remedy="check the checkpoint")
        steps = np.maximum(peaks / np.float32(INT8_LEVELS), np.finfo(np.float32).tiny)
        codes[start : start + _PIECE] = np.rint(blocks / steps).reshape(-1)
        scales[start // SCALE_BLOCK : (start + _PIECE) // SCALE_BLOCK] = steps[:, 0]
    return CompactWeight(Encoding.INT8, codes[: weight.size].reshape(weight.shape), scales)
