"""Per-connection send queue that interleaves messages to avoid head-of-line blocking."""

from collections import deque
from collections.abc import Callable
from dataclasses import dataclass

from hydra_node.p2p.transport.frames import CHUNK, data_prefix

MAX_LARGE = 3
"""Large payloads interleaved at once. More would delay all of them and use more of the receiver's memory."""


@dataclass(slots=True, eq=False)
class Outgoing:
    """An outbound message: its encoded HEAD frame and payload. `sent` is called when its last chunk is dequeued."""

    stream: int
    head: bytes
    payload: memoryview
    sent: Callable[[], None]
    position: int = -1

    @property
    def large(self) -> bool:
        return len(self.payload) > CHUNK

    @property
    def started(self) -> bool:
        """Whether the HEAD frame has been sent."""
        return self.position >= 0


class SendQueue:
    """Round-robin queue that yields one chunk at a time, with at most MAX_LARGE large messages active."""

    def __init__(self) -> None:
        self._active: deque[Outgoing] = deque()
        self._waiting: deque[Outgoing] = deque()
        self._large = 0

    def __bool__(self) -> bool:
        return bool(self._active)

    @property
    def buffered(self) -> int:
        """The bytes of the queued messages."""
        return sum(len(each.head) + len(each.payload) for each in (*self._active, *self._waiting))

    def add(self, message: Outgoing) -> None:
        if message.large and self._large >= MAX_LARGE:
            self._waiting.append(message)
            return
        self._large += message.large
        self._active.append(message)

    def take(self) -> tuple[bytes | memoryview, ...]:
        """Return the next buffers to write, or an empty tuple if nothing is queued."""
        if not self._active:
            return ()
        message = self._active.popleft()
        start = max(message.position, 0)
        chunk = message.payload[start : start + CHUNK]
        buffers = self._frame(message, chunk)
        message.position = start + len(chunk)
        if message.position < len(message.payload):
            self._active.append(message)
        else:
            self._finished(message)
            message.sent()
        return buffers

    def remove(self, message: Outgoing) -> None:
        """Drop the unsent remainder of a message, if any."""
        if message in self._active:
            self._active.remove(message)
            self._finished(message)
        elif message in self._waiting:
            self._waiting.remove(message)

    def _frame(self, message: Outgoing, chunk: memoryview) -> tuple[bytes | memoryview, ...]:
        prefix = data_prefix(message.stream, len(chunk)) if len(chunk) else b""
        if not message.started:
            prefix = message.head + prefix
        # Coalesce small frames into one write, and hence one TLS record.
        return (b"".join((prefix, chunk)),) if len(chunk) <= 4096 else (prefix, chunk)

    def _finished(self, message: Outgoing) -> None:
        if message.large:
            self._large -= 1
            if self._waiting:
                self.add(self._waiting.popleft())
