"""Contiguous receive buffers for all-reduce results, which avoid a final concatenation."""

import threading

from hydra_node.allreduce.core.events import ResultPosition, Sum
from hydra_node.allreduce.tensor import vectors
from hydra_node.allreduce.tensor.buffer_pool import BufferPool
from hydra_node.allreduce.tensor.codec import Codec
from hydra_node.allreduce.tensor.packing import rounding_key
from hydra_node.allreduce.tensor.piece import Piece, measure
from hydra_node.allreduce.tensor.vectors import Vector

MAX_ATTEMPTS = 2
"""Number of attempts whose buffers are tracked; older buffers live on while referenced."""


class ResultBuffer:
    """Thread-safe allocator of one `size`-element buffer per attempt.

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


def reduce_shard(work: Sum, position: Vector, codec: Codec) -> Piece:
    """Write the weighted sum to `position` and quantize it. Bit-identical on every machine."""

    chunk_length = vectors.chunk_length(work.position.size)

    def fill(chunk: Vector, at: int) -> None:
        parts = [chunks[at // chunk_length] for chunks in work.contributions]
        vectors.sum_into(chunk, parts, work.weights)
        codec.round(chunk, (rounding_key(work.step), work.position.start + at))

    return measure(position, work.position.size, fill, norms=False)
