"""Which block to ask of whom, without sockets: rarest first, several sources at once, few requests waiting at each.

Blocks are numbered; the driver (download.py) tells what peers hold and what became of requests, and sends those that
`requests` gives it. As in BitTorrent (Cohen, "Incentives Build Robustness in BitTorrent", 2003), the block that the
fewest peers hold goes first, ties broken at random so that not all peers choose the same, and what stays away too
long is asked of another peer too.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, field

import numpy as np
from numpy.typing import NDArray

from hydra_node.p2p.identity import PeerId

WINDOW = 4
"""Requests that wait at one peer at a time: enough that it is never idle, few enough that others get their turn."""
HEDGE_SECONDS = 3.0
"""How long a block may always be under way before another peer is asked for it too."""
HEDGE_FACTOR = 2.0
"""The same, in times that blocks take: where all uploads are slow, asking twice would only slow them more."""
_MEMORY = 8
"""Blocks that the usual time is a mean of, roughly."""
COPIES = 2
"""Peers asked for one block at once, at most."""
MAX_FAILURES = 3
"""Requests in a row that a peer may fail before it is asked nothing more."""


@dataclass(frozen=True, slots=True)
class Request:
    """Ask `peer` for the block number `block`."""

    peer: PeerId
    block: int


@dataclass(slots=True)
class _Source:
    """One peer: which blocks it holds, what it was asked for and when, and since when it may be asked again."""

    held: NDArray[np.bool_]
    asked: dict[int, float] = field(default_factory=dict)
    failures: int = 0
    busy_until: float = float("-inf")


class PiecePicker:
    """One download of `count` blocks, of which `held` are here already. All times are seconds of one clock."""

    def __init__(self, count: int, held: Iterable[int], chance: np.random.Generator, *, window: int = WINDOW) -> None:
        self._missing = np.ones(count, np.bool_)
        self._missing[list(held)] = False
        self._rarity = chance.random(count)
        """How many sources hold a block, and a fraction that breaks ties."""
        self._copies = np.zeros(count, np.int64)
        """How many peers are asked for a block now."""
        self._sources: dict[PeerId, _Source] = {}
        self._window = window
        self._usual = 0.0
        """How long a block takes, in seconds: a mean that forgets."""

    @property
    def missing(self) -> int:
        """How many blocks have not arrived."""
        return int(np.count_nonzero(self._missing))

    @property
    def under_way(self) -> int:
        """How many requests wait for their answers."""
        return sum(len(source.asked) for source in self._sources.values())

    @property
    def sources(self) -> frozenset[PeerId]:
        """The peers that can be asked."""
        return frozenset(self._sources)

    def joined(self, peer: PeerId) -> None:
        """A peer takes part; what it holds is yet to be heard."""
        self._sources.setdefault(peer, _Source(np.zeros_like(self._missing)))

    def holds(self, peer: PeerId, blocks: Iterable[int]) -> None:
        """A peer that takes part says that it has these blocks, besides those it said before."""
        source = self._sources.get(peer)
        if source is None:
            return
        for block in blocks:
            if not source.held[block]:
                source.held[block] = True
                self._rarity[block] += 1

    def left(self, peer: PeerId) -> None:
        """A peer is gone, or not to be asked again; what it was asked for is free for others."""
        source = self._sources.pop(peer, None)
        if source is None:
            return
        self._rarity[source.held] -= 1
        for block in source.asked:
            self._copies[block] -= 1

    def arrived(self, block: int, peer: PeerId, now: float) -> bool:
        """A verified block is here, from `peer`; False if it was here already."""
        if source := self._sources.get(peer):
            source.failures = 0
            if block in source.asked:
                self._usual += (now - source.asked[block] - self._usual) / _MEMORY
        if not self._missing[block]:
            return False
        self._missing[block] = False
        for source in self._sources.values():
            self._settle(source, block)
        return True

    def busy(self, block: int, peer: PeerId, until: float) -> None:
        """The peer has too much to send already, and is asked again from `until` on."""
        if source := self._sources.get(peer):
            self._settle(source, block)
            source.busy_until = until

    def absent(self, block: int, peer: PeerId) -> None:
        """The peer has not got the block after all."""
        if source := self._sources.get(peer):
            if source.held[block]:
                source.held[block] = False
                self._rarity[block] -= 1
            self._failed(source, block, peer)

    def unanswered(self, block: int, peer: PeerId) -> None:
        """The peer gave no answer in time."""
        if source := self._sources.get(peer):
            self._failed(source, block, peer)

    def requests(self, now: float, most: int) -> list[Request]:
        """At most `most` requests to send now; counted as asked. Peers take turns, so that none is filled first."""
        chosen: list[Request] = []
        free = {peer: source for peer, source in self._sources.items() if source.busy_until <= now}
        while free and len(chosen) < most:
            for peer, source in list(free.items())[: most - len(chosen)]:
                block = self._choose(source, now) if len(source.asked) < self._window else None
                if block is None:
                    del free[peer]
                    continue
                source.asked[block] = now
                self._copies[block] += 1
                chosen.append(Request(peer, block))
        return chosen

    def _choose(self, source: _Source, now: float) -> int | None:
        """The rarest block that the source holds and nobody was asked for; else one that is long under way."""
        wanted = source.held & self._missing
        fresh = np.flatnonzero(wanted & (self._copies == 0))
        if not len(fresh):
            wanted &= (self._copies > 0) & (self._copies < COPIES)
            late = [b for b in np.flatnonzero(wanted).tolist() if b not in source.asked and self._is_late(b, now)]
            fresh = np.array(late, np.intp)
        return int(fresh[np.argmin(self._rarity[fresh])]) if len(fresh) else None

    def _is_late(self, block: int, now: float) -> bool:
        since = max(source.asked[block] for source in self._sources.values() if block in source.asked)
        return now - since >= max(HEDGE_SECONDS, HEDGE_FACTOR * self._usual)

    def _failed(self, source: _Source, block: int, peer: PeerId) -> None:
        self._settle(source, block)
        source.failures += 1
        if source.failures >= MAX_FAILURES:
            self.left(peer)

    def _settle(self, source: _Source, block: int) -> None:
        """The request, if there was one, waits for nothing any more."""
        if source.asked.pop(block, None) is not None:
            self._copies[block] -= 1
