"""Large payloads between peers: connections of their own, beside the one that carries all other messages.

    async with Bulk.start(node, "gradients/1", reader) as bulk:
        await bulk.send(peer, header, payload)

`reader(sender, header, payload)` runs in a thread of its own for each sender and reads the payload straight into where
it belongs. Whoever sends dials: it asks the other for a ticket over the authenticated connection, and both prove that
they know its secret when it connects, so nobody else can. Where the port cannot be reached, payloads take a `detour`.
"""

import asyncio
import contextlib
import logging
import socket
import threading
from collections.abc import AsyncIterator, Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import Self

import msgspec

from hydra_node.errors import HydraError
from hydra_node.p2p.bulk.fallback import Detour
from hydra_node.p2p.bulk.stream import Reader, Receiving, Sending, Ticket, new_ticket
from hydra_node.p2p.dualstack import plain, serves_both
from hydra_node.p2p.errors import MalformedFrameError, PeerDisconnectedError, PeerError, PeerUnreachableError
from hydra_node.p2p.identity import PeerId
from hydra_node.p2p.node.peer import PeerNode
from hydra_node.p2p.transport.frames import Buffer, Message
from hydra_node.p2p.transport.rate_limit import PendingConnections

log = logging.getLogger(__name__)

DIAL_SECONDS = 3.0
MAX_TICKETS = 256
MAX_STRANGERS = 32
"""Connections that have not shown a ticket yet."""
ACCEPT_PAUSE = 0.1
BARRED_SECONDS = 300.0
"""How long nobody knocks again at a port that could not be reached."""


class _Ask(msgspec.Struct, frozen=True, array_like=True):
    """Asks for a ticket; `plain`: the asker may do without encryption."""

    plain: bool


_ask = msgspec.msgpack.Decoder(_Ask)
_ticket = msgspec.msgpack.Decoder(Ticket)


class _Line:
    """The way to one peer: its connection, once it stands, and the thread that writes to it."""

    def __init__(self, peer: PeerId) -> None:
        self.opening = asyncio.Lock()
        self.sending: Sending | None = None
        self.barred_until = 0.0
        self.thread = ThreadPoolExecutor(1, thread_name_prefix=f"to {peer[-6:]}")

    def close(self) -> None:
        if self.sending is not None:
            self.sending.close()
        # what still waits for the thread fails by itself; if it were cancelled, so would be the task that waits for it
        self.thread.shutdown(wait=False)


class Bulk:
    """The payload connections of one protocol on one node. Make it with `start`."""

    def __init__(self, node: PeerNode, protocol: str, reader: Reader, *, encrypted: bool) -> None:
        self._node = node
        self._protocol = protocol
        self._reader = reader
        self._plain = not encrypted
        self._lines: dict[PeerId, _Line] = {}
        self._lock = threading.Lock()
        self._tickets: dict[bytes, tuple[PeerId, Ticket]] = {}
        self._receiving: dict[Receiving, PeerId | None] = {}
        self._strangers = PendingConnections(MAX_STRANGERS)
        self._closed = threading.Event()
        self._detour = Detour(node, f"{protocol}/detour", self._arrives)
        family = socket.AF_INET6 if ":" in node.host else socket.AF_INET
        self._listener = socket.create_server((node.host, 0), family=family, dualstack_ipv6=serves_both(node.host))

    @classmethod
    @contextlib.asynccontextmanager
    async def start(
        cls, node: PeerNode, protocol: str, reader: Reader, *, encrypted: bool = True
    ) -> AsyncIterator[Self]:
        """Sends and receives for the duration of the `async with`.

        Connections are plain only if both ends say `encrypted=False`: for networks that belong to one owner.
        """
        bulk = cls(node, protocol, reader, encrypted=encrypted)
        undo = [node.handle(bulk._protocol, bulk._give_ticket), node.on_disconnect(bulk._disconnected)]
        threading.Thread(target=bulk._accept, name="payloads", daemon=True).start()
        try:
            yield bulk
        finally:
            for each in undo:
                each()
            bulk._close()

    async def send(self, peer: PeerId, header: bytes, *payload: Buffer) -> None:
        """Sends one message after those sent before it; returns when the system has taken all of it.

        The buffers of its `payload` arrive as one; they must not change until then. Raises PeerError.
        """
        line = self._lines.get(peer)
        if line is None:
            line = self._lines[peer] = _Line(peer)
        sending = await self._opened(peer, line)
        if sending is None:
            await self._detour.send(peer, header, *payload)
            return
        try:
            await asyncio.get_running_loop().run_in_executor(line.thread, sending.send, header, *payload)
        except (OSError, RuntimeError) as error:
            if self._lines.get(peer) is line:
                del self._lines[peer]
            line.close()
            raise PeerDisconnectedError(f"the payload connection to {peer} broke: {error}") from error

    # sending

    async def _opened(self, peer: PeerId, line: _Line) -> Sending | None:
        """The connection for payloads; None where the peer's port cannot be reached."""
        async with line.opening:
            now = asyncio.get_running_loop().time()
            if line.sending is None and now >= line.barred_until:
                ticket = await self._ask(peer)
                try:
                    line.sending = await self._dial(peer, ticket, line)
                    if self._lines.get(peer) is not line:
                        line.sending.close()
                except RuntimeError as error:
                    raise PeerDisconnectedError(f"peer {peer} left before it was dialled") from error
                except (PeerError, OSError) as error:
                    log.debug("no payload connection to %s: %s", peer, error)
                    line.barred_until = now + BARRED_SECONDS
            return line.sending

    async def _ask(self, peer: PeerId) -> Ticket:
        question = msgspec.msgpack.encode(_Ask(self._plain))
        try:
            answer = await self._node.request(peer, self._protocol, question, timeout=DIAL_SECONDS)
            return _ticket.decode(answer.body).between(self._node.peer_id, peer)
        except (PeerError, msgspec.DecodeError) as error:
            raise PeerUnreachableError(f"peer {peer} takes no payloads: {error}") from error

    async def _dial(self, peer: PeerId, ticket: Ticket, line: _Line) -> Sending:
        if ticket.plain and not self._plain:
            raise PeerUnreachableError("the peer wants to do without encryption")
        host = self._node.remote_host(peer)
        dial = partial(Sending.dial, host, ticket, DIAL_SECONDS)
        return await asyncio.get_running_loop().run_in_executor(line.thread, dial)

    def _disconnected(self, peer: PeerId) -> None:
        """Whoever is gone, or came anew, is dialled anew."""
        line = self._lines.pop(peer, None)
        if line is not None:
            line.close()
        self._detour.disconnected(peer)
        with self._lock:
            gone = [receiving for receiving, sender in self._receiving.items() if sender == peer]
        for receiving in gone:
            receiving.interrupt()

    # receiving

    async def _give_ticket(self, peer: PeerId, message: Message) -> Message:
        try:
            asked = _ask.decode(message.body)
        except msgspec.DecodeError as error:
            raise MalformedFrameError(f"a request for a ticket that cannot be read: {error}") from error
        ticket = new_ticket(self._listener.getsockname()[1], plain=asked.plain and self._plain)
        with self._lock:
            if len(self._tickets) >= MAX_TICKETS:
                self._tickets.pop(next(iter(self._tickets)))
            self._tickets[ticket.number] = (peer, ticket.between(peer, self._node.peer_id))
        return Message(msgspec.msgpack.encode(ticket))

    def _accept(self) -> None:
        while True:
            try:
                connection, place = self._listener.accept()
            except OSError as error:
                if self._closed.wait(ACCEPT_PAUSE):
                    return
                log.warning("a payload connection cannot be accepted: %s", error)
                continue
            receiving = Receiving(connection)
            with self._lock:
                self._receiving[receiving] = None
                self._strangers.enter(receiving, plain(place[0]), receiving.interrupt)
            threading.Thread(target=self._receive, args=(receiving,), name="payloads in", daemon=True).start()

    def _receive(self, receiving: Receiving) -> None:
        """Lets the sender in and reads what it sends, until it leaves or breaks a rule."""
        found: list[PeerId] = []

        def find(number: bytes) -> Ticket | None:
            with self._lock:
                peer, ticket = self._tickets.pop(number, (None, None))
            if peer is not None:
                found.append(peer)
            return ticket

        with self._ended(receiving):
            receiving.greet(find, DIAL_SECONDS)
            with self._lock:
                self._receiving[receiving] = found[0]
                self._strangers.leave(receiving)
            receiving.run(found[0], self._reader)

    def _arrives(self, peer: PeerId, connection: socket.socket) -> None:
        """Has a thread read what comes by the detour."""
        receiving = Receiving(connection)
        with self._lock:
            self._receiving[receiving] = peer
        threading.Thread(target=self._receive_from, args=(peer, receiving), name="payloads in", daemon=True).start()

    def _receive_from(self, peer: PeerId, receiving: Receiving) -> None:
        with self._ended(receiving):
            receiving.run(peer, self._reader)

    @contextlib.contextmanager
    def _ended(self, receiving: Receiving) -> Iterator[None]:
        """Closes a connection at its end, and says why if that was not its sender's wish."""
        try:
            yield
        except PeerDisconnectedError as error:
            log.debug("%s", error)
        except (HydraError, OSError) as error:
            log.warning("a payload connection is closed: %s", error)
        finally:
            with self._lock:
                del self._receiving[receiving]
                self._strangers.leave(receiving)
            receiving.close()

    def _close(self) -> None:
        self._closed.set()
        # shutdown wakes the thread that accepts; close alone does not everywhere
        with contextlib.suppress(OSError):
            self._listener.shutdown(socket.SHUT_RDWR)
        self._listener.close()
        for line in self._lines.values():
            line.close()
        self._detour.close()
        with self._lock:
            receiving = list(self._receiving)
        for each in receiving:
            each.interrupt()
