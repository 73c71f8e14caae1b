"""How gradient vectors travel: quantized for slow links, serialized, and cut into slices with digests.

The producer of a gradient or a sum quantizes it once, and it remains a float32 vector. Packing quantized values is
lossless, so digests, sums and votes work as for any other vector. Rounding is stochastic (Alistarh et al. 2017, QSGD)
and seeded, so it is unbiased without any carried state, and an auditor's replay rounds to the same bits.

Members exchange and sum a vector in slices, each a `VectorSlice`. Its bytes are scanned once, off the event loop if
there are many. After that the protocol handles only digests and norms.
"""

import io
import math
from collections.abc import Callable, Iterator, Sequence
from typing import Literal, NamedTuple

import numpy as np
from blake3 import blake3

from hydra_node.allreduce.errors import MalformedMessageError
from hydra_node.allreduce.tensor import vectors
from hydra_node.allreduce.tensor.vectors import DTYPE, SCALE_BLOCK, Vector


class VectorSlice:
    """An immutable slice of a gradient vector, with the digest and the squared norm of each of its chunks.

    Attributes:
        values: The float32 elements. They begin at a chunk boundary of the whole vector.
        chunk: The number of elements per chunk.
        digests: The BLAKE3 digest of each chunk.
        norms: The squared L2 norm of each chunk, or nothing if they were not computed.
    """

    __slots__ = ("chunk", "digests", "norms", "values")

    def __init__(self, values: Vector, chunk: int, digests: tuple[bytes, ...], norms: tuple[float, ...]) -> None:
        self.values = values
        self.chunk = chunk
        self.digests = digests
        self.norms = norms

    def __len__(self) -> int:
        return len(self.values)

    @property
    def norm(self) -> float:
        """The L2 norm of the slice's values, or infinity if one of them is not finite."""
        squared = sum(self.norms) if self.norms else vectors.squared_norm(self.values)
        return math.inf if math.isnan(squared) else math.sqrt(squared)

    def part(self, start: int, stop: int) -> VectorSlice:
        """Return the elements from `start` to `stop` with their digests, without copying.

        Both must be chunk boundaries.
        """
        first, last = start // self.chunk, -(-stop // self.chunk)
        return VectorSlice(self.values[start:stop], self.chunk, self.digests[first:last], self.norms[first:last])


Fill = Callable[[Vector, int], None]

EMPTY_SLICE = VectorSlice(np.empty(0, DTYPE), 1, (), ())


def unhashed_slice(values: Vector) -> VectorSlice:
    """Wrap a vector in a `VectorSlice` without digests or norms, for sending it. The receiver computes those."""
    return VectorSlice(values, 1, (), ())


def hash_slice(values: Vector, size: int, fill: Fill = lambda chunk, at: None, *, norms: bool = True) -> VectorSlice:
    """Compute the digest and the squared norm of each chunk of a vector's slice, in one pass over its values.

    Args:
        values: The slice, which begins at a chunk boundary.
        size: The number of elements in the whole vector, which determines the length of a chunk.
        fill: Called with each chunk and its offset in `values` before it is hashed. It may write the chunk, which is
            then hashed while still in the CPU cache.
        norms: Whether to compute the norms.
    """
    chunk = vectors.chunk_length(size)
    digests, squares = [], []
    for at in range(0, len(values), chunk):
        part = values[at : at + chunk]
        fill(part, at)
        digests.append(blake3(vectors.raw(part)).digest())
        if norms:
            squares.append(vectors.squared_norm(part))
    return VectorSlice(values, chunk, tuple(digests), tuple(squares))


_SCALE_BYTES = 2  # bfloat16, so that its product with a level is exact in float32

Seed = tuple[int, int]
"""Seeds the stochastic rounding of one chunk: the vector's `rounding_key`, and the chunk's offset in the vector."""


class Fp32:
    """The lossless wire format for gradient vectors: plain float32, without quantization.

    Attributes:
        max_growth: The largest factor by which `round` can increase an L2 norm.
    """

    max_growth = 1.0

    def round(self, chunk: Vector, seed: Seed) -> None:
        """Leave a chunk of a vector unchanged, since this format represents every float32 value exactly."""

    def size(self, count: int) -> int:
        """Return the bytes that `count` elements take on the wire."""
        return DTYPE.itemsize * count

    def count(self, size: int) -> int:
        """Return the most elements that fit into `size` bytes on the wire."""
        return size // DTYPE.itemsize


class Blockwise:
    """A lossy wire format for gradients: signed integers of 4 or 8 `bits`, with a scale per `SCALE_BLOCK` elements.

    Its methods take one float32 chunk of shape `(n,)` at a time. The largest element of a block always takes the top
    level, so that the scale follows from the quantized values.

    Attributes:
        max_growth: The largest factor by which `round` can increase an L2 norm.
    """

    def __init__(self, bits: Literal[4, 8]) -> None:
        self._per_byte = 8 // bits
        self._top = (1 << bits - 1) - 1
        # A block's largest element does not grow, and each of the others by at most one level.
        self.max_growth = 1 + math.sqrt(SCALE_BLOCK - 1) / self._top

    def round(self, chunk: Vector, seed: Seed, out: Vector | None = None) -> None:
        """Quantize a chunk by seeded stochastic rounding, identically on every machine, in place or into `out`.

        The values stay float32. A block with a non-finite value becomes NaN.
        """
        from hydra_node.allreduce.tensor import block_loops  # loads Numba, which an idle node does not need

        out = chunk if out is None else out
        assert out.shape == chunk.shape
        # The raw generator output is stable across NumPy versions.
        noise = np.random.Philox(key=seed[0], counter=seed[1]).random_raw(-(-len(chunk) // 8))
        block_loops.round_blocks(chunk, noise.astype("<u8", copy=False).view(np.uint8), self._top, out)

    def pack(self, chunk: Vector) -> memoryview:
        """Serialize a chunk that `round` has quantized, without loss: the blocks' scales, and then the integers."""
        from hydra_node.allreduce.tensor import block_loops

        packed = np.empty(self.size(len(chunk)), np.uint8)
        block_loops.pack_blocks(np.require(chunk, DTYPE, ("C", "A")), self._top, packed)
        return packed.data

    def unpack(self, data: memoryview, out: Vector) -> None:
        """Decode the bytes that `pack` has produced into the float32 chunk `out`.

        Raises:
            MalformedMessageError: `data` is not the output of `pack` for any quantized chunk.
        """
        from hydra_node.allreduce.tensor import block_loops

        assert len(data) == self.size(len(out))
        # Whoever receives a vector must be able to pack it again, as evidence and for other members.
        if not block_loops.unpack_blocks(np.frombuffer(data, np.uint8), self._top, out):
            raise MalformedMessageError("a quantized block has an invalid scale, or does not use its top level")

    def size(self, count: int) -> int:
        """Return the bytes that a chunk of `count` elements takes on the wire, including its scales."""
        return -(-count // self._per_byte) + _SCALE_BYTES * -(-count // SCALE_BLOCK)

    def count(self, size: int) -> int:
        """Return the most elements of one chunk that fit into `size` bytes on the wire."""
        return max(0, size - _SCALE_BYTES * -(-size // self.size(SCALE_BLOCK))) * self._per_byte


Codec = Fp32 | Blockwise
"""A quantizer and wire format for gradient vectors. `CODECS` holds them by name."""

CODECS: dict[str, Codec] = {"fp32": Fp32(), "int8": Blockwise(8), "int4": Blockwise(4)}


class VectorFormat(NamedTuple):
    """The number of elements and the wire format of a job's gradient vectors, for serializing them."""

    size: int
    codec: Codec

    @property
    def width(self) -> int:
        """The bytes that one whole gradient vector takes on the wire."""
        return packed_size(self.size, self.size, self.codec)

    def pack(self, vector: Vector) -> memoryview:
        """Serialize a whole vector that is already quantized. An `fp32` vector is not copied."""
        return pack(vector, self.size, self.codec)

    def unpack(self, data: bytes | memoryview) -> Vector:
        """Decode a whole serialized vector to float32. For `fp32`, the result is a view of `data`.

        Raises:
            MalformedMessageError: The data has the wrong length, or is not validly quantized.
        """
        if len(data) != self.width:
            raise MalformedMessageError(f"a packed vector has {len(data):,} bytes", expected=f"{self.width:,}")
        if isinstance(self.codec, Fp32):
            return vectors.from_bytes(data)
        values = np.empty(self.size, vectors.DTYPE)
        fill = make_unpacker(io.BytesIO(data).readinto, self.codec)
        for part in _chunks(self.size):
            fill(values[part], part.start)
        return values


def rounding_key(step: int, ranges: Sequence[tuple[int, int]] = ()) -> int:
    """Return the seed for the stochastic rounding of a step's averaged gradient, or of the gradient over `ranges`.

    Each vector of a step gets another seed, so that their rounding errors are independent.
    """
    return step + (((ranges[0][0] + 1) % 2**64) << 64 if ranges else 0)


def quantize(vector: Vector, codec: Codec, key: int) -> Vector:
    """Return a copy of a whole vector, rounded to the values that `codec` can represent. `key` seeds the rounding.

    For `fp32`, the vector itself is returned. Quantizing again changes nothing.
    """
    if isinstance(codec, Fp32):
        return vector
    source, result = np.require(vector, DTYPE, ("C", "A")), np.empty(len(vector), DTYPE)
    for part in _chunks(len(result)):
        codec.round(source[part], (key, part.start), result[part])
    return result


def pack(values: Vector, size: int, codec: Codec) -> memoryview:
    """Serialize `values`, a quantized slice of a vector of `size` elements, for the wire.

    For `fp32`, nothing is copied.
    """
    if isinstance(codec, Fp32):
        return vectors.raw(values)
    chunk = vectors.chunk_length(size)
    return memoryview(b"".join(codec.pack(values[at : at + chunk]) for at in range(0, len(values), chunk)))


def packed_size(count: int, size: int, codec: Codec) -> int:
    """Return the bytes that a slice of `count` elements, of a vector of `size` elements, takes on the wire."""
    chunk = vectors.chunk_length(size)
    whole, rest = divmod(count, chunk)
    return whole * codec.size(chunk) + codec.size(rest)


def count_packed(packed: int, start: int, size: int, codec: Codec) -> int:
    """Return how many elements a serialized slice of `packed` bytes holds. It begins at `start` in a vector of `size`.

    Raises:
        MalformedMessageError: No slice has this length.
    """
    chunk = vectors.chunk_length(size)
    whole, rest = divmod(packed, codec.size(chunk))
    most = whole * chunk + codec.count(rest)
    # The last byte of a 4-bit vector may hold only one element.
    for count in (size - start, most):
        if 0 <= count <= size and packed_size(count, size, codec) == packed:
            return count
    raise MalformedMessageError(f"invalid payload length {packed} for a vector of {size} elements")


def make_unpacker(read: Callable[[memoryview], object], codec: Codec) -> Fill:
    """Return a `fill` callback for `hash_slice` that decodes each chunk of a vector from a stream of serialized bytes.

    `read` fills a buffer with the next bytes of that stream.
    """

    def fill(chunk: Vector, at: int) -> None:
        if isinstance(codec, Fp32):
            read(vectors.raw(chunk))
        else:
            data = memoryview(bytearray(codec.size(len(chunk))))
            read(data)
            codec.unpack(data, chunk)

    return fill


def _chunks(size: int) -> Iterator[slice]:
    chunk = vectors.chunk_length(size)
    return (slice(at, at + chunk) for at in range(0, size, chunk))
