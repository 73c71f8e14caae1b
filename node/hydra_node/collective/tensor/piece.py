"""Some chunks of a vector, hashed and measured: what members send each other and add up.

Whoever makes a piece has gone over its bytes once, off the event loop; from then on the protocol deals in digests and
norms alone.
"""

from collections.abc import Callable, Sequence
from itertools import pairwise

import numpy as np
from blake3 import blake3

from hydra_node.collective.tensor import vectors
from hydra_node.collective.tensor.vectors import DTYPE, Vector


class Piece:
    """`numbers` begin at a chunk's border and have `chunk` numbers a chunk; `digests` and squared `norms` are by chunk.

    The numbers must not change any more.
    """

    __slots__ = ("chunk", "digests", "norms", "numbers")

    def __init__(self, numbers: Vector, chunk: int, digests: tuple[bytes, ...], norms: tuple[float, ...]) -> None:
        self.numbers = numbers
        self.chunk = chunk
        self.digests = digests
        self.norms = norms

    def __len__(self) -> int:
        return len(self.numbers)

    def part(self, start: int, stop: int) -> "Piece":
        """The chunks from number `start` to `stop`, which are borders of chunks, without a copy."""
        first, last = start // self.chunk, -(-stop // self.chunk)
        return Piece(self.numbers[start:stop], self.chunk, self.digests[first:last], self.norms[first:last])


Fill = Callable[[Vector, int], None]

NOTHING = Piece(np.empty(0, DTYPE), 1, (), ())


def unmeasured(numbers: Vector) -> Piece:
    """Numbers on their way to somebody who measures them."""
    return Piece(numbers, 1, (), ())


def measure(numbers: Vector, size: int, fill: Fill = lambda chunk, at: None, *, norms: bool = True) -> Piece:
    """Goes once over `numbers`, which belong to a vector of `size`; results need no `norms`.

    `fill(chunk, at)` puts each chunk, which begins at number `at`, in its place first: so it is hashed while still
    in the processor's cache.
    """
    chunk = vectors.chunk_length(size)
    digests, squares = [], []
    for at in range(0, len(numbers), chunk):
        part = numbers[at : at + chunk]
        fill(part, at)
        digests.append(blake3(vectors.raw(part)).digest())
        if norms:
            squares.append(vectors.squared_norm(part))
    return Piece(numbers, chunk, tuple(digests), tuple(squares))


def join(pieces: Sequence[Piece]) -> Vector:
    """The vector of consecutive pieces; without a copy if they lie side by side in one buffer."""
    parts = [piece.numbers for piece in pieces if len(piece)]
    base = parts[0].base if parts else None
    together = isinstance(base, np.ndarray) and all(part.base is base for part in parts)
    if not together or any(_address(one) + one.nbytes != _address(two) for one, two in pairwise(parts)):
        return np.concatenate(parts) if parts else NOTHING.numbers
    assert isinstance(base, np.ndarray)
    start = (_address(parts[0]) - _address(base)) // DTYPE.itemsize
    whole: Vector = base[start : start + sum(map(len, parts))]
    return whole


def _address(vector: Vector) -> int:
    return int(vector.__array_interface__["data"][0])
