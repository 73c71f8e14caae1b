"""The two files in which a collection keeps its entries, so that damage to one of them loses nothing.

Each line is a JSON object with a serial number, an entry, and a checksum of both. The record is the union of the valid
lines of both files, in the order of their numbers. So a line survives if either file has it, a line that a crash has
cut off is simply absent, and a copy of the folder that is made while somebody writes is a valid, earlier record.

Readers take no lock and write nothing. A writer first mends whichever file differs from the union.
"""

import zlib
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path
from typing import NamedTuple

import msgspec

from hydra_node.collection.entries import FORMAT, Entry
from hydra_node.errors import NewerFormatError
from hydra_node.system import filesystem

NAMES = ("record.jsonl", "record.copy.jsonl")


class _Line(msgspec.Struct):
    number: int
    format: int
    crc32: int
    data: msgspec.Raw


class _Stamp(NamedTuple):
    inode: int
    size: int
    modified_at: int


_ABSENT = _Stamp(0, 0, 0)
_LINES, _ENTRIES = msgspec.json.Decoder(_Line), msgspec.json.Decoder(Entry)


class RecordFiles:
    """The entries in a collection's `folder`. It is not thread-safe, and writers must exclude each other.

    Attributes:
        is_damaged: Whether a file lacked a line or had an invalid one, as of the last `read`.
    """

    def __init__(self, folder: Path) -> None:
        self._paths = [folder / name for name in NAMES]
        self._lines: dict[int, bytes] = {}
        self._stamps = [_ABSENT, _ABSENT]
        self.is_damaged = False

    def read(self) -> tuple[list[Entry], bool]:
        """Return the entries that are new since the last call, and whether they are instead all entries.

        Raises:
            NewerFormatError: A later release has written to the record.
        """
        stamps = list(map(_stamp, self._paths))
        if stamps == self._stamps:
            return [], False
        # Thousands of uploads make a long record, of which usually only the end is new.
        pairs = zip(self._stamps, stamps, strict=True)
        has_grown = not self.is_damaged and all(old.inode == new.inode and old.size < new.size for old, new in pairs)
        # A rewritten file may reuse an inode, but then its last known line has moved.
        known, last = self._stamps[0].size, next(reversed(self._lines.values()), b"")
        has_grown = has_grown and all(_read_range(path, known - len(last), known) == last for path in self._paths)
        start = known if has_grown else 0
        texts = [_read_range(path, start, stamp.size) for path, stamp in zip(self._paths, stamps, strict=True)]
        lines = dict(sorted(line for text in dict.fromkeys(texts) for line in self._valid_lines(text)))
        entries = [_ENTRIES.decode(_LINES.decode(line).data) for line in lines.values()]
        self.is_damaged = set(texts) != {b"".join(lines.values())}
        self._lines = self._lines | lines if has_grown else lines
        self._stamps = stamps
        return entries, not has_grown

    def append(self, entries: Iterable[Entry], *, is_atomic: bool = False) -> None:
        """Add entries to both files, durably. Call `read` before and after this, while holding the writers' lock.

        A crash or a full disk may leave only the first of the entries. With `is_atomic`, it leaves all or none, for
        which both files are written anew.
        """
        first = next(reversed(self._lines), 0) + 1
        text = b"".join(_encode(number, entry) for number, entry in enumerate(entries, first))
        if is_atomic or self.is_damaged:
            self._replace(b"".join(self._lines.values()) + text)
            return
        for path in self._paths:
            filesystem.append_private(path, text)

    def rewrite(self, keeps: Callable[[Entry], bool]) -> None:
        """Replace both files with the valid lines whose entry the function `keeps`. The conditions are `append`'s."""
        self._replace(
            b"".join(each for each in self._lines.values() if keeps(_ENTRIES.decode(_LINES.decode(each).data)))
        )

    def _replace(self, text: bytes) -> None:
        for path in self._paths:
            filesystem.write_private(path, text)
        self._stamps = [_ABSENT, _ABSENT]

    def _valid_lines(self, text: bytes) -> Iterator[tuple[int, bytes]]:
        for line in text.split(b"\n"):
            try:
                parsed = _LINES.decode(line)
            except msgspec.DecodeError, UnicodeDecodeError, RecursionError:
                continue  # `read` notices that the file differs from its valid lines
            if parsed.crc32 == _checksum(parsed.number, parsed.format, bytes(parsed.data)):
                if parsed.format > FORMAT:
                    raise NewerFormatError.of(self._paths[0].parent)
                yield parsed.number, line + b"\n"


def _encode(number: int, entry: Entry) -> bytes:
    data = msgspec.json.encode(entry)
    return msgspec.json.encode(_Line(number, FORMAT, _checksum(number, FORMAT, data), msgspec.Raw(data))) + b"\n"


def _checksum(number: int, version: int, data: bytes) -> int:
    return zlib.crc32(b"%d %d %s" % (number, version, data))


def _stamp(path: Path) -> _Stamp:
    try:
        found = path.stat()
    except FileNotFoundError:
        return _ABSENT
    return _Stamp(found.st_ino, found.st_size, found.st_mtime_ns)


def _read_range(path: Path, start: int, end: int) -> bytes:
    if start == end:
        return b""
    with filesystem.open_shared(path) as file:
        file.seek(start)
        return file.read(end - start)
