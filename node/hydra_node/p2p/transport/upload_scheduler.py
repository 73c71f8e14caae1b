"""Fair scheduling of uploads among peers under a shared rate limit."""

import asyncio
from collections import OrderedDict, deque
from dataclasses import dataclass, field

from hydra_node.p2p.errors import PeerBusyError
from hydra_node.p2p.identity import PeerId

MAX_QUEUE_DELAY = 8.0
"""Maximum queueing delay in seconds. Requests beyond it are rejected as busy."""
BURST_SECONDS = 0.05
"""Burst allowed after an idle period, in seconds at the configured rate."""
BULK = PeerId("bulk")
"""The queue of all bulk transfers. Under contention it gets half of the rate, however many peers request blocks."""


@dataclass(slots=True)
class _Backlog:
    """One peer's queued (size, ticket) requests, oldest first, and their total size in bytes."""

    requests: deque[tuple[int, object]] = field(default_factory=deque)
    size: int = 0


class FairQueue:
    """Sans-IO round-robin queue over peers. `rate` is in bytes per second (None: unlimited), `now` in seconds."""

    def __init__(self, rate: float | None) -> None:
        self._rate = rate
        self._free_at = float("-inf")
        self._bulk_deficit = 0
        self._waiting: OrderedDict[PeerId, _Backlog] = OrderedDict()

    def __len__(self) -> int:
        return sum(len(waiting.requests) for waiting in self._waiting.values())

    def add(self, peer: PeerId, size: int, ticket: object) -> None:
        """Queue a request for `size` bytes. Raises PeerBusyError if the peer's backlog exceeds MAX_QUEUE_DELAY."""
        waiting = self._waiting.get(peer)
        before = waiting.size if waiting else 0
        turns = len(self._waiting) + (waiting is None)
        if self._rate is not None and peer != BULK and before * turns / self._rate > MAX_QUEUE_DELAY:
            raise PeerBusyError("too many queued block requests", remedy="retry later")
        if waiting is None:
            waiting = self._waiting[peer] = _Backlog()
        waiting.requests.append((size, ticket))
        waiting.size += size

    def remove(self, peer: PeerId, ticket: object) -> None:
        """Remove a request if it is still queued."""
        waiting = self._waiting.get(peer)
        if waiting is None:
            return
        waiting.requests = deque(entry for entry in waiting.requests if entry[1] is not ticket)
        waiting.size = sum(size for size, _ in waiting.requests)
        if not waiting.requests:
            del self._waiting[peer]

    def delay(self, now: float) -> float:
        """Return the seconds until the next request may be served."""
        return max(0.0, self._free_at - now)

    def next(self, now: float) -> object | None:
        """Pop the next ticket, or return None if the queue is empty or rate-limited."""
        if not self._waiting or self.delay(now) > 0:
            return None
        contended = BULK in self._waiting and len(self._waiting) > 1
        if contended:
            self._waiting.move_to_end(BULK, last=self._bulk_deficit < 0)
        peer, waiting = self._waiting.popitem(last=False)
        size, ticket = waiting.requests.popleft()
        if contended:
            self._bulk_deficit += -size if peer == BULK else size
        waiting.size -= size
        if waiting.requests:
            self._waiting[peer] = waiting
        if self._rate is not None:
            self._free_at = max(self._free_at, now - BURST_SECONDS) + size / self._rate
        return ticket


class UploadScheduler:
    """An asyncio driver for FairQueue. `sent` counts the bytes granted."""

    def __init__(self, rate: float | None = None) -> None:
        self.sent = 0
        self.limited = rate is not None
        self._queue = FairQueue(rate)
        self._timer: asyncio.TimerHandle | None = None

    async def acquire(self, peer: PeerId, size: int) -> None:
        """Wait until `size` bytes may be sent to `peer`. Raises PeerBusyError."""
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
            self._timer = loop.call_later(self._queue.delay(loop.time()), self._on_timer)

    def _on_timer(self) -> None:
        self._timer = None
        self._serve()
