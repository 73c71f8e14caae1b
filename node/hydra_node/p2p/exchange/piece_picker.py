"""Sans-IO rarest-first piece selection with pipelined requests to several peers.

The driver (download.py) reports availability and request outcomes, and sends what `requests` returns. As in BitTorrent
(Cohen, "Incentives Build Robustness in BitTorrent", 2003), the rarest block goes first, ties are broken randomly so
that peers pick different blocks, and overdue blocks are also requested from a second peer.
"""

from collections.abc import Iterable
from dataclasses import dataclass, field

import numpy as np
from numpy.typing import NDArray

from hydra_node.p2p.identity import PeerId

WINDOW = 4
"""Requests in flight per peer: enough to keep it busy without starving others."""
HEDGE_SECONDS = 3.0
"""Minimum wait before a block is also requested from another peer."""
HEDGE_FACTOR = 2.0
"""The same wait as a multiple of mean latency. When all peers are slow, hedging would only add load."""
_LATENCY_WINDOW = 8
"""Approximate number of blocks in the moving average of latency."""
MAX_COPIES = 2
"""Maximum concurrent requests for one block."""
MAX_FAILURES = 3
"""Consecutive failures before a peer is dropped."""


@dataclass(frozen=True, slots=True)
class Request:
    peer: PeerId
    block: int


@dataclass(slots=True)
class _Source:
    """A peer's bitmap, pending requests with their send times, and backoff state."""

    held: NDArray[np.bool_]
    pending: dict[int, float] = field(default_factory=dict)
    failures: int = 0
    busy_until: float = float("-inf")


class PiecePicker:
    """Scheduler for `count` blocks, of which `held` are already stored. Times are in seconds, from one clock."""

    def __init__(self, count: int, held: Iterable[int], rng: np.random.Generator, *, window: int = WINDOW) -> None:
        self._missing = np.ones(count, np.bool_)
        self._missing[list(held)] = False
        self._rarity = rng.random(count)
        """Number of sources per block, plus a random fraction to break ties."""
        self._copies = np.zeros(count, np.int64)
        """In-flight requests per block."""
        self._sources: dict[PeerId, _Source] = {}
        self._window = window
        self._latency = 0.0
        """Exponential moving average of block latency, in seconds."""

    @property
    def missing(self) -> int:
        """The number of blocks not yet received."""
        return int(np.count_nonzero(self._missing))

    @property
    def in_flight(self) -> int:
        """The number of pending requests."""
        return sum(len(source.pending) for source in self._sources.values())

    @property
    def sources(self) -> frozenset[PeerId]:
        return frozenset(self._sources)

    def add_peer(self, peer: PeerId) -> None:
        self._sources.setdefault(peer, _Source(np.zeros_like(self._missing)))

    def on_have(self, peer: PeerId, blocks: Iterable[int]) -> None:
        """Add blocks to a known peer's bitmap."""
        source = self._sources.get(peer)
        if source is None:
            return
        for block in blocks:
            if not source.held[block]:
                source.held[block] = True
                self._rarity[block] += 1

    def remove_peer(self, peer: PeerId) -> None:
        """Remove a peer and release its pending requests to others."""
        source = self._sources.pop(peer, None)
        if source is None:
            return
        self._rarity[source.held] -= 1
        for block in source.pending:
            self._copies[block] -= 1

    def on_block(self, block: int, peer: PeerId, now: float) -> bool:
        """Record a verified block from `peer`. Return False if it is a duplicate."""
        if source := self._sources.get(peer):
            source.failures = 0
            if block in source.pending:
                self._latency += (now - source.pending[block] - self._latency) / _LATENCY_WINDOW
        if not self._missing[block]:
            return False
        self._missing[block] = False
        for source in self._sources.values():
            self._settle(source, block)
        return True

    def on_busy(self, block: int, peer: PeerId, until: float) -> None:
        """Release the request and back off from the peer until time `until`."""
        if source := self._sources.get(peer):
            self._settle(source, block)
            source.busy_until = until

    def on_absent(self, block: int, peer: PeerId) -> None:
        """Record that the peer lacks a block it announced."""
        if source := self._sources.get(peer):
            if source.held[block]:
                source.held[block] = False
                self._rarity[block] -= 1
            self._failed(source, block, peer)

    def on_timeout(self, block: int, peer: PeerId) -> None:
        """Record that a request got no response."""
        if source := self._sources.get(peer):
            self._failed(source, block, peer)

    def requests(self, now: float, limit: int) -> list[Request]:
        """Pick up to `limit` requests, round-robin across peers, and mark them as in flight."""
        chosen: list[Request] = []
        free = {peer: source for peer, source in self._sources.items() if source.busy_until <= now}
        while free and len(chosen) < limit:
            for peer, source in list(free.items())[: limit - len(chosen)]:
                block = self._choose(source, now) if len(source.pending) < self._window else None
                if block is None:
                    del free[peer]
                    continue
                source.pending[block] = now
                self._copies[block] += 1
                chosen.append(Request(peer, block))
        return chosen

    def _choose(self, source: _Source, now: float) -> int | None:
        """Return the source's rarest unrequested block or, failing that, an overdue one."""
        wanted = source.held & self._missing
        fresh = np.flatnonzero(wanted & (self._copies == 0))
        if not len(fresh):
            wanted &= (self._copies > 0) & (self._copies < MAX_COPIES)
            late = [b for b in np.flatnonzero(wanted).tolist() if b not in source.pending and self._is_late(b, now)]
            fresh = np.array(late, np.intp)
        return int(fresh[np.argmin(self._rarity[fresh])]) if len(fresh) else None

    def _is_late(self, block: int, now: float) -> bool:
        since = max(source.pending[block] for source in self._sources.values() if block in source.pending)
        return now - since >= max(HEDGE_SECONDS, HEDGE_FACTOR * self._latency)

    def _failed(self, source: _Source, block: int, peer: PeerId) -> None:
        self._settle(source, block)
        source.failures += 1
        if source.failures >= MAX_FAILURES:
            self.remove_peer(peer)

    def _settle(self, source: _Source, block: int) -> None:
        """Clear the pending request for a block, if any."""
        if source.pending.pop(block, None) is not None:
            self._copies[block] -= 1
