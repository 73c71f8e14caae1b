"""Frozen weights in 16, 8 or 4 bits.

A graph knows only float32. A frozen input may nevertheless be stored in fewer bits, because each code stands for
exactly one float32. Executors widen the codes as they read them, so they give the same bits as for the widened array
without ever holding it.

In 8 or 4 bits, the elements are cut into *blocks* of CODE_BLOCK in row-major order, and the last block is padded. A
block is stored as its scale and then its codes. An element is the scale times the *level* of its code, which is an
integer so small that float32 holds the product exactly. In 4 bits, the low halves of a block's 16 bytes hold its first
16 codes, and the high halves the others. An element's address follows from its number alone, so the blocks of a
weight's parts can be encoded separately and joined.
"""

import enum
import functools
import math
from collections.abc import Buffer, Mapping
from dataclasses import dataclass
from typing import Self

import numpy as np

from hydra_node.compute.exact import constants as c
from hydra_node.compute.exact.graph import Array, Shape
from hydra_node.errors import HydraError
from hydra_node.system import mapped_files

_PIECE = 1 << 20  # elements that are converted at a time, so that a large matrix is never copied as a whole
_SCALE_LIMIT_BITS = (127 + 116) << 7  # 2^116 in bfloat16. Levels are below 2^11, so all elements are finite.


class Encoding(enum.StrEnum):
    """How a frozen float32 tensor is stored on disk and in memory: in 32 or 16 bits, or in blocks of 8 or 4 bits."""

    FLOAT32 = "float32"
    BFLOAT16 = "bfloat16"
    FLOAT16 = "float16"
    BLOCK8 = "block8"
    BLOCK4 = "block4"

    @property
    def bits(self) -> int:
        """The bits of one element, without its share of a block's scale."""
        return _BITS[self]

    @property
    def is_lossy(self) -> bool:
        """Whether this encoding has blocks with scales, and so rounds even a model that was published in 16 bits."""
        return self.bits < 16

    @property
    def code_type(self) -> np.dtype:
        """The NumPy type of the stored array.

        NumPy has no bfloat16, so that is uint16: the upper half of a float32. Blocks are plain bytes.
        """
        if self.is_lossy:
            return np.dtype("uint8")
        return np.dtype("uint16" if self is Encoding.BFLOAT16 else self.value)

    def nbytes(self, size: int) -> int:
        """Return the bytes that a tensor of `size` elements takes in this encoding."""
        if self.is_lossy:
            return -(-size // c.CODE_BLOCK) * (c.SCALE_BYTES + c.CODE_BLOCK * self.bits // 8)
        return size * self.bits // 8


_BITS = {Encoding.FLOAT32: 32, Encoding.BFLOAT16: 16, Encoding.FLOAT16: 16, Encoding.BLOCK8: 8, Encoding.BLOCK4: 4}


@dataclass(frozen=True, eq=False)
class CompactWeight:
    """A frozen weight that is stored in 16, 8 or 4 bits for each element, and that graphs read as if it were float32.

    Attributes:
        encoding: Any but FLOAT32.
        codes: The stored 16-bit elements in the shape of the tensor, or the bytes of its blocks as a vector.
        shape: The length of each axis. In 16 bits, it defaults to the shape of `codes`.

    Raises:
        HydraError: The codes do not match the encoding and the shape, or are not contiguous.
    """

    encoding: Encoding
    codes: Array
    shape: Shape = ()

    def __post_init__(self) -> None:
        if not (self.shape or self.encoding.is_lossy):
            object.__setattr__(self, "shape", self.codes.shape)
        # The compiled kernels check no bounds, so this is all that keeps them within the arrays.
        is_dense = self.codes.flags.c_contiguous and self.codes.flags.aligned
        expected = (self.encoding.code_type, _stored_shape(self.encoding, self.shape))
        if self.encoding is Encoding.FLOAT32 or (self.codes.dtype, self.codes.shape) != expected or not is_dense:
            raise HydraError(f"the codes of a weight do not match its encoding {self.encoding}")

    @classmethod
    def of_buffer(cls, encoding: Encoding, buffer: Buffer, shape: Shape, offset: int = 0) -> Self:
        """Return the weight whose stored bytes begin at `offset` in `buffer`, without copying them."""
        stored = _stored_shape(encoding, shape)
        codes = np.frombuffer(memoryview(buffer), encoding.code_type, math.prod(stored), offset)
        return cls(encoding, codes.reshape(stored), shape)

    @property
    def size(self) -> int:
        """The number of elements."""
        return math.prod(self.shape)

    @property
    def nbytes(self) -> int:
        """The bytes that the weight takes as it is stored."""
        return self.codes.nbytes

    def has_valid_scales(self) -> bool:
        """Return whether no block has a scale that is NaN, or so large that an element could be infinite."""
        if not self.encoding.is_lossy:
            return True
        return bool(((_scale_bits(_blocks(self)) & 0x7FFF) < _SCALE_LIMIT_BITS).all())


def _stored_shape(encoding: Encoding, shape: Shape) -> Shape:
    return (encoding.nbytes(math.prod(shape)),) if encoding.is_lossy else shape


def _blocks(weight: CompactWeight) -> Array:
    return weight.codes.reshape(-1, weight.encoding.nbytes(c.CODE_BLOCK))


def _scale_bits(blocks: Array) -> Array:
    return blocks.view(np.uint16)[:, 0]


Frozen = Array | CompactWeight
"""An input of a graph that never changes, such as a base model's weight: a plain array, or a compact weight."""


def encoding_of(weight: Frozen) -> Encoding:
    """Return the format in which a frozen weight is stored: that of a `CompactWeight`, or FLOAT32 for a plain array."""
    return weight.encoding if isinstance(weight, CompactWeight) else Encoding.FLOAT32


def stored_array(weight: Frozen) -> Array:
    """Return the array that holds a weight in memory: the codes of a compact weight, or the plain array."""
    return weight.codes if isinstance(weight, CompactWeight) else weight


def release(weight: Frozen) -> None:
    """If a weight lies in a result of `mapped_files.map_file`, take it out of memory until it is read again."""
    mapped_files.release(stored_array(weight).ctypes.data, weight.nbytes)


def encodings_of(frozen: Mapping[str, Frozen]) -> dict[str, Encoding]:
    """Return how each of a model's frozen inputs is stored, by name."""
    return {name: encoding_of(weight) for name, weight in frozen.items()}


@functools.cache
def _levels(encoding: Encoding) -> Array:
    """Return the level of each code of BLOCK8 or BLOCK4, in ascending order, as float32."""
    if encoding is Encoding.BLOCK8:
        return np.arange(256, dtype=np.float32) - c.ZERO_OF_8_BITS
    steps = np.arange(16, dtype=np.float32) - c.ZERO_OF_4_BITS
    return steps * (steps * steps + c.LEVEL_SLOPE)


def widen(weight: Frozen) -> Array:
    """Convert a compact weight to a float32 array, exactly. A plain array is returned as it is."""
    if not isinstance(weight, CompactWeight):
        return weight
    return widen_range(weight, 0, weight.size).reshape(weight.shape)


def widen_range(weight: Frozen, start: int, stop: int) -> Array:
    """Like `widen`, but return only the elements from `start` up to `stop` in row-major order, as a vector."""
    if not isinstance(weight, CompactWeight):
        return weight.reshape(-1)[start:stop]
    if weight.encoding is Encoding.BFLOAT16:
        return _from_bfloat16(weight.codes.reshape(-1)[start:stop])
    with np.errstate(all="ignore"):
        if weight.encoding is Encoding.FLOAT16:
            return weight.codes.reshape(-1)[start:stop].astype(np.float32)
        stop = min(stop, weight.size)
        first, skipped = divmod(start, c.CODE_BLOCK)
        blocks = _blocks(weight)[first : -(-stop // c.CODE_BLOCK)]
        values = np.empty((len(blocks), c.CODE_BLOCK), np.float32)
        for at in range(0, len(blocks), _PIECE // c.CODE_BLOCK):
            part = slice(at, at + _PIECE // c.CODE_BLOCK)
            codes = blocks[part, c.SCALE_BYTES :]
            if weight.encoding is Encoding.BLOCK4:
                codes = np.concatenate([codes & 15, codes >> 4], axis=1)
            scales = _from_bfloat16(_scale_bits(blocks[part]))
            np.multiply(_levels(weight.encoding).take(codes), scales[:, None], out=values[part])
    return values.reshape(-1)[skipped : skipped + stop - start]


def _from_bfloat16(codes: Array) -> Array:
    return np.left_shift(codes, 16, dtype=np.uint32).view(np.float32)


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

    Precision that the format lacks is lost; see `lossless_encoding`. The result is the same on every machine.

    Raises:
        HydraError: The encoding has blocks, and the weight has an element that is not finite, or nearly so.
    """
    if encoding is encoding_of(weight):
        return weight
    if encoding.is_lossy:
        return _encode_blocks(weight, encoding)
    values = widen(weight)
    if encoding is Encoding.FLOAT32:
        return values
    if encoding is Encoding.BFLOAT16:
        # The upper half of each little-endian float32, taken without a temporary copy of the whole matrix.
        upper_halves = values.reshape(-1).view(np.uint16)[1::2]
        return CompactWeight(encoding, upper_halves.reshape(values.shape).copy())
    with np.errstate(all="ignore"):
        return CompactWeight(encoding, values.astype(np.float16, order="C"))


def _encode_blocks(weight: Frozen, encoding: Encoding) -> CompactWeight:
    from hydra_node.compute.exact.block_rounding import round_blocks  # importing Numba is slow

    encoded = CompactWeight(encoding, np.empty(encoding.nbytes(weight.size), np.uint8), weight.shape)
    for start in range(0, weight.size, _PIECE):
        values = widen_range(weight, start, start + _PIECE)
        if values.size % c.CODE_BLOCK:
            values = np.pad(values, (0, -values.size % c.CODE_BLOCK))
        round_blocks(values.reshape(-1, c.CODE_BLOCK), _blocks(encoded)[start // c.CODE_BLOCK :], encoding.bits)
    if not encoded.has_valid_scales():
        raise HydraError(
            f"a weight has numbers that are not finite or too large to be stored in {encoding.bits} bits",
            remedy="store it in 16 bits, or check the model's files for damage",
        )
    return encoded
