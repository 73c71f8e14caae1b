"""Chunkwise quantization and serialization of vectors and their slices."""

import io
from collections.abc import Callable, Iterator, Sequence
from typing import NamedTuple

import numpy as np

from hydra_node.allreduce.errors import MalformedMessageError
from hydra_node.allreduce.tensor import vectors
from hydra_node.allreduce.tensor.codec import Codec, Fp32
from hydra_node.allreduce.tensor.piece import Fill
from hydra_node.allreduce.tensor.vectors import Vector


class VectorFormat(NamedTuple):
    """The length and codec of a job's contributions and results."""

    size: int
    codec: Codec

    @property
    def width(self) -> int:
        """The packed size of one vector, in bytes."""
        return packed_size(self.size, self.size, self.codec)

    def pack(self, vector: Vector) -> memoryview:
        """Serialize a quantized vector; zero-copy for fp32."""
        return pack(vector, self.size, self.codec)

    def unpack(self, data: bytes | memoryview) -> Vector:
        """Deserialize `width` bytes; a view for fp32. Raises MalformedMessageError."""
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
    """Return the seed of a step's result, or of the contribution for `ranges`, so that their errors are independent."""
    return step + (((ranges[0][0] + 1) % 2**64) << 64 if ranges else 0)


def quantize(vector: Vector, codec: Codec, key: int) -> Vector:
    """Return a quantized copy of a whole vector, or the vector itself for fp32. Quantizing again changes nothing."""
    if isinstance(codec, Fp32):
        return vector
    result = vector.astype(vectors.DTYPE)
    for part in _chunks(len(result)):
        codec.round(result[part], (key, part.start))
    return result


def pack(values: Vector, size: int, codec: Codec) -> memoryview:
    """Serialize a slice of a vector of `size` elements; zero-copy for fp32."""
    if isinstance(codec, Fp32):
        return vectors.raw(values)
    chunk = vectors.chunk_length(size)
    return memoryview(b"".join(codec.pack(values[at : at + chunk]) for at in range(0, len(values), chunk)))


def packed_size(count: int, size: int, codec: Codec) -> int:
    """Return the packed bytes of a slice of `count` elements of a vector of `size`."""
    chunk = vectors.chunk_length(size)
    whole, rest = divmod(count, chunk)
    return whole * codec.size(chunk) + codec.size(rest)


def count_packed(packed: int, start: int, size: int, codec: Codec) -> int:
    """Return the element count of a `packed`-byte slice at `start` of a vector of `size`.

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
    """Return a callback that decodes each chunk from the next bytes supplied by `read`."""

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
