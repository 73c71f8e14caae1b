"""One connection that carries large payloads one way, as the threads at its two ends use it.

    sender: the ticket's number (16 bytes), proof of its secret (32); receiver: proof of the same secret (32);
    then messages, encrypted unless both do without it:
    the lengths of header and payload (4 and 8 bytes, big-endian), the header, the payload

Blocking sockets, because the system copies each byte once between them and the buffer in which it is used, without a
turn of the event loop, and lets other threads work meanwhile.
"""

import contextlib
import hmac
import secrets
import socket
import struct
import time
from collections.abc import Callable, Iterator
from typing import Annotated

import msgspec
import numpy as np

from hydra_node.p2p.bulk.encryption import KEY_SIZE, Decrypting, Encrypting, Source, fill
from hydra_node.p2p.errors import FrameTooLargeError, HandshakeFailedError, WrongPeerError
from hydra_node.p2p.identity import PeerId
from hydra_node.p2p.transport.frames import MAX_HEADER, Buffer

NUMBER_SIZE = 16
PROOF_SIZE = 32
MAX_PAYLOAD = 2**40
_LENGTHS = struct.Struct(">IQ")
_RESET = struct.pack("ii", 1, 0)
_PIECE = 1024 * 1024
"""Bytes handed to the system at a time: others get to use the interpreter in between."""
_UNSENT = 128 * 1024
"""Bytes the system takes before it can send them: with more, `send` returns long before they have left on a slow link,
and what is sent next takes their bandwidth."""


class Ticket(msgspec.Struct, frozen=True, array_like=True):
    """What a peer gives another over their authenticated connection: it opens one connection for payloads.

    Whoever knows the secret is one of the two; it never leaves them. `plain` connections are not encrypted.
    """

    port: Annotated[int, msgspec.Meta(gt=0, lt=65536)]
    number: Annotated[bytes, msgspec.Meta(min_length=NUMBER_SIZE, max_length=NUMBER_SIZE)]
    secret: Annotated[bytes, msgspec.Meta(min_length=KEY_SIZE, max_length=KEY_SIZE)]
    plain: bool

    def between(self, sender: PeerId, receiver: PeerId) -> "Ticket":
        """The ticket as these two use it: who passes on another's ticket as its own finds that it opens nothing."""
        secret = hmac.digest(self.secret, f"{sender} {receiver}".encode(), "sha256")
        return msgspec.structs.replace(self, secret=secret)

    def derived(self, purpose: bytes) -> bytes:
        """32 bytes that only the two can know, other ones for each purpose."""
        return hmac.digest(self.secret, purpose, "sha256")


def new_ticket(port: int, *, plain: bool) -> Ticket:
    """A ticket that nobody can guess."""
    return Ticket(port, secrets.token_bytes(NUMBER_SIZE), secrets.token_bytes(KEY_SIZE), plain)


def stream(header: bytes, *payload: Buffer) -> Iterator[Buffer]:
    """One message as it goes over the line, in pieces of a megabyte at most."""
    views = [memoryview(buffer).cast("B") for buffer in payload]
    yield _LENGTHS.pack(len(header), sum(map(len, views))) + header
    for view in views:
        for at in range(0, len(view), _PIECE):
            yield view[at : at + _PIECE]


class Sending:
    """The end that sends. One thread at a time may use it; `close` may be called from any."""

    def __init__(self, connection: socket.socket, ticket: Ticket) -> None:
        self._socket = connection
        self._line = connection if ticket.plain else Encrypting(connection, ticket.derived(b"payloads"))

    @classmethod
    def dial(cls, host: str, ticket: Ticket, timeout: float) -> "Sending":
        """Connects to the peer that gave the ticket; raises OSError, PeerDisconnectedError, WrongPeerError."""
        connection = socket.create_connection((host, ticket.port), timeout)
        try:
            _prepare(connection)
            connection.sendall(ticket.number + ticket.derived(b"sender"))
            proof = _read(_Hurried(connection, timeout), PROOF_SIZE)
            if not secrets.compare_digest(proof, ticket.derived(b"receiver")):
                raise WrongPeerError("another answered than the peer that gave the ticket")
            connection.settimeout(None)
        except BaseException:
            connection.close()
            raise
        return cls(connection, ticket)

    def send(self, header: bytes, *payload: Buffer) -> None:
        """Returns when the system has taken all of it; raises OSError when the peer is gone."""
        for piece in stream(header, *payload):
            self._line.sendall(piece)

    def close(self) -> None:
        """Ends a `send` that is under way, too."""
        _interrupt(self._socket)
        self._socket.close()


class Payload:
    """A payload that is on its way in: `size` bytes, read in order into places of the reader's choice."""

    def __init__(self, source: Source, size: int) -> None:
        self._source = source
        self.size = size
        self.left = size

    def read_into(self, place: Buffer) -> None:
        """Waits until `place` is full; raises PeerDisconnectedError, or ValueError beyond the payload's end."""
        view = memoryview(place).cast("B")
        if len(view) > self.left:
            raise ValueError(f"{len(view)} bytes are asked of a payload that has {self.left} left")
        fill(self._source, view)
        self.left -= len(view)

    def read(self) -> memoryview:
        """All that is left, to be kept and changed; raises FrameTooLargeError if this machine has not so much memory.

        The system gives memory only as it is written to: to claim a size costs the reader nothing.
        """
        try:
            whole = np.empty(self.left, np.uint8).data
        except MemoryError as error:
            raise FrameTooLargeError(f"a payload of {self.left} bytes") from error
        self.read_into(whole)
        return whole


Reader = Callable[[PeerId, bytes, Payload], None]
"""Takes (sender, header, payload) in a thread of that connection; what it leaves of the payload is thrown away."""


class Receiving:
    """The end that receives."""

    def __init__(self, connection: socket.socket) -> None:
        self._socket = connection
        self._source: Source = connection

    def greet(self, find: Callable[[bytes], Ticket | None], timeout: float) -> None:
        """Lets in who has a ticket; raises HandshakeFailedError, OSError."""
        _prepare(self._socket)
        stranger = _Hurried(self._socket, timeout)
        ticket = find(_read(stranger, NUMBER_SIZE))
        if ticket is None:
            raise HandshakeFailedError("a payload connection without a valid ticket")
        if not secrets.compare_digest(_read(stranger, PROOF_SIZE), ticket.derived(b"sender")):
            raise HandshakeFailedError("a payload connection with another's ticket")
        self._socket.sendall(ticket.derived(b"receiver"))
        self._socket.settimeout(None)
        if not ticket.plain:
            self._source = Decrypting(self._socket, ticket.derived(b"payloads"))

    def run(self, peer: PeerId, reader: Reader) -> None:
        """Hands each message to `reader` until the sender leaves; raises what the reader raises."""
        scratch = bytearray()
        while True:
            header_size, size = _LENGTHS.unpack(_read(self._source, _LENGTHS.size))
            if header_size > MAX_HEADER or size > MAX_PAYLOAD:
                raise FrameTooLargeError(f"a payload of {size} bytes with a header of {header_size}")
            payload = Payload(self._source, size)
            reader(peer, _read(self._source, header_size), payload)
            while payload.left:
                scratch = scratch or bytearray(_PIECE)
                payload.read_into(memoryview(scratch)[: min(payload.left, _PIECE)])

    def interrupt(self) -> None:
        """Ends a read that is under way, from any thread; the one that reads closes the connection."""
        with contextlib.suppress(OSError):
            # With a reset: a sender that waits for room in this end's full window would not hear of an orderly end.
            self._socket.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, _RESET)
        _interrupt(self._socket)

    def close(self) -> None:
        """When nobody reads."""
        self._socket.close()


class _Hurried:
    """Reads from somebody who has so many seconds for all that it says, not for each byte."""

    def __init__(self, connection: socket.socket, seconds: float) -> None:
        self._connection = connection
        self._ends = time.monotonic() + seconds

    def recv_into(self, buffer: memoryview, /) -> int:
        self._connection.settimeout(max(0.001, self._ends - time.monotonic()))
        return self._connection.recv_into(buffer)


def _read(source: Source, size: int) -> bytes:
    place = bytearray(size)
    fill(source, memoryview(place))
    return bytes(place)


def _prepare(connection: socket.socket) -> None:
    connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    if hasattr(socket, "TCP_NOTSENT_LOWAT"):
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NOTSENT_LOWAT, _UNSENT)


def _interrupt(connection: socket.socket) -> None:
    with contextlib.suppress(OSError):
        connection.shutdown(socket.SHUT_RDWR)
