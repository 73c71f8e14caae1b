"""Short forms of vectors for slow links.

A codec is a grid: contributions and results are rounded onto it once, by whoever made them, and stay float32 vectors
for everybody else. On the wire travels a short form from which the same float32 bits come back, so digests, sums and
votes are those of any other vector.
"""

from typing import Protocol

import numpy as np
import numpy.typing as npt

from hydra_node.collective.errors import MalformedMessageError
from hydra_node.collective.tensor.vectors import DTYPE, Vector, raw

BLOCK = 256
"""Numbers that share a scale in `Int8`."""
_LEAST, _NONE = -126, 127
"""The exponent of the smallest scale, and the mark of a block that is not finite."""

Seed = tuple[int, int]
"""Step, and place of the first number in the vector."""


class Codec(Protocol):
    """Works on one chunk of a vector at a time."""

    def round(self, chunk: Vector, seed: Seed | None) -> None:
        """Moves numbers onto the grid, in place: to the nearest one, or, with a seed, at random without bias.

        The same seed gives the same result everywhere. What is not finite stays so.
        """

    def pack(self, chunk: Vector) -> memoryview:
        """The short form of numbers on the grid."""

    def unpack(self, data: memoryview, place: Vector) -> None:
        """Writes the numbers of a short form to `place`; raises MalformedMessageError."""

    def size(self, count: int) -> int:
        """Bytes of the short form of `count` numbers."""

    def count(self, size: int) -> int:
        """How many numbers a short form of `size` bytes has."""


class Fp32:
    """All of float32."""

    def round(self, chunk: Vector, seed: Seed | None) -> None:
        """Everything is on the grid."""

    def pack(self, chunk: Vector) -> memoryview:
        return raw(chunk)

    def unpack(self, data: memoryview, place: Vector) -> None:
        raw(place)[:] = data

    def size(self, count: int) -> int:
        return DTYPE.itemsize * count

    def count(self, size: int) -> int:
        return size // DTYPE.itemsize


class Bf16:
    """The upper half of float32: 8 significant bits. Always rounded to the nearest, which has no bias to speak of."""

    def round(self, chunk: Vector, seed: Seed | None) -> None:
        chunk[np.isnan(chunk)] = np.nan
        bits = chunk.view("<u4")
        bits += ((bits >> 16) & 1) + 0x7FFF
        bits &= 0xFFFF0000

    def pack(self, chunk: Vector) -> memoryview:
        return np.ascontiguousarray(chunk.view("<u2")[1::2]).data.cast("B")

    def unpack(self, data: memoryview, place: Vector) -> None:
        halves = place.view("<u2")
        halves[0::2] = 0
        halves[1::2] = np.frombuffer(data, "<u2")

    def size(self, count: int) -> int:
        return 2 * count

    def count(self, size: int) -> int:
        return size // 2


class Int8:
    """One byte a number and one a block of 256: whole multiples, up to 127, of a power of two."""

    def round(self, chunk: Vector, seed: Seed | None) -> None:
        blocks, exponents = _scaled(chunk)
        if seed is None:
            np.rint(blocks, out=blocks)
        else:
            # the generator's raw output is the same in every version of numpy
            drawn = np.random.Philox(key=seed[0], counter=seed[1]).random_raw(blocks.size // 8)
            noise = drawn.astype("<u8").view("u1").reshape(blocks.shape).astype(DTYPE)
            noise += 0.5
            noise /= 256
            blocks += noise
            np.floor(blocks, out=blocks)
        np.clip(blocks, -127, 127, out=blocks)
        # int8 has one zero only
        blocks += 0.0
        chunk[:] = _whole(blocks, exponents)[: len(chunk)]

    def pack(self, chunk: Vector) -> memoryview:
        blocks, exponents = _scaled(chunk)
        data = np.empty(self.size(len(chunk)), np.int8)
        data[: len(exponents)] = exponents
        with np.errstate(invalid="ignore"):
            data[len(exponents) :] = blocks.reshape(-1)[: len(chunk)]
        return data.data.cast("B")

    def unpack(self, data: memoryview, place: Vector) -> None:
        count = len(data) - len(place)
        exponents = np.frombuffer(data[:count], np.int8)
        blocks = np.zeros((count, BLOCK), DTYPE)
        blocks.reshape(-1)[: len(place)] = np.frombuffer(data[count:], np.int8)
        if (exponents < _LEAST).any() or (blocks == -128).any():
            raise MalformedMessageError("an int8 payload holds numbers that are not on its grid")
        place[:] = _whole(blocks, exponents)[: len(place)]

    def size(self, count: int) -> int:
        return count + -(-count // BLOCK)

    def count(self, size: int) -> int:
        return size - -(-size // (BLOCK + 1))


def _scaled(chunk: Vector) -> tuple[Vector, npt.NDArray[np.int8]]:
    """Blocks of numbers in units of their scale, below 128, and the scales' exponents."""
    blocks = np.empty((-(-len(chunk) // BLOCK), BLOCK), DTYPE)
    flat = blocks.reshape(-1)
    flat[: len(chunk)] = chunk
    flat[len(chunk) :] = 0
    largest = np.maximum(blocks.max(axis=1), -blocks.min(axis=1))
    finite = np.isfinite(largest)
    _, powers = np.frexp(np.where(finite, largest, 1.0))
    exponents = np.where(finite, np.clip(powers - 7, _LEAST, _NONE - 1), _NONE).astype(np.int8)
    with np.errstate(invalid="ignore"):
        blocks *= _power(-exponents.astype(np.int32))
    blocks[~finite] = 0
    return blocks, exponents


def _whole(blocks: Vector, exponents: npt.NDArray[np.int8]) -> Vector:
    """The numbers of `blocks`, which are changed."""
    blocks *= _power(exponents.astype(np.int32))
    blocks[exponents == _NONE] = np.nan
    return blocks.reshape(-1)


def _power(exponents: npt.NDArray[np.int32]) -> Vector:
    """Two to the power of each, to multiply blocks with: exact, and many times faster than `ldexp` of every number."""
    scales: Vector = np.ldexp(np.ones(len(exponents), DTYPE), exponents)[:, None]
    return scales


CODECS: dict[str, Codec] = {"fp32": Fp32(), "bf16": Bf16(), "int8": Int8()}
