"""Frozen weights in 16 bits.

A graph knows only float32. A frozen input may nevertheless be stored in fewer bits, because each code stands for
exactly one float32. Executors widen the codes as they read them, so they give the same bits as for the widened array
without ever holding it.
"""

import enum
from collections.abc import Mapping
from dataclasses import dataclass

import numpy as np

from hydra_node.compute.exact.graph import Array, Shape
from hydra_node.errors import HydraError

_PIECE = 1 << 20  # elements that are tested at a time, so that a large matrix is never copied as a whole


class Encoding(enum.StrEnum):
    """How a frozen float32 tensor is stored on disk and in memory: in 32 bits, or in one of two 16-bit formats."""

    FLOAT32 = "float32"
    BFLOAT16 = "bfloat16"
    FLOAT16 = "float16"

    @property
    def code_type(self) -> np.dtype:
        """The NumPy type of one stored element.

        NumPy has no bfloat16, so that is uint16: the upper half of a float32.
        """
        return np.dtype("uint16" if self is Encoding.BFLOAT16 else self.value)

    def nbytes(self, size: int) -> int:
        """Return the bytes that a tensor of `size` elements takes in this encoding."""
        return size * self.code_type.itemsize


@dataclass(frozen=True, eq=False)
class CompactWeight:
    """A frozen weight that is stored in 16 bits for each element, and that graphs read as if it were float32.

    Attributes:
        encoding: BFLOAT16 or FLOAT16.
        codes: The stored 16-bit elements, in the shape of the tensor.

    Raises:
        HydraError: The codes do not match the encoding, or are not contiguous.
    """

    encoding: Encoding
    codes: Array

    def __post_init__(self) -> None:
        # The compiled kernels check no bounds, so this is all that keeps them within the arrays.
        is_dense = self.codes.flags.c_contiguous and self.codes.flags.aligned
        if self.encoding is Encoding.FLOAT32 or self.codes.dtype != self.encoding.code_type or not is_dense:
            raise HydraError(f"the codes of a weight do not match its encoding {self.encoding}")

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
        """The bytes that the weight takes in its 16-bit form."""
        return self.codes.nbytes


Frozen = Array | CompactWeight
"""An input of a graph that never changes, such as a base model's weight: a plain array, or a weight in 16 bits."""


def encoding_of(weight: Frozen) -> Encoding:
    """Return the format in which a frozen weight is stored: that of a `CompactWeight`, or FLOAT32 for a plain array."""
    return weight.encoding if isinstance(weight, CompactWeight) else Encoding.FLOAT32


def stored_array(weight: Frozen) -> Array:
    """Return the array that holds a weight in memory: the 16-bit codes of a compact weight, or the plain array."""
    return weight.codes if isinstance(weight, CompactWeight) else weight


def encodings_of(frozen: Mapping[str, Frozen]) -> dict[str, Encoding]:
    """Return how each of a model's frozen inputs is stored, by name."""
    return {name: encoding_of(weight) for name, weight in frozen.items()}


def widen(weight: Frozen) -> Array:
    """Convert a weight that is stored in 16 bits to a float32 array, exactly. A plain array is returned as it is."""
    if not isinstance(weight, CompactWeight):
        return weight
    if weight.encoding is Encoding.BFLOAT16:
        return np.left_shift(weight.codes, 16, out=np.empty(weight.shape, np.uint32), dtype=np.uint32).view(np.float32)
    with np.errstate(all="ignore"):
        return weight.codes.astype(np.float32)


def lossless_encoding(weight: Frozen) -> Encoding:
    """Return the smallest storage format (bfloat16, float16 or float32) that changes no element of a float weight.

    Most checkpoints are published in 16 bits, and their values remain such numbers after a conversion to float32.
    """
    if isinstance(weight, CompactWeight):
        return weight.encoding

    def fits(values: Array, encoding: Encoding) -> bool:
        restored = widen(encode(values, encoding))
        return np.array_equal(restored.view(np.int32), values.view(np.int32))

    elements = weight.reshape(-1)
    for encoding in (Encoding.BFLOAT16, Encoding.FLOAT16):
        if all(fits(elements[start : start + _PIECE], encoding) for start in range(0, weight.size, _PIECE)):
            return encoding
    return Encoding.FLOAT32


def encode(weight: Frozen, encoding: Encoding) -> Frozen:
    """Convert a frozen weight to another storage format.

    Precision that the format lacks is lost; see `lossless_encoding`.
    """
    if encoding is encoding_of(weight):
        return weight
    values = widen(weight)
    if encoding is Encoding.FLOAT32:
        return values
    if encoding is Encoding.BFLOAT16:
        # The upper half of each little-endian float32, taken without a temporary copy of the whole matrix.
        upper_halves = values.reshape(-1).view(np.uint16)[1::2]
        return CompactWeight(encoding, upper_halves.reshape(values.shape).copy())
    with np.errstate(all="ignore"):
        return CompactWeight(encoding, values.astype(np.float16, order="C"))
