"""Find the file that a table's cell names, although the two may differ in case, spacing or Unicode encoding.

Windows and macOS ignore case, macOS decomposes accents, and people type a space after a comma. So a table that works on
its author's computer may name no file exactly on another. An exact match always wins, and no match is ever guessed.
"""

import os
import posixpath
import unicodedata
from collections import defaultdict
from collections.abc import Collection, Iterable
from functools import cached_property
from pathlib import Path, PureWindowsPath

from hydra_node.datasets import unicode
from hydra_node.datasets.columns import abbreviate
from hydra_node.datasets.errors import InvalidDataError
from hydra_node.datasets.readers import Report
from hydra_node.system import file_names

_MAX_PATH = 4096


def composed(name: str) -> str:
    """Return a name without the spaces around it, and with its accents composed."""
    return unicode.normalize("NFC", name.strip(), portable=False)


def folded(name: str) -> str:
    """Reduce a name to a form for comparison, without case, spaces or invisible marks. Accents are kept."""
    if name.isascii():
        return "".join(name.lower().split())
    letters = unicode.normalize("NFKD", name, portable=False).casefold()
    return "".join(each for each in letters if not each.isspace() and unicodedata.category(each) != "Cf")


class NameIndex:
    """Files by their names, with and without the suffix."""

    def __init__(self, paths: Iterable[Path]) -> None:
        self._paths = paths

    def exact(self, name: str) -> list[Path]:
        """Return the files that have this name, in any Unicode encoding."""
        return [each for each in self.similar(name) if composed(name) in (composed(each.name), composed(each.stem))]

    def similar(self, name: str) -> list[Path]:
        """Return the files that have this name, apart from case and spacing."""
        return self._by_name.get(folded(name), []) if len(name) < _MAX_PATH else []

    @cached_property
    def _by_name(self) -> dict[str, list[Path]]:
        found = defaultdict(list)
        for path in self._paths:
            for name in {folded(path.name), folded(path.stem)}:
                found[name].append(path)
        return found


class FileLookup:
    """Finds the files that the tables of one data source name, within the folder `root`."""

    def __init__(self, root: Path, report: Report) -> None:
        self._root = root
        self._report = report
        self._entries: dict[Path, NameIndex] = {}  # of each folder
        self._indexes: dict[Path, NameIndex] = {}  # by the folder of a table
        self._claims: dict[Path, str] = {}  # the cell for which each file was found by its name
        self._spellings: dict[Path, str] = {}  # the first cell that led to each file

    def find(self, cell: str, folder: Path, media: Collection[Path]) -> Path | None:
        """Return the file that a cell names, relative to its table's `folder` or else by the end of its path.

        Args:
            cell: The path or the name, as the table has it.
            folder: The table's folder, relative to the root.
            media: The photos or recordings in a source that is a folder, relative to the root.

        Raises:
            InvalidDataError: The cell fits several files equally well, or several cells fit one file.
        """
        if len(cell) >= _MAX_PATH:
            return None
        written = _to_path(cell)
        index = self._index(folder, media)
        path = (
            self._at(folder / written)
            or self._by_similar_path(cell, folder / written)
            or self._by_name(cell, written, index.exact(written.name) or index.similar(written.name))
        )
        if path is None:
            return None
        # If a copy to a disk that ignores case has merged A.wav and a.wav, one row would get the other's sound.
        spelling = posixpath.normpath(composed(written.as_posix()))
        first = self._spellings.setdefault(path, spelling)
        if first != spelling and folded(first) == folded(spelling):
            raise InvalidDataError(
                f"cannot tell whether {path} is the file {first!r} or {spelling!r}, which differ in case or spaces",
                remedy="spell them alike if they are one file, or else give the files different names",
            )
        return self._root / path

    def _at(self, path: Path) -> Path | None:
        name = os.path.normpath(self._root / path)
        spellings = map(Path, (name, unicodedata.normalize("NFC", name), unicodedata.normalize("NFD", name)))
        inside = (each for each in spellings if each.is_relative_to(self._root))
        # Unlike `Path.is_file`, this does not fail on a text that is too long to be a name.
        return next((each.relative_to(self._root) for each in filter(os.path.isfile, inside)), None)

    def _by_similar_path(self, cell: str, path: Path) -> Path | None:
        """Return the one file at a path whose parts may each be spelled in another way."""
        name = Path(os.path.normpath(self._root / path))
        if not name.is_relative_to(self._root):
            return None
        found = [Path()]
        for part in name.relative_to(self._root).parts:
            entries = (each for folder in found for each in self._list(folder).similar(part))
            similar = [each for each in entries if folded(each.name) == folded(part)]
            found = [each for each in similar if composed(each.name) == composed(part)] or similar
        files = [each for each in found if (self._root / each).is_file()]
        if len(files) > 1:
            raise _ambiguous(cell, files)
        if files and composed(files[0].name) != composed(name.name):
            self._report_similar()
        return files[0] if files else None

    def _by_name(self, cell: str, written: Path, namesakes: Collection[Path]) -> Path | None:
        """Return the one of a cell's `namesakes` that shares the most of its innermost folders.

        A path from another machine need share none. But `bo/1.wav` must never stand for `ann/1.wav`.
        """
        folders = _inner_folders(written)
        # `commonprefix` compares lists of folder names here, so it cannot cut a name in two.
        shared = {each: len(os.path.commonprefix([_inner_folders(each), folders])) for each in namesakes}  # noqa: RUF071
        is_relative = bool(folders) and not PureWindowsPath(cell.strip()).root and "://" not in cell
        most = max([int(is_relative), *shared.values()])
        best = [each for each in namesakes if shared[each] == most]
        if len({each.as_posix() for each in best}) > len({folded(each.as_posix()) for each in best}):
            raise _ambiguous(cell, best)
        if len(best) > 1:
            self._report(_ambiguous(cell, best).what)
        if len(best) != 1:
            return None
        if composed(self._claims.setdefault(best[0], cell)) != composed(cell):
            raise InvalidDataError(
                f"cannot tell whether {best[0]} is the file {self._claims[best[0]]!r} or {cell!r}",
                remedy="write the paths relative to the table",
            )
        if composed(written.name) not in (composed(best[0].name), composed(best[0].stem)):
            self._report_similar()
        return best[0]

    def _report_similar(self) -> None:
        self._report("reading files whose names differ from the table's in case or spaces")

    def _list(self, folder: Path) -> NameIndex:
        if folder not in self._entries:
            entries = (self._root / folder).iterdir() if (self._root / folder).is_dir() else ()
            self._entries[folder] = NameIndex(folder / each.name for each in entries)
        return self._entries[folder]

    def _index(self, folder: Path, media: Collection[Path]) -> NameIndex:
        """Return the files that a table in `folder` may mean by a name alone."""

        def candidates() -> Iterable[Path]:
            # A table that is named by itself may lie in a home directory, so the search beside it goes one level deep.
            files = media or [each.relative_to(self._root) for each in self._root.glob("[!.]*/*.*")]
            # A file that is missing from train/ must not be taken from test/.
            yield from [each for each in files if each.is_relative_to(folder)] or files

        if folder not in self._indexes:
            self._indexes[folder] = NameIndex(candidates())
        return self._indexes[folder]


def _to_path(cell: str) -> Path:
    written = Path(cell.replace("\\", "/").strip())
    return written if written.anchor else Path(*map(file_names.escape, written.parts))


def _inner_folders(path: Path) -> list[str]:
    return list(map(folded, path.parts[-2::-1]))


def _ambiguous(cell: str, paths: Iterable[Path]) -> InvalidDataError:
    return InvalidDataError(
        f"cannot tell which file {cell!r} names: {abbreviate(sorted(each.as_posix() for each in paths))}",
        remedy="write its path exactly, in the same case and with the same spaces",
    )
