"""Memory that is used again, step after step: fresh pages cost more time than what is written to them."""

import sys
import threading

import numpy as np

from hydra_node.collective.tensor.vectors import DTYPE, Vector


def _references_when_idle() -> int:
    """What the interpreter counts for a buffer that only a list holds; releases of Python differ in this."""
    alone = [np.empty(0, DTYPE)]
    return sys.getrefcount(alone[0])


_IDLE = _references_when_idle()


class Buffers:
    """Gives out vectors, for any thread. One is free again once no view of it is left anywhere.

    Only the lengths in use are kept, and no more of each than were in use at once.
    """

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._all: list[Vector] = []

    def take(self, length: int) -> Vector:
        """A vector of `length` numbers with any content."""
        with self._lock:
            idle = [sys.getrefcount(self._all[place]) == _IDLE for place in range(len(self._all))]
            for place, free in enumerate(idle):
                if free and len(self._all[place]) == length:
                    return self._all[place][:]
            # a length that was not there, or not often enough: what lies idle is of other use to the system
            self._all = [buffer for buffer, free in zip(self._all, idle, strict=True) if not free]
            self._all.append(np.empty(length, DTYPE))
            return self._all[-1][:]
