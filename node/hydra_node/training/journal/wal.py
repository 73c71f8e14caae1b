"""A file of frames, `mark, length, crc32, payload`, that is only appended to and outlives kills and bad disks.

A frame is written in one call, so a killed process leaves at most a torn last one. The mark is drawn by chance for each
file and begins all its frames: those after a damaged one are found by it, and nobody can have hidden a false one in a
payload.
"""

import logging
import mmap
import os
import struct
import time
import zlib
from collections.abc import Iterator
from pathlib import Path
from typing import BinaryIO

MAX_FRAME = 1 << 30
_MARK_BYTES = 16
_HEADER = struct.Struct(f">{_MARK_BYTES}sII")

_log = logging.getLogger(__name__)


class WriteAheadLog:
    """The frames at `path`, as `recover` left them. Not for several threads at once."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._file: BinaryIO = path.open("a+b", buffering=0)
        self._file.seek(0)
        self._mark = self._file.read(_MARK_BYTES) or os.urandom(_MARK_BYTES)

    def append(self, payload: bytes) -> int:
        """Adds a frame; the place where it begins."""
        place = self._file.seek(0, os.SEEK_END)
        frame = memoryview(_HEADER.pack(self._mark, len(payload), _checksum(self._mark, payload)) + payload)
        try:
            while frame:
                frame = frame[self._file.write(frame) :]
        except OSError:
            self._file.truncate(place)  # half a frame would be taken for a damaged one
            raise
        return place

    def open(self) -> BinaryIO:
        """The file for `read`."""
        return self._path.open("rb")

    def read(self, file: BinaryIO, place: int) -> bytes | None:
        """The payload of the frame at `place`; None if there is no whole one."""
        return _read(file, place, self._mark)

    @property
    def size(self) -> int:
        """The file's length in bytes."""
        return os.fstat(self._file.fileno()).st_size

    def sync(self) -> None:
        """Waits until everything appended is on the disk itself."""
        os.fsync(self._file.fileno())

    def close(self) -> None:
        self._file.close()


def recover(path: Path) -> Iterator[tuple[int, bytes | None]]:
    """The frames at `path` with their places, None for a damaged one. Then the file is fit to be appended to.

    A torn last frame is cut off; a file in which nothing can be read is set aside.
    """
    if not path.exists() or not path.stat().st_size:
        return
    end = 0
    with path.open("rb") as file:
        mark = file.read(_MARK_BYTES)
        place = 0 if len(set(mark)) > 1 else -1  # zeros, where a disk lost the beginning, would be found everywhere
        while place >= 0:
            payload = _read(file, place, mark)
            if payload is not None:
                yield place, payload
                place = end = file.tell()
                continue
            following = _find(file, place + 1, mark)
            if following >= 0 or not _is_torn(file, place, mark):
                yield place, None
            place = following
        readable = end > 0 or _is_torn(file, 0, mark)
    if readable:
        os.truncate(path, end)
    else:
        _set_aside(path)


def _read(file: BinaryIO, place: int, mark: bytes) -> bytes | None:
    file.seek(place)
    header = file.read(_HEADER.size)
    if len(header) < _HEADER.size:
        return None
    begin, length, checksum = _HEADER.unpack(header)
    payload = file.read(length) if begin == mark and length <= MAX_FRAME else b""
    return payload if len(payload) == length and _checksum(mark, payload) == checksum else None


def _find(file: BinaryIO, start: int, mark: bytes) -> int:
    """Where the next frame begins, -1 if there is none."""
    with mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ) as data:
        return data.find(mark, start)


def _is_torn(file: BinaryIO, place: int, mark: bytes) -> bool:
    """Whether the file ends within the frame at `place` or with it, as a killed process leaves it."""
    size = file.seek(0, os.SEEK_END)
    file.seek(place)
    header = file.read(_HEADER.size)
    if len(header) < _HEADER.size:
        return True
    begin, length, _ = _HEADER.unpack(header)
    return bool(begin == mark and place + _HEADER.size + length >= size)


def _checksum(mark: bytes, payload: bytes) -> int:
    # Of the mark, too: with a damaged one in the first frame, all others would be lost without a word.
    return zlib.crc32(payload, zlib.crc32(mark))


def _set_aside(path: Path) -> None:
    aside = path.with_name(f"{path.name}.{time.time_ns()}.damaged")
    path.replace(aside)
    _log.warning(
        "nothing in %s can be read: it is %s now, and steps in it that were not posted yet will not be paid. "
        "Check the disk",
        path,
        aside,
    )
