"""A one-way connection whose two ends share a key, encrypted in segments.

    segment: the size of what follows (4 bytes, big-endian); AES-256-GCM of up to 128 KiB

A segment's number is its nonce: none can be changed, left out, repeated or moved without notice (STREAM of Hoang,
Reyhanitabar, Rogaway and Vizár 2015; without its mark for the last one, because what is carried says how long it is).
So a key must serve one connection only. TLS does the same in records of 16 KiB, each with system calls of its own.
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


class Source(Protocol):
    """Where bytes come from: a socket, or what decrypts."""

    def recv_into(self, buffer: memoryview, /) -> int:
        """Waits for bytes, writes them to the beginning of `buffer` and says how many; 0 at the end."""
        ...


class Encrypting:
    """The end that writes."""

    def __init__(self, connection: socket.socket, key: bytes) -> None:
        self._connection = connection
        self._cipher = AESGCM(key)
        self._count = 0
        self._place = memoryview(bytearray(_SIZE.size + SEGMENT + _TAG))

    def sendall(self, data: Buffer, /) -> None:
        """As a socket does; raises OSError."""
        view = memoryview(data)
        for at in range(0, len(view), SEGMENT):
            text = view[at : at + SEGMENT]
            end = _SIZE.size + len(text) + _TAG
            _SIZE.pack_into(self._place, 0, len(text) + _TAG)
            self._cipher.encrypt_into(_nonce(self._count), text, None, self._place[_SIZE.size : end])
            self._count += 1
            self._connection.sendall(self._place[:end])


class Decrypting:
    """The end that reads, a `Source`. It decrypts into the reader's own memory where a segment fits."""

    def __init__(self, connection: Source, key: bytes) -> None:
        self._connection = connection
        self._cipher = AESGCM(key)
        self._count = 0
        self._sealed = memoryview(bytearray(SEGMENT + _TAG))
        self._opened = memoryview(bytearray(SEGMENT))
        self._left = self._opened[:0]

    def recv_into(self, buffer: memoryview, /) -> int:
        """As a socket does. Raises MalformedFrameError if somebody changed what was sent, PeerDisconnectedError, OSError."""
        if not self._left:
            size = self._receive()
            if size <= len(buffer):
                self._open(size, buffer[:size])
                return size
            self._open(size, self._opened[:size])
            self._left = self._opened[:size]
        count = min(len(buffer), len(self._left))
        buffer[:count], self._left = self._left[:count], self._left[count:]
        return count

    def _receive(self) -> int:
        """Waits for the next segment; how many bytes it holds."""
        prefix = memoryview(bytearray(_SIZE.size))
        fill(self._connection, prefix)
        size = int(_SIZE.unpack(prefix)[0])
        if not _TAG < size <= len(self._sealed):
            raise MalformedFrameError(f"an encrypted segment of {size} bytes")
        fill(self._connection, self._sealed[:size])
        return size - _TAG

    def _open(self, size: int, place: memoryview) -> None:
        try:
            self._cipher.decrypt_into(_nonce(self._count), self._sealed[: size + _TAG], None, place)
        except InvalidTag:
            raise MalformedFrameError("an encrypted segment is not as it was sent") from None
        self._count += 1


def fill(source: Source, view: memoryview) -> None:
    """Waits until `view` is full; raises PeerDisconnectedError."""
    while view:
        try:
            count = source.recv_into(view)
        except OSError as error:
            raise PeerDisconnectedError(f"a payload connection broke: {error}") from error
        if not count:
            raise PeerDisconnectedError("a payload connection closed")
        view = view[count:]


def _nonce(number: int) -> bytes:
    return number.to_bytes(_NONCE_SIZE, "big")
