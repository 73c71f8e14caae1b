"""Buffer reuse across steps: faulting in fresh pages costs more than filling them."""

import sys
import threading

import numpy as np

from hydra_node.allreduce.tensor.vectors import DTYPE, Vector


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
