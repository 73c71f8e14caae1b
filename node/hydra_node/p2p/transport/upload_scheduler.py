"""Fair scheduling of uploads among peers under a shared rate limit."""

import asyncio
from collections import OrderedDict
from collections.abc import Callable

from hydra_node.p2p.errors import PeerBusyError
from hydra_node.p2p.identity import PeerId

MAX_QUEUE_DELAY = 8.0
"""Maximum queueing delay in seconds. Requests beyond it are rejected as busy."""
BURST_SECONDS = 0.05
"""Burst allowed after an idle period, in seconds at the configured rate."""
BULK = PeerId("bulk")
"""The queue of all bulk transfers. Under contention it gets half of the rate, however many peers request blocks."""


class FairQueue:
    """Sans-IO round-robin queue over peers. `rate` is in bytes per second (None: unlimited), `now` in seconds."""

    def __init__(self, rate: float | None) -> None:
        self.rate = rate
        self._free_at = float("-inf")
        self._bulk_deficit = 0
        self._waiting: OrderedDict[str, dict[object, int]] = OrderedDict()  # sizes by ticket, oldest first

    def __len__(self) -> int:
        return sum(map(len, self._waiting.values()))

    def add(self, peer: str, size: int, ticket: object) -> None:
        """Queue a request for `size` bytes. Raises PeerBusyError if the peer's backlog exceeds MAX_QUEUE_DELAY."""
        waiting = self._waiting.setdefault(peer, {})
        bytes_ahead = sum(waiting.values()) * len(self._waiting)  # every other peer gets as many turns
        if self.rate is not None and peer != BULK and bytes_ahead / self.rate > MAX_QUEUE_DELAY:
            raise PeerBusyError("too many queued block requests", remedy="retry later")
        waiting[ticket] = size

    def remove(self, peer: str, ticket: object) -> None:
        """Remove a request if it is still queued."""
        waiting = self._waiting.get(peer, {})
        waiting.pop(ticket, None)
        if not waiting:
            self._waiting.pop(peer, None)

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
        ticket = next(iter(waiting))
        size = waiting.pop(ticket)
        if contended:
            self._bulk_deficit += -size if peer == BULK else size
        if waiting:
            self._waiting[peer] = waiting
        if self.rate is not None:
            self._free_at = max(self._free_at, now - BURST_SECONDS) + size / self.rate
        return ticket


class UploadScheduler:
    """An asyncio driver for FairQueue. `sent` counts the bytes granted. Peers of one `origin` share a turn."""

    def __init__(self, rate: float | None = None, origin: Callable[[PeerId], str] = str) -> None:
        self._origin = origin
        self.sent = 0
        self.limited = rate is not None
        self._queue = FairQueue(rate)
        self._timer: asyncio.TimerHandle | None = None

    def set_rate(self, rate: float | None) -> None:
        """Change the limit, in bytes per second, from the next grant on."""
        self.limited = rate is not None
        self._queue.rate = rate

    async def acquire(self, peer: PeerId, size: int) -> None:
        """Wait until `size` bytes may be sent to `peer`. Raises PeerBusyError."""
        ticket: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        origin = BULK if peer == BULK else self._origin(peer)
        self._queue.add(origin, size, ticket)
        try:
            self._serve()
            await ticket
        finally:
            self._queue.remove(origin, ticket)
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
