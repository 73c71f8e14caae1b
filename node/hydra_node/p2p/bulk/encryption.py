"""Segmented authenticated encryption of a one-way connection with a shared key.

    segment: ciphertext length (4 bytes, big-endian); AES-256-GCM of up to 128 KiB

The segment index is the nonce, so tampering, omission, replay and reordering are detected (STREAM by Hoang,
Reyhanitabar, Rogaway and Vizár, 2015, without the last-segment flag, since messages are length-prefixed). A key must
never be reused across connections. TLS does the same with 16 KiB records, at the cost of more system calls.
"""

import socket
import struct
from typing import Protocol

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from hydra_node.p2p.errors import MalformedFrameError, PeerDisconnectedError
from hydra_node.p2p.transport.frames import Buffer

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
    """The counterpart of `DecryptingReader`, which writes like a blocking socket."""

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
    """A `ByteSource` that decrypts directly into the caller's buffer whenever a segment fits."""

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
        fill(self._connection, prefix)
        size = int(_SIZE.unpack(prefix)[0])
        if not _TAG < size <= len(self._ciphertext):
            raise MalformedFrameError(f"invalid encrypted segment size: {size} bytes")
        fill(self._connection, self._ciphertext[:size])
        return size - _TAG

    def _open(self, size: int, buffer: memoryview) -> None:
        try:
            self._cipher.decrypt_into(_nonce(self._count), self._ciphertext[: size + _TAG], None, buffer)
        except InvalidTag:
            raise MalformedFrameError("encrypted segment failed authentication") from None
        self._count += 1


def fill(source: ByteSource, view: memoryview) -> None:
    """Read until `view` is full. Raises PeerDisconnectedError."""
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
