"""Where the parts of a result are put as they come in: side by side in one buffer, so that nobody joins them later."""

import threading

from hydra_node.collective.protocol.events import Place, Sum
from hydra_node.collective.tensor import vectors
from hydra_node.collective.tensor.buffer_pool import Buffers
from hydra_node.collective.tensor.codec import Codec
from hydra_node.collective.tensor.piece import Piece, measure
from hydra_node.collective.tensor.vectors import Vector

KEPT = 2
"""Attempts whose buffers are remembered; older ones live on where they are used."""


class ResultBuffer:
    """One buffer an attempt, for results of `size` numbers; for any thread.

    Each place is given out once, so nothing that was hashed is ever written to again. Whoever comes second, or to
    where no buffer is, gets memory of its own, and its numbers are copied in the end.
    """

    def __init__(self) -> None:
        self.size = 0
        self.buffers = Buffers()
        self._lock = threading.Lock()
        self._buffers: dict[tuple[int, int, int], tuple[Vector, list[tuple[int, int]]]] = {}

    def take(self, place: Place, length: int) -> Vector:
        """Room for `length` numbers."""
        stop = place.start + length
        if place.size != self.size or stop > self.size:
            return self.buffers.take(length)
        key = (place.height, place.view, place.attempt)
        with self._lock:
            if not self._buffers or key > max(self._buffers):
                # the oldest goes first, so that its memory can be used again
                for old in sorted(self._buffers)[: 1 - KEPT]:
                    del self._buffers[old]
                self._buffers[key] = (self.buffers.take(self.size), [])
            buffer, taken = self._buffers.get(key, (None, []))
            if buffer is None or any(place.start < end and begin < stop for begin, end in taken):
                return self.buffers.take(length)
            taken.append((place.start, stop))
            room: Vector = buffer[place.start : stop]
            return room


def add_up(work: Sum, place: Vector, codec: Codec) -> Piece:
    """Writes the sum to `place`, once finished as the codec has it: the same bits, whoever does it."""

    chunk_length = vectors.chunk_length(work.place.size)

    def fill(chunk: Vector, at: int) -> None:
        before = work.before.numbers[at : at + len(chunk)] if work.before is not None else None
        parts = [chunks[at // chunk_length] for chunks in work.contributions]
        vectors.sum_into(chunk, parts, work.weights, before)
        if not work.unfinished:
            codec.round(chunk, (work.step, work.place.start + at))

    return measure(place, work.place.size, fill, norms=False)
