"""Assign each intermediate result of a graph its place in one buffer, the *arena*, before the graph runs."""

import bisect

from hydra_node.compute.exact.fused.instructions import VECTOR_BYTES


class Arena:
    """A best-fit allocator of byte offsets in one buffer, with which a graph's memory is planned.

    It allocates no memory.

    Attributes:
        size: The bytes that the buffer needs so far.
    """

    def __init__(self) -> None:
        self.size = 0
        self._allocated: dict[int, int] = {}
        self._gaps: list[tuple[int, int]] = []  # (size, start), sorted
        self._end_of: dict[int, int] = {}
        self._start_of: dict[int, int] = {}

    def allocate(self, size: int) -> int:
        """Reserve `size` bytes in the smallest gap that fits, or at the buffer's end, and return their offset.

        The size is rounded up to whole vectors, because kernels may write a whole last vector.
        """
        size = -(-size // VECTOR_BYTES) * VECTOR_BYTES
        best = bisect.bisect_left(self._gaps, (size, 0))
        # If no gap fits, a gap at the very end of the buffer is extended, so that the buffer grows by less.
        start = self._gaps[best][1] if best < len(self._gaps) else self._start_of.get(self.size, self.size)
        end = self._close_gap(start) if start in self._end_of else start
        if start + size < end:
            self._open_gap(start + size, end)
        self.size = max(self.size, start + size)
        self._allocated[start] = size
        return start

    def free(self, start: int) -> None:
        """Release the bytes that `allocate` reserved at the offset `start`, and merge them with adjacent gaps."""
        end = start + self._allocated.pop(start)
        if end in self._end_of:
            end = self._close_gap(end)
        if start in self._start_of:
            start = self._start_of[start]
            self._close_gap(start)
        self._open_gap(start, end)

    def _open_gap(self, start: int, end: int) -> None:
        bisect.insort(self._gaps, (end - start, start))
        self._end_of[start] = end
        self._start_of[end] = start

    def _close_gap(self, start: int) -> int:
        end = self._end_of.pop(start)
        del self._start_of[end]
        del self._gaps[bisect.bisect_left(self._gaps, (end - start, start))]
        return end
