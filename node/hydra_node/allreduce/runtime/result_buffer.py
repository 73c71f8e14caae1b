"""Memory for vectors, reused across steps, since faulting in fresh pages costs more than filling them."""

import sys
import threading

import numpy as np

from hydra_node.allreduce.core.events import ResultPosition, Sum
from hydra_node.allreduce.tensor import vectors
from hydra_node.allreduce.tensor.codec import Codec
from hydra_node.allreduce.tensor.packing import rounding_key
from hydra_node.allreduce.tensor.piece import Piece, measure
from hydra_node.allreduce.tensor.vectors import DTYPE, Vector

MAX_ATTEMPTS = 2
"""Number of attempts whose buffers are tracked; older buffers live on while referenced."""


def _idle_refcount() -> int:
    """Return the reference count of a buffer held only by a list, which varies between Python versions."""
    holder = [np.empty(0, DTYPE)]
    return sys.getrefcount(holder[0])


_IDLE_REFCOUNT = _idle_refcount()


class BufferPool:
    """Thread-safe pool of vectors. A buffer is free once no view references it.

    The pool keeps only lengths that are in use, and no more buffers of each than were in use at once.
    """

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._buffers: list[Vector] = []

    def take(self, length: int) -> Vector:
        """Return an uninitialized vector of `length` elements."""
        with self._lock:
            idle = [sys.getrefcount(self._buffers[index]) == _IDLE_REFCOUNT for index in range(len(self._buffers))]
            for index, free in enumerate(idle):
                if free and len(self._buffers[index]) == length:
                    return self._buffers[index][:]
            # Pool miss: release idle buffers of other lengths.
            self._buffers = [buffer for buffer, free in zip(self._buffers, idle, strict=True) if not free]
            self._buffers.append(np.empty(length, DTYPE))
            return self._buffers[-1][:]


class ResultBuffer:
    """Thread-safe allocator of one `size`-element buffer per attempt, so that the parts need no concatenation.

    Each range is handed out once, so hashed data is never overwritten. Overlapping or untracked requests get separate
    memory, which is copied when the result is assembled.
    """

    def __init__(self) -> None:
        self.size = 0
        self.buffers = BufferPool()
        self._lock = threading.Lock()
        self._buffers: dict[tuple[int, int, int], tuple[Vector, list[tuple[int, int]]]] = {}

    def take(self, position: ResultPosition, length: int) -> Vector:
        """Return memory for `length` elements at `position`."""
        stop = position.start + length
        if position.size != self.size or stop > self.size:
            return self.buffers.take(length)
        key = (position.height, position.view, position.attempt)
        with self._lock:
            if not self._buffers or key > max(self._buffers):
                # Evict first, so that the pool can reuse the memory.
                for old in sorted(self._buffers)[: 1 - MAX_ATTEMPTS]:
                    del self._buffers[old]
                self._buffers[key] = (self.buffers.take(self.size), [])
            buffer, taken = self._buffers.get(key, (None, []))
            if buffer is None or any(position.start < end and begin < stop for begin, end in taken):
                return self.buffers.take(length)
            taken.append((position.start, stop))
            region: Vector = buffer[position.start : stop]
            return region


def reduce_shard(work: Sum, out: Vector, codec: Codec) -> Piece:
    """Write the weighted sum to `out` and quantize it. Bit-identical on every machine."""
    chunk_length = vectors.chunk_length(work.position.size)

    def fill(chunk: Vector, at: int) -> None:
        parts = [chunks[at // chunk_length] for chunks in work.contributions]
        vectors.sum_into(chunk, parts, work.weights)
        codec.round(chunk, (rounding_key(work.step), work.position.start + at))

    return measure(out, work.position.size, fill, norms=False)
