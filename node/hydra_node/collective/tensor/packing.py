"""Pieces of vectors as they travel: the codec's short form, chunk by chunk."""

from collections.abc import Callable

from hydra_node.collective.errors import MalformedMessageError
from hydra_node.collective.tensor import vectors
from hydra_node.collective.tensor.codec import Codec, Fp32
from hydra_node.collective.tensor.piece import Fill
from hydra_node.collective.tensor.vectors import Vector


def pack(numbers: Vector, size: int, codec: Codec) -> memoryview:
    """The short form of numbers that belong to a vector of `size`; no copy where that is the numbers themselves."""
    if isinstance(codec, Fp32):
        return vectors.raw(numbers)
    chunk = vectors.chunk_length(size)
    return memoryview(b"".join(codec.pack(numbers[at : at + chunk]) for at in range(0, len(numbers), chunk)))


def count_packed(packed: int, size: int, codec: Codec) -> int:
    """How many numbers `packed` bytes are, of a vector of `size`; raises MalformedMessageError if that cannot be."""
    chunk = vectors.chunk_length(size)
    whole, rest = divmod(packed, codec.size(chunk))
    count = whole * chunk + codec.count(rest)
    if codec.size(codec.count(rest)) != rest or count > size:
        raise MalformedMessageError(f"a payload of {packed} bytes for a vector of {size} numbers")
    return count


def unpacked(read: Callable[[memoryview], object], codec: Codec) -> Fill:
    """Fills chunks from a short form, of which `read` gives the next bytes."""

    def fill(chunk: Vector, at: int) -> None:
        if isinstance(codec, Fp32):
            read(vectors.raw(chunk))
        else:
            data = memoryview(bytearray(codec.size(len(chunk))))
            read(data)
            codec.unpack(data, chunk)

    return fill
