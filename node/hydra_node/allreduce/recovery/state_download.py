"""Parallel download of one snapshot from multiple donors."""

import math

import numpy as np

from hydra_node.allreduce.core.log import Log
from hydra_node.p2p.exchange.piece_picker import PiecePicker
from hydra_node.p2p.identity import PeerId

CHUNKS = 16
MIN_CHUNK, MAX_CHUNK = 4 * 1024, 1024 * 1024
"""In bytes. A snapshot has about `CHUNKS` chunks, or more if it is large."""

RangeRequest = tuple[str, int, int]
"""(donor, start byte, stop byte)."""


class StateDownload:
    """Download of the `size`-byte snapshot at the latest commit point of `log`.

    `PiecePicker` schedules the requests; `suppliers` are the donors that delivered a chunk. The constructor raises
    MemoryError or ValueError if `size` bytes cannot be allocated.
    """

    def __init__(self, log: Log, size: int, now: float) -> None:
        self.log = log
        self.started = now
        self.state = np.empty(size, np.uint8)
        self.suppliers: set[str] = set()
        self._length = min(MAX_CHUNK, max(MIN_CHUNK, size // CHUNKS))
        self._count = max(1, math.ceil(size / self._length))
        self._picker = PiecePicker(self._count, (), np.random.default_rng(0))

    @property
    def sources(self) -> tuple[str, ...]:
        return tuple(sorted(self._picker.sources))

    @property
    def done(self) -> bool:
        return not self._picker.missing

    def matches(self, head: bytes, size: int) -> bool:
        """Return whether this is the `size`-byte snapshot after the entry with digest `head`."""
        return (head, size) == (self.log.head, len(self.state))

    def seconds_left(self, now: float) -> float:
        """Estimate the remaining time from the throughput so far."""
        missing = self._picker.missing
        return (now - self.started) * missing / (self._count - missing) if missing < self._count else math.inf

    def add(self, source: str) -> None:
        self._picker.add_peer(PeerId(source))
        self._picker.on_have(PeerId(source), range(self._count))

    def drop(self, source: str) -> None:
        self._picker.remove_peer(PeerId(source))

    def next_requests(self, now: float) -> list[RangeRequest]:
        """Return the chunk requests to send now, round-robin across sources."""
        return [(each.peer, *self._span(each.block)) for each in self._picker.requests(now, self._count)]

    def retry(self) -> None:
        """Treat all outstanding requests as lost, so that they are reissued."""
        for source in self.sources:
            self.drop(source)
            self.add(source)

    def on_chunk(self, source: str, start: int, data: memoryview, now: float) -> bool:
        """Store a chunk; return False if it is a duplicate or invalid."""
        chunk = start // self._length
        if source not in self.sources:
            return False
        if self._span(chunk) != (start, start + len(data)):
            self.drop(source)
            return False
        if not self._picker.on_block(chunk, PeerId(source), now):
            return False
        self.state[start : start + len(data)] = np.frombuffer(data, np.uint8)
        self.suppliers.add(source)
        return True

    def _span(self, chunk: int) -> tuple[int, int]:
        return chunk * self._length, min((chunk + 1) * self._length, len(self.state))
