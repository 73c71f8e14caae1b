"""Chunkwise serialization of vector slices."""

from collections.abc import Callable

from hydra_node.collective.errors import MalformedMessageError
from hydra_node.collective.tensor import vectors
from hydra_node.collective.tensor.codec import Codec, Fp32
from hydra_node.collective.tensor.piece import Fill
from hydra_node.collective.tensor.vectors import Vector


def pack(values: Vector, size: int, codec: Codec) -> memoryview:
    """Serialize a slice of a vector of `size` elements; zero-copy for fp32."""
    if isinstance(codec, Fp32):
        return vectors.raw(values)
    chunk = vectors.chunk_length(size)
    return memoryview(b"".join(codec.pack(values[at : at + chunk]) for at in range(0, len(values), chunk)))


def count_packed(packed: int, size: int, codec: Codec) -> int:
    """Return the element count of a `packed`-byte slice of a vector of `size`, or raise MalformedMessageError."""
    chunk = vectors.chunk_length(size)
    whole, rest = divmod(packed, codec.size(chunk))
    count = whole * chunk + codec.count(rest)
    if codec.size(codec.count(rest)) != rest or count > size:
        raise MalformedMessageError(f"invalid payload length {packed} for a vector of {size} elements")
    return count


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
