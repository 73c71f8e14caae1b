"""A one-way bulk connection, driven by a thread at each end.

    sender:   ticket number (16 bytes), proof of the ticket's secret (32)
    receiver: proof of the same secret (32)
    messages: header and payload lengths (4 and 8 bytes, big-endian), header, payload

Messages are encrypted unless both ends opt out. Blocking sockets let the kernel copy each byte once, directly to or
from the application's buffer, without involving the event loop or holding the GIL. An encrypted connection is a
sequence of segments:

    segment: ciphertext length (4 bytes, big-endian); AES-256-GCM of up to 128 KiB

The segment index is the nonce, so tampering, omission, replay and reordering are detected (STREAM by Hoang,
Reyhanitabar, Rogaway and Vizár, 2015, without the last-segment flag, since messages are length-prefixed). A key must
never be reused across connections. TLS does the same with 16 KiB records, at the cost of more system calls.
"""

import contextlib
import hmac
import math
import secrets
import socket
import struct
import sys
from collections.abc import Callable, Iterable, Iterator
from typing import Annotated, Protocol

import msgspec
import numpy as np
from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from hydra_node.p2p.errors import FrameTooLargeError, MalformedFrameError, PeerDisconnectedError, WrongPeerError
from hydra_node.p2p.identity import PeerId
from hydra_node.p2p.transport.frames import MAX_HEADER, Buffer
from hydra_node.p2p.transport.tcp import tune_tcp

KEY_SIZE = 32
SEGMENT = 128 * 1024
_TAG = 16
_SIZE = struct.Struct(">I")
_NONCE_SIZE = 12


class ByteSource(Protocol):
    """A blocking byte source: a socket or a DecryptingReader."""

    def recv_into(self, buffer: memoryview, /) -> int:
        """Read into `buffer` and return the number of bytes read, or 0 at EOF."""
        ...


class EncryptingWriter:
    """Encrypts data with AES-GCM, in segments, and sends it on a blocking socket. `DecryptingReader` reads it."""

    def __init__(self, connection: socket.socket, key: bytes) -> None:
        self._connection = connection
        self._cipher = AESGCM(key)
        self._count = 0
        self._buffer = memoryview(bytearray(_SIZE.size + SEGMENT + _TAG))

    def sendall(self, data: Buffer, /) -> None:
        """Encrypt and send all of `data`. Raises OSError."""
        view = memoryview(data)
        for at in range(0, len(view), SEGMENT):
            text = view[at : at + SEGMENT]
            end = _SIZE.size + len(text) + _TAG
            _SIZE.pack_into(self._buffer, 0, len(text) + _TAG)
            self._cipher.encrypt_into(_nonce(self._count), text, None, self._buffer[_SIZE.size : end])
            self._count += 1
            self._connection.sendall(self._buffer[:end])


class DecryptingReader:
    """Reads, authenticates and decrypts what an `EncryptingWriter` has sent, with the interface of a blocking socket.

    A segment that fits into the caller's buffer is decrypted directly into it, which saves a copy.
    """

    def __init__(self, connection: ByteSource, key: bytes) -> None:
        self._connection = connection
        self._cipher = AESGCM(key)
        self._count = 0
        self._ciphertext = memoryview(bytearray(SEGMENT + _TAG))
        self._plaintext = memoryview(bytearray(SEGMENT))
        self._left = self._plaintext[:0]

    def recv_into(self, buffer: memoryview, /) -> int:
        """Read like a socket. Raises MalformedFrameError on tampering, PeerDisconnectedError or OSError."""
        if not self._left:
            size = self._receive()
            if size <= len(buffer):
                self._open(size, buffer[:size])
                return size
            self._open(size, self._plaintext[:size])
            self._left = self._plaintext[:size]
        count = min(len(buffer), len(self._left))
        buffer[:count] = self._left[:count]
        self._left = self._left[count:]
        return count

    def _receive(self) -> int:
        """Read the next segment and return its plaintext size."""
        prefix = memoryview(bytearray(_SIZE.size))
        read_exactly(self._connection, prefix)
        size = int(_SIZE.unpack(prefix)[0])
        if not _TAG < size <= len(self._ciphertext):
            raise MalformedFrameError(f"invalid encrypted segment size: {size} bytes")
        read_exactly(self._connection, self._ciphertext[:size])
        return size - _TAG

    def _open(self, size: int, buffer: memoryview) -> None:
        try:
            self._cipher.decrypt_into(_nonce(self._count), self._ciphertext[: size + _TAG], None, buffer)
        except InvalidTag:
            raise MalformedFrameError("encrypted segment failed authentication") from None
        self._count += 1


def read_exactly(source: ByteSource, view: memoryview) -> None:
    """Read from a blocking socket until the buffer `view` is full.

    Raises PeerDisconnectedError if the data ends first.
    """
    while view:
        try:
            count = source.recv_into(view)
        except OSError as error:
            raise PeerDisconnectedError(f"bulk connection lost: {error}") from error
        if not count:
            raise PeerDisconnectedError("bulk connection closed")
        view = view[count:]


def _nonce(number: int) -> bytes:
    return number.to_bytes(_NONCE_SIZE, "big")


NUMBER_SIZE = 16
PROOF_SIZE = 32
MAX_PAYLOAD = 2**40
_LENGTHS = struct.Struct(">IQ")
_RESET = struct.pack("HH" if sys.platform == "win32" else "ii", 1, 0)  # struct linger
_CHUNK = 1024 * 1024
"""Bytes per send call, so that other threads can take the GIL in between."""
_MAX_UNSENT = 128 * 1024
"""Limit on unsent bytes in the kernel. With more, `send` returns early on a slow link and later sends compete."""


class Ticket(msgspec.Struct, frozen=True, array_like=True):
    """A single-use credential with which a peer opens a bulk connection, a dedicated socket for large payloads.

    The receiver issues it over the two peers' ordinary connection, which is authenticated, so only they know the
    secret.

    Attributes:
        port: The receiver's TCP port for bulk connections.
        number: Identifies the ticket. The sender presents it in the clear.
        secret: Both proofs of identity and the encryption key are derived from it.
        plain: Whether the connection is unencrypted.
    """

    port: Annotated[int, msgspec.Meta(ge=1, lt=65536)]
    number: Annotated[bytes, msgspec.Meta(min_length=NUMBER_SIZE, max_length=NUMBER_SIZE)]
    secret: Annotated[bytes, msgspec.Meta(min_length=KEY_SIZE, max_length=KEY_SIZE)]
    plain: bool

    def bind(self, sender: PeerId, receiver: PeerId) -> Ticket:
        """Return a copy whose secret also depends on both peer IDs, so that it is useless to any third peer."""
        secret = hmac.digest(self.secret, f"{sender} {receiver}".encode(), "sha256")
        return msgspec.structs.replace(self, secret=secret)

    def derive_key(self, purpose: bytes) -> bytes:
        """Derive a 32-byte key for `purpose` from the secret."""
        return hmac.digest(self.secret, purpose, "sha256")


def new_ticket(port: int, *, plain: bool) -> Ticket:
    """Return a random single-use credential for a bulk connection to this machine's `port`, unencrypted if `plain`."""
    return Ticket(port, secrets.token_bytes(NUMBER_SIZE), secrets.token_bytes(KEY_SIZE), plain)


def stream(header: bytes, *payload: Buffer) -> Iterator[Buffer]:
    """Yield the bytes that represent one message on a bulk connection: its lengths and header, then its payload.

    The payload buffers are yielded as views of at most 1 MiB, without being copied.
    """
    views = [memoryview(buffer).cast("B") for buffer in payload]
    yield _LENGTHS.pack(len(header), sum(map(len, views))) + header
    for view in views:
        for at in range(0, len(view), _CHUNK):
            yield view[at : at + _CHUNK]


class BulkSender:
    """The sending end of a dedicated TCP connection for large payloads. It blocks, and only `close` is thread-safe."""

    def __init__(self, connection: socket.socket, ticket: Ticket) -> None:
        self._socket = connection
        self._writer = connection if ticket.plain else EncryptingWriter(connection, ticket.derive_key(b"payloads"))

    @classmethod
    def dial(cls, host: str, ticket: Ticket, timeout: float, connect_timeout: float = math.inf) -> BulkSender:
        """Connect to the peer that issued `ticket`, and check that both ends know the ticket's secret.

        Args:
            host: The peer's IP address.
            ticket: The credential, already bound to both peer IDs.
            timeout: Seconds to wait for the peer's proof.
            connect_timeout: Seconds to wait for the TCP connection, if less than `timeout`.

        Raises:
            OSError: The port is unreachable.
            PeerDisconnectedError: The other end did not accept the ticket.
            WrongPeerError: The other end does not know the ticket's secret.
        """
        connection = socket.create_connection((host, ticket.port), min(timeout, connect_timeout))
        try:
            _prepare(connection)
            connection.sendall(ticket.number + ticket.derive_key(b"sender"))
            connection.settimeout(timeout)
            proof = connection.recv(PROOF_SIZE)  # in one read, so that the other end cannot trickle it
            if len(proof) < PROOF_SIZE:
                raise PeerDisconnectedError("the remote end did not accept the ticket")
            if not secrets.compare_digest(proof, ticket.derive_key(b"receiver")):
                raise WrongPeerError("the remote end is not the peer that issued the ticket")
            connection.settimeout(None)
        except BaseException:
            connection.close()
            raise
        return cls(connection, ticket)

    def send(self, chunks: Iterable[Buffer]) -> None:
        """Send chunks that the function `stream` has yielded, and block until the kernel has them. Raises OSError."""
        for chunk in chunks:
            self._writer.sendall(chunk)

    def close(self) -> None:
        """Close the connection, interrupting any `send` in progress."""
        with contextlib.suppress(OSError):
            self._socket.shutdown(socket.SHUT_RDWR)
        self._socket.close()


class InboundPayload:
    """The payload of a message that is arriving on a bulk connection. The receiver reads it into buffers of its own.

    Attributes:
        size: The payload's length in bytes, as the sender has declared it.
        left: The bytes that have not been read yet.
    """

    def __init__(self, source: ByteSource, size: int) -> None:
        self._source = source
        self.size = size
        self.left = size

    def read_into(self, buffer: Buffer) -> None:
        """Fill the whole writable `buffer` with the payload's next bytes, and block until they have arrived.

        Raises:
            PeerDisconnectedError: The connection ends first.
            ValueError: The buffer is larger than the rest of the payload.
        """
        view = memoryview(buffer).cast("B")
        if len(view) > self.left:
            raise ValueError(f"cannot read {len(view)} bytes: the payload has {self.left} left")
        read_exactly(self._source, view)
        self.left -= len(view)

    def read(self) -> memoryview:
        """Read the remainder into a new writable buffer. Raises FrameTooLargeError if it cannot be allocated.

        The OS commits pages on first write, so a sender cannot consume memory by merely claiming a large size.
        """
        try:
            whole = np.empty(self.left, np.uint8).data
        except MemoryError as error:
            raise FrameTooLargeError(f"cannot allocate a payload of {self.left} bytes") from error
        self.read_into(whole)
        return whole


Reader = Callable[[PeerId, bytes, InboundPayload], None]
"""Called with (sender, header, payload) on the connection's thread. Unread payload bytes are discarded."""


class BulkReceiver:
    """The receiving end of a dedicated connection for large payloads. A thread of its own calls `run`.

    `ticket` provides the decryption key. It is None if the bytes came over the peers' ordinary connection, whose TLS
    has already protected them.
    """

    def __init__(self, connection: socket.socket, ticket: Ticket | None) -> None:
        self._socket = connection
        self._source: ByteSource = connection
        if ticket is not None and not ticket.plain:
            self._source = DecryptingReader(connection, ticket.derive_key(b"payloads"))

    def run(self, peer: PeerId, reader: Reader) -> None:
        """Call `reader` with each message that `peer` sends, until the connection ends. Blocking.

        This always ends with an exception: PeerDisconnectedError, an error about invalid data, or one that `reader`
        raises.
        """
        while True:
            header_size, size = _LENGTHS.unpack(_read(self._source, _LENGTHS.size))
            if header_size > MAX_HEADER or size > MAX_PAYLOAD:
                raise FrameTooLargeError(f"bulk message too large: payload {size} bytes, header {header_size} bytes")
            payload = InboundPayload(self._source, size)
            reader(peer, _read(self._source, header_size), payload)
            while payload.left:
                payload.read_into(bytearray(min(payload.left, _CHUNK)))

    def interrupt(self) -> None:
        """Interrupt a blocked read from any thread. The reading thread closes the connection."""
        with contextlib.suppress(OSError):
            # Force a TCP reset: a sender blocked on a full receive window would not notice a graceful close.
            self._socket.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, _RESET)
        with contextlib.suppress(OSError):
            self._socket.shutdown(socket.SHUT_RDWR)
        if sys.platform == "win32":  # there, only closing a socket wakes its reader
            self._socket.close()

    def close(self) -> None:
        """Close the socket. No read may be in progress."""
        self._socket.close()


def _read(source: ByteSource, size: int) -> bytes:
    buffer = bytearray(size)
    read_exactly(source, memoryview(buffer))
    return bytes(buffer)


def _prepare(connection: socket.socket) -> None:
    tune_tcp(connection)
    if hasattr(socket, "TCP_NOTSENT_LOWAT"):
        with contextlib.suppress(OSError):  # only a tuning, which some kernels refuse
            connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NOTSENT_LOWAT, _MAX_UNSENT)
