"""Fair scheduling of uploads among peers under a shared rate limit."""

import asyncio
from collections import OrderedDict
from collections.abc import Callable

from hydra_node.p2p.errors import PeerBusyError
from hydra_node.p2p.identity import PeerId

MAX_QUEUE_DELAY = 8.0
"""The longest expected wait, in seconds, for which an upload is queued. Beyond it, the peer is told to retry later."""
BURST_SECONDS = 0.05
"""After an idle period, as many bytes as the upload limit allows in this many seconds may be sent without waiting."""
BULK = PeerId("bulk")
"""Stands in for a peer to name the upload queue of gradients and other bulk payloads.

Under contention that queue gets half of the rate, however many peers request blocks.
"""


class FairQueue:
    """Decides whose upload goes next under a rate limit, by letting peers take turns. It has no I/O and no clock.

    `rate` is in bytes per second, or None for no limit. A *ticket* is any object by which the caller recognizes a
    request, and `now` is in seconds.
    """

    def __init__(self, rate: float | None) -> None:
        self.rate = rate
        self._free_at = float("-inf")
        self._bulk_deficit = 0
        self._waiting: OrderedDict[str, dict[object, int]] = OrderedDict()  # sizes by ticket, oldest first

    def __len__(self) -> int:
        return sum(map(len, self._waiting.values()))

    def add(self, peer: str, size: int, ticket: object) -> None:
        """Queue an upload of `size` bytes to `peer`, which `next` will return as `ticket`.

        Raises PeerBusyError if the peer's earlier uploads would delay it by more than MAX_QUEUE_DELAY.
        """
        waiting = self._waiting.setdefault(peer, {})
        bytes_ahead = sum(waiting.values()) * len(self._waiting)  # every other peer gets as many turns
        if self.rate is not None and peer != BULK and bytes_ahead / self.rate > MAX_QUEUE_DELAY:
            raise PeerBusyError("too many queued block requests", remedy="retry later")
        waiting[ticket] = size

    def remove(self, peer: str, ticket: object) -> None:
        """Remove an upload from a peer's queue, if it is still waiting."""
        waiting = self._waiting.get(peer, {})
        waiting.pop(ticket, None)
        if not waiting:
            self._waiting.pop(peer, None)

    def delay(self, now: float) -> float:
        """Return the seconds until the rate limit allows the next upload."""
        return max(0.0, self._free_at - now)

    def next(self, now: float) -> object | None:
        """Remove the upload whose turn it is, and return its ticket.

        Return None if none waits, or the rate allows none yet.
        """
        if not self._waiting or self.delay(now) > 0:
            return None
        contended = BULK in self._waiting and len(self._waiting) > 1
        if contended:
            # Turns alone would count requests, which differ in size. The deficit counts bytes, so each side gets half.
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
    """Limits a node's upload rate, and shares it fairly among peers. A sender awaits `acquire` before each upload.

    Args:
        rate: The limit in bytes per second, or None for none.
        origin: Returns the name of a peer's queue. Peers with the same name share one turn.

    Attributes:
        sent: The bytes that have been allowed so far.
        limited: Whether there is a limit.
    """

    def __init__(self, rate: float | None = None, origin: Callable[[PeerId], str] = str) -> None:
        self._origin = origin
        self.sent = 0
        self.limited = rate is not None
        self._queue = FairQueue(rate)
        self._timer: asyncio.TimerHandle | None = None

    def set_rate(self, rate: float | None) -> None:
        """Change the upload limit, in bytes per second, or lift it with None. It applies from the next upload on."""
        self.limited = rate is not None
        self._queue.rate = rate

    async def acquire(self, peer: PeerId, size: int) -> None:
        """Wait until it is the turn of `peer`, and the upload limit allows `size` bytes to be sent to it.

        Raises:
            PeerBusyError: Earlier uploads in the peer's queue would delay this one by more than MAX_QUEUE_DELAY.
        """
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
