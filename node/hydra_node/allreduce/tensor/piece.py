"""Vector slices with per-chunk digests and norms: the unit that members exchange and reduce.

The bytes are scanned once, off the event loop. After that the protocol handles only digests and norms.
"""

from collections.abc import Callable, Sequence
from itertools import pairwise

import numpy as np
from blake3 import blake3

from hydra_node.allreduce.tensor import vectors
from hydra_node.allreduce.tensor.vectors import DTYPE, Vector


class Piece:
    """Immutable, chunk-aligned `values`, with `digests` and squared `norms` for every `chunk` elements."""

    __slots__ = ("chunk", "digests", "norms", "values")

    def __init__(self, values: Vector, chunk: int, digests: tuple[bytes, ...], norms: tuple[float, ...]) -> None:
        self.values = values
        self.chunk = chunk
        self.digests = digests
        self.norms = norms

    def __len__(self) -> int:
        return len(self.values)

    def part(self, start: int, stop: int) -> "Piece":
        """Return a zero-copy slice; `start` and `stop` must be chunk boundaries."""
        first, last = start // self.chunk, -(-stop // self.chunk)
        return Piece(self.values[start:stop], self.chunk, self.digests[first:last], self.norms[first:last])


Fill = Callable[[Vector, int], None]

EMPTY_PIECE = Piece(np.empty(0, DTYPE), 1, (), ())


def unmeasured(values: Vector) -> Piece:
    """Wrap outgoing values without hashing them; the receiver does that."""
    return Piece(values, 1, (), ())


def measure(values: Vector, size: int, fill: Fill = lambda chunk, at: None, *, norms: bool = True) -> Piece:
    """Compute the chunk digests, and optionally norms, of a slice of a vector of `size` elements in one pass.

    `fill(chunk, offset)` first writes each chunk, so that it is hashed while still in the CPU cache.
    """
    chunk = vectors.chunk_length(size)
    digests, squares = [], []
    for at in range(0, len(values), chunk):
        part = values[at : at + chunk]
        fill(part, at)
        digests.append(blake3(vectors.raw(part)).digest())
        if norms:
            squares.append(vectors.squared_norm(part))
    return Piece(values, chunk, tuple(digests), tuple(squares))


def join(pieces: Sequence[Piece]) -> Vector:
    """Concatenate consecutive pieces; zero-copy if they are contiguous in one buffer."""
    parts = [piece.values for piece in pieces if len(piece)]
    base = parts[0].base if parts else None
    together = isinstance(base, np.ndarray) and all(part.base is base for part in parts)
    if not together or any(_address(one) + one.nbytes != _address(two) for one, two in pairwise(parts)):
        return np.concatenate(parts) if parts else EMPTY_PIECE.values
    assert isinstance(base, np.ndarray)
    start = (_address(parts[0]) - _address(base)) // DTYPE.itemsize
    whole: Vector = base[start : start + sum(map(len, parts))]
    return whole


def _address(vector: Vector) -> int:
    return int(vector.__array_interface__["data"][0])
