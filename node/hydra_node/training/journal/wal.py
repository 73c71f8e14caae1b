"""An append-only write-ahead log of `marker, length, crc32, payload` frames that tolerates crashes and corruption.

Frames are written in sequence, so a crash leaves at most a torn last frame. Recovery finds the frames after a
corrupt one by their sync marker, which is random per file so that a payload cannot contain a forged frame.
"""

import logging
import mmap
import os
import struct
import time
import zlib
from collections.abc import Iterator
from functools import reduce
from pathlib import Path
from typing import BinaryIO

_MARKER_BYTES = 16
_HEADER = struct.Struct(f">{_MARKER_BYTES}sQI")

_log = logging.getLogger(__name__)


class WriteAheadLog:
    """The log at `path`. Run `recover` before opening an existing file. Not thread-safe."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._file: BinaryIO = path.open("a+b", buffering=0)
        self._file.seek(0)
        self._marker = self._file.read(_MARKER_BYTES) or os.urandom(_MARKER_BYTES)

    def append(self, *payload: bytes | memoryview) -> int:
        """Append a frame with the concatenated buffers and return its offset."""
        offset = self._file.seek(0, os.SEEK_END)
        header = _HEADER.pack(self._marker, sum(map(len, payload)), _checksum(self._marker, *payload))
        try:
            for part in (header, *payload):  # joining them would copy a model-sized payload
                written = 0
                while written < len(part):
                    written += self._file.write(memoryview(part)[written:])
        except OSError:
            self._file.truncate(offset)  # a partial frame would look like corruption
            raise
        return offset

    def open(self) -> BinaryIO:
        """Open a file handle for `read`."""
        return self._path.open("rb")

    def read(self, file: BinaryIO, offset: int) -> bytes | None:
        """Return the payload of the frame at `offset`, or None if it is incomplete or corrupt."""
        return _read(file, offset, self._marker)

    @property
    def size(self) -> int:
        """File size in bytes."""
        return os.fstat(self._file.fileno()).st_size

    def sync(self) -> None:
        os.fsync(self._file.fileno())

    def close(self) -> None:
        self._file.close()


def recover(path: Path) -> Iterator[tuple[int, bytes | None]]:
    """Yield (offset, payload) for each frame, with None for a corrupt payload, then prepare the file for appending.

    A torn last frame is truncated. A completely unreadable file is quarantined.
    """
    if not path.exists() or not path.stat().st_size:
        return
    end = 0
    with path.open("rb") as file:
        marker = file.read(_MARKER_BYTES)
        erased = marker == marker[:1] * _MARKER_BYTES  # such a marker would match everywhere
        offset = -1 if erased else 0
        while offset >= 0:
            payload = _read(file, offset, marker)
            if payload is not None:
                yield offset, payload
                offset = end = file.tell()
                continue
            following = _find(file, offset + 1, marker)
            if following >= 0 or not _is_torn(file, offset, marker):
                yield offset, None
            offset = following
        readable = end > 0 or (not erased and _is_torn(file, 0, marker))
    if readable:
        os.truncate(path, end)
    else:
        _quarantine(path)


def _read(file: BinaryIO, offset: int, marker: bytes) -> bytes | None:
    file.seek(offset)
    header = file.read(_HEADER.size)
    if len(header) < _HEADER.size:
        return None
    found_marker, length, checksum = _HEADER.unpack(header)
    fits = length <= os.fstat(file.fileno()).st_size - file.tell()
    payload = file.read(length) if found_marker == marker and fits else b""
    return payload if len(payload) == length and _checksum(marker, payload) == checksum else None


def _find(file: BinaryIO, start: int, marker: bytes) -> int:
    """Return the offset of the next frame, or -1."""
    with mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ) as data:
        return data.find(marker, start)


def _is_torn(file: BinaryIO, offset: int, marker: bytes) -> bool:
    """Return whether the frame at `offset` reaches the end of the file, as after a crash during a write."""
    size = file.seek(0, os.SEEK_END)
    file.seek(offset)
    header = file.read(_HEADER.size)
    if len(header) < _HEADER.size:
        return True
    found_marker, length, _ = _HEADER.unpack(header)
    return bool(found_marker == marker and offset + _HEADER.size + length >= size)


def _checksum(marker: bytes, *payload: bytes | memoryview) -> int:
    # Covers the marker, or a corrupt first marker would silently discard all later frames.
    return reduce(lambda crc, part: zlib.crc32(part, crc), payload, zlib.crc32(marker))


def _quarantine(path: Path) -> None:
    target = path.with_name(f"{path.name}.{time.time_ns()}.damaged")
    path.replace(target)
    _log.warning("moved unreadable %s to %s; its unposted steps will not be paid. Check the disk", path, target)
