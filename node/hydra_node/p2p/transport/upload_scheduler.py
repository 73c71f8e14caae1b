"""Who is sent blocks next, and when: peers take turns, within a limit for all of them together."""

from __future__ import annotations

import asyncio
from collections import OrderedDict, deque
from dataclasses import dataclass, field

from hydra_node.p2p.errors import PeerBusyError
from hydra_node.p2p.identity import PeerId

LONGEST_WAIT = 8.0
"""Seconds a request may have to wait for its turn; who asks for more at once is told to come back later."""
BURST_SECONDS = 0.05
"""How much may leave at once after a pause, in seconds of the limit's rate."""


@dataclass(slots=True)
class _Waiting:
    """One peer's requests, oldest first, as (bytes, ticket), and the bytes of all of them."""

    requests: deque[tuple[int, object]] = field(default_factory=deque)
    size: int = 0


class FairQueue:
    """Round robin: each peer's oldest request in turn, as soon as the limit allows its bytes.

    `rate` is in bytes a second, None for no limit. Pure: `now` (seconds) comes from the caller.
    """

    def __init__(self, rate: float | None) -> None:
        self._rate = rate
        self._free_at = float("-inf")
        self._waiting: OrderedDict[PeerId, _Waiting] = OrderedDict()

    def __len__(self) -> int:
        return sum(len(waiting.requests) for waiting in self._waiting.values())

    def add(self, peer: PeerId, size: int, ticket: object) -> None:
        """A request of `size` bytes. Raises PeerBusyError when the peer's own requests already fill LONGEST_WAIT."""
        waiting = self._waiting.get(peer)
        before = waiting.size if waiting else 0
        turns = len(self._waiting) + (waiting is None)
        if self._rate is not None and before * turns / self._rate > LONGEST_WAIT:
            raise PeerBusyError("too many blocks asked for at once", expected="fewer, or later")
        if waiting is None:
            waiting = self._waiting[peer] = _Waiting()
        waiting.requests.append((size, ticket))
        waiting.size += size

    def remove(self, peer: PeerId, ticket: object) -> None:
        """A request that nobody waits for any more, if it still waits."""
        waiting = self._waiting.get(peer)
        if waiting is None:
            return
        waiting.requests = deque(entry for entry in waiting.requests if entry[1] is not ticket)
        waiting.size = sum(size for size, _ in waiting.requests)
        if not waiting.requests:
            del self._waiting[peer]

    def delay(self, now: float) -> float:
        """Seconds until the next request may be served."""
        return max(0.0, self._free_at - now)

    def next(self, now: float) -> object | None:
        """The ticket whose turn it is, or None while nothing waits or the limit is used up."""
        if not self._waiting or self.delay(now) > 0:
            return None
        peer, waiting = self._waiting.popitem(last=False)
        size, ticket = waiting.requests.popleft()
        waiting.size -= size
        if waiting.requests:
            self._waiting[peer] = waiting
        if self._rate is not None:
            self._free_at = max(self._free_at, now - BURST_SECONDS) + size / self._rate
        return ticket


class Uploads:
    """The queue on a running loop. `sent` counts the bytes that had their turn."""

    def __init__(self, rate: float | None = None) -> None:
        self.sent = 0
        self._queue = FairQueue(rate)
        self._timer: asyncio.TimerHandle | None = None

    async def turn(self, peer: PeerId, size: int) -> None:
        """Return when `peer` may be sent `size` bytes. Raises PeerBusyError."""
        ticket: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._queue.add(peer, size, ticket)
        try:
            self._serve()
            await ticket
        finally:
            self._queue.remove(peer, ticket)
        self.sent += size

    def _serve(self) -> None:
        loop = asyncio.get_running_loop()
        while (ticket := self._queue.next(loop.time())) is not None:
            assert isinstance(ticket, asyncio.Future)
            if not ticket.done():
                ticket.set_result(None)
        if self._queue and self._timer is None:
            self._timer = loop.call_later(self._queue.delay(loop.time()), self._again)

    def _again(self) -> None:
        self._timer = None
        self._serve()
