"""One state on its way here: its chunks come from everybody who keeps it, from each as fast as it can."""

import math

import numpy as np

from hydra_node.collective.protocol.log import Log
from hydra_node.p2p.exchange.piece_picker import PiecePicker
from hydra_node.p2p.identity import PeerId

CHUNKS = 16
MIN_CHUNK, MAX_CHUNK = 4 * 1024, 1024 * 1024
"""Bytes. A state has about CHUNKS of them, a large one more."""

Question = tuple[str, int, int]
"""Whom to ask, for the bytes from where to where."""


class StateDownload:
    """The state of `size` bytes at the newest border of `given`, which proves where it belongs.

    `p2p.swarm.Swarm` says what to ask of whom. `givers` are those from whom some of it came.
    Raises MemoryError or ValueError for more bytes than there can be here.
    """

    def __init__(self, given: Log, size: int, now: float) -> None:
        self.given = given
        self.began = now
        self.state = np.empty(size, np.uint8)
        self.givers: set[str] = set()
        self._length = min(MAX_CHUNK, max(MIN_CHUNK, size // CHUNKS))
        self._count = max(1, math.ceil(size / self._length))
        self._swarm = PiecePicker(self._count, (), np.random.default_rng(0))

    @property
    def sources(self) -> tuple[str, ...]:
        """Who sends it."""
        return tuple(sorted(self._swarm.sources))

    @property
    def done(self) -> bool:
        """Whether all of it is here."""
        return not self._swarm.missing

    def is_of(self, head: bytes, size: int) -> bool:
        """Whether it is the state of `size` bytes after the entry with this digest."""
        return (head, size) == (self.given.head, len(self.state))

    def seconds_left(self, now: float) -> float:
        """How long the rest takes if it comes like what is here."""
        missing = self._swarm.missing
        return (now - self.began) * missing / (self._count - missing) if missing < self._count else math.inf

    def add(self, source: str) -> None:
        """`source` keeps the same state."""
        self._swarm.joined(PeerId(source))
        self._swarm.holds(PeerId(source), range(self._count))

    def drop(self, source: str) -> None:
        """`source` is gone, or sends what does not fit."""
        self._swarm.left(PeerId(source))

    def questions(self, now: float) -> list[Question]:
        """What is to be asked now, of each source in turn."""
        return [(each.peer, *self._span(each.block)) for each in self._swarm.requests(now, self._count)]

    def repeat(self) -> None:
        """What was asked may be lost, and is to be asked again."""
        for source in self.sources:
            self.drop(source)
            self.add(source)

    def take(self, source: str, start: int, data: memoryview, now: float) -> bool:
        """A chunk has come; False if it is here already, or nothing of this state."""
        chunk = start // self._length
        if source not in self.sources:
            return False
        if self._span(chunk) != (start, start + len(data)):
            self.drop(source)
            return False
        if not self._swarm.arrived(chunk, PeerId(source), now):
            return False
        self.state[start : start + len(data)] = np.frombuffer(data, np.uint8)
        self.givers.add(source)
        return True

    def _span(self, chunk: int) -> tuple[int, int]:
        return chunk * self._length, min((chunk + 1) * self._length, len(self.state))
