"""The two files in which a collection keeps its entries, so that damage to one of them loses nothing.

Each line is a JSON object with a serial number, an entry, and a checksum of both. The record is the union of the valid
lines of both files, in the order of their numbers. So a line survives if either file has it, a line that a crash has
cut off is simply absent, and a copy of the folder that is made while somebody writes is a valid, earlier record.

Readers take no lock and write nothing. A writer first mends whichever file differs from the union.

No change costs more in a long record. A reader decodes only the lines that are new. A withdrawal overwrites its lines
with *blanks* of the same length, which win over the originals in the union, and then appends a line that names them
for the readers. Lines that must appear together follow one that counts them, and are absent until the last is there.
"""

import zlib
from collections.abc import Callable, Iterable, Iterator, Sequence
from pathlib import Path
from typing import NamedTuple

import msgspec

from hydra_node.collection.entries import FORMAT, Decided, Drafted, Entry, Erased, Items, Written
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


class _Group(msgspec.Struct, tag_field="entry", tag="group"):
    """The next so many `lines` count only together."""

    lines: int


class _Blank(msgspec.Struct, tag_field="entry", tag="blank"):
    """What is left of an erased line. No entry is shorter."""


class _Blanked(msgspec.Struct, tag_field="entry", tag="blanked"):
    """The `lines` with these numbers have been overwritten with blanks."""

    lines: list[int]


_Stored = Entry | _Group | _Blank | _Blanked
_ABSENT = _Stamp(0, 0, 0)
_LINES, _ENTRIES = msgspec.json.Decoder(_Line), msgspec.json.Decoder(_Stored)


class RecordFiles:
    """The entries in a collection's `folder`. It is not thread-safe, and writers must exclude each other.

    A writer calls `read` before and after each change, while it holds the writers' lock.

    Attributes:
        is_damaged: Whether a file lacked a line or had an invalid one, as of the last `read`.
    """

    def __init__(self, folder: Path) -> None:
        self._paths = [folder / name for name in NAMES]
        self._stamps = [_ABSENT, _ABSENT]
        self._agreed = 0  # the bytes in which both files were equal
        self._last_agreed = 0  # the number of the last line in those
        self.is_damaged = False
        self._forget()

    def read(self) -> tuple[list[Entry | Erased], bool]:
        """Return the entries that are new since the last call, and whether they are instead all entries.

        Raises:
            NewerFormatError: A later release has written to the record.
        """
        stamps = list(map(_stamp, self._paths))
        if stamps == self._stamps:
            return [], False
        has_grown = self._has_only_grown(stamps)
        start = self._agreed if has_grown else 0
        texts = [_read_range(path, start, stamp.size) for path, stamp in zip(self._paths, stamps, strict=True)]
        lines = self._union(texts)
        if not has_grown:
            self._forget()
        entries: list[Entry | Erased] = []
        for number, (line, entry) in lines.items():
            if number in self._lines:  # only one file had it at the last call
                continue
            self._keep(number, line, entry)
            if isinstance(entry, _Blanked) and has_grown:
                entries.append(self._note_blanks(entry.lines))
            elif not isinstance(entry, _Group | _Blank | _Blanked):
                entries.append(entry)
        self.is_damaged = set(texts) != {b"".join(line for line, _ in lines.values())}
        if lines and not self.is_damaged:
            self._agreed, self._last_agreed = stamps[0].size, next(reversed(lines))
        self._stamps = stamps
        return entries, not has_grown

    def append(self, entries: Sequence[Entry], *, is_atomic: bool = False) -> None:
        """Add entries to both files, durably.

        A crash or a full disk may leave only the first of the entries. With `is_atomic`, it leaves all or none.
        """
        self._append([_Group(len(entries)), *entries] if is_atomic and len(entries) > 1 else entries)

    def erase(self, uploads: Iterable[int], clips: Iterable[str]) -> None:
        """Overwrite the items and decisions of some uploads, and the texts of some clips. The record must be whole."""
        assert not self.is_damaged
        about_uploads = [number for each in uploads for number in self._erasable.get(each, ())]
        others = [number for each in clips for number in self._erasable.get(each, ())]
        others += [each for each in about_uploads if each not in self._with_items]
        # The items go last, since after a crash only they tell what else has to go.
        for numbers in filter(None, (others, self._with_items.intersection(about_uploads))):
            for path in self._paths:
                filesystem.overwrite(path, {self._offsets[each]: self._blank(each) for each in numbers})
        self._append([_Blanked(sorted({*others, *about_uploads}))])

    def rewrite(self, keeps: Callable[[Entry], bool]) -> None:
        """Replace both files with the valid lines whose entry the function `keeps`."""
        lines = ((line, _ENTRIES.decode(_LINES.decode(line).data)) for _, line in sorted(self._lines.items()))
        self._replace(line for line, each in lines if not isinstance(each, _Group | _Blank | _Blanked) and keeps(each))

    def _forget(self) -> None:
        self._lines: dict[int, bytes] = {}
        self._offsets: dict[int, int] = {}
        self._erasable: dict[int | str, list[int]] = {}  # the lines about each upload or clip that a withdrawal erases
        self._subjects: dict[int, int | str] = {}  # the reverse
        self._with_items: set[int] = set()
        self._size = 0
        self._agreed = self._last_agreed = 0

    def _has_only_grown(self, stamps: Sequence[_Stamp]) -> bool:
        pairs = zip(self._stamps, stamps, strict=True)
        if not (
            self._agreed and all(old == new or (old.inode == new.inode and old.size < new.size) for old, new in pairs)
        ):
            return False
        # A rewritten file may reuse an inode, but then its last known line has moved.
        offset, beginning = self._offsets[self._last_agreed], b'{"number":%d,' % self._last_agreed
        return all(_read_range(path, offset, offset + len(beginning)) == beginning for path in self._paths)

    def _keep(self, number: int, line: bytes, entry: _Stored) -> None:
        self._lines[number], self._offsets[number] = line, self._size
        self._size += len(line)
        if isinstance(entry, Items | Decided | Drafted | Written):
            subject = self._subjects[number] = entry.upload if isinstance(entry, Items | Decided) else entry.clip
            self._erasable.setdefault(subject, []).append(number)
        if isinstance(entry, Items):
            self._with_items.add(number)

    def _note_blanks(self, numbers: Sequence[int]) -> Erased:
        subjects = {self._subjects.pop(each) for each in numbers if each in self._subjects}
        for subject in subjects:
            self._lines |= {each: self._blank(each) for each in self._erasable.pop(subject)}
        clips = frozenset(each for each in subjects if isinstance(each, str))
        return Erased(frozenset(each for each in subjects if isinstance(each, int)), clips)

    def _blank(self, number: int) -> bytes:
        return _encode(number, _Blank())[:-1].ljust(len(self._lines[number]) - 1) + b"\n"

    def _append(self, entries: Iterable[_Stored]) -> None:
        first = (max(self._lines, default=0) if self.is_damaged else self._last_agreed) + 1
        text = b"".join(_encode(number, entry) for number, entry in enumerate(entries, first))
        if self.is_damaged:
            self._replace([*(line for _, line in sorted(self._lines.items())), text])
            return
        for path in self._paths:
            filesystem.append_private(path, text)

    def _replace(self, lines: Iterable[bytes]) -> None:
        text = b"".join(lines)
        self._stamps = [_ABSENT, _ABSENT]
        for path in self._paths:
            filesystem.write_private(path, text)

    def _union(self, texts: Iterable[bytes]) -> dict[int, tuple[bytes, _Stored]]:
        """Return the valid lines of the files' `texts` with their entries, in the order of their numbers."""
        found: dict[int, tuple[bytes, _Stored]] = {}
        for number, line, entry in (each for text in dict.fromkeys(texts) for each in self._valid_lines(text)):
            if number not in found or isinstance(entry, _Blank):
                found[number] = line, entry
        end = max(found, default=0) + 1
        cut = (at for at, (_, entry) in found.items() if isinstance(entry, _Group) and at + entry.lines >= end)
        end = min(cut, default=end)
        return {number: found[number] for number in sorted(found) if number < end}

    def _valid_lines(self, text: bytes) -> Iterator[tuple[int, bytes, _Stored]]:
        for line in text.split(b"\n"):
            try:
                parsed = _LINES.decode(line)
            except msgspec.DecodeError, UnicodeDecodeError, RecursionError:
                continue  # `read` notices that the file differs from its valid lines
            if parsed.crc32 == _checksum(parsed.number, parsed.format, bytes(parsed.data)):
                if parsed.format > FORMAT:
                    raise NewerFormatError.of(self._paths[0].parent)
                yield parsed.number, line + b"\n", _ENTRIES.decode(parsed.data)


def read_entries(folder: Path) -> list[Entry]:
    """Return all entries in a collection's `folder`. Raises NewerFormatError."""
    return [each for each in RecordFiles(folder).read()[0] if not isinstance(each, Erased)]


def _encode(number: int, entry: _Stored) -> bytes:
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
