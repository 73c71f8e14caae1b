"""Size-bounded extraction of untrusted archives and compressed files."""

import bz2
import gzip
import lzma
import stat
import tarfile
import tempfile
import zipfile
from collections.abc import Callable, Generator, Iterator
from contextlib import closing, contextmanager, suppress
from pathlib import Path, PureWindowsPath
from typing import IO, Any

import pyarrow as pa

from hydra_node.datasets.errors import InvalidDataError
from hydra_node.system import file_names

ARCHIVES = (".zip", ".tar", ".tgz")
CODECS: dict[str, Callable[[Path], Any]] = {
    ".gz": gzip.open,
    ".tgz": gzip.open,
    ".bz2": bz2.open,
    ".xz": lzma.open,
    ".zst": pa.input_stream,
}
MAX_RATIO = 200
FREE_BYTES = 64 * 1024 * 1024
"""The bytes to which any compressed input may expand, in addition to `MAX_RATIO` times its own size.

An input that expands further is refused as a decompression bomb.
"""
_FILE_BYTES = 4096
_ZIP_UTF8 = 0x800


@contextmanager
def explain_read_errors(name: str) -> Iterator[None]:
    """Turn any error of I/O or of a parser in the block into an InvalidDataError that says "`name` cannot be read"."""
    try:
        yield
    except InvalidDataError:
        raise
    except Exception as error:  # parsers raise many exception types on corrupt input
        raise InvalidDataError(f"{name} cannot be read ({' '.join(str(error).split())})") from error


def format_of(path: Path) -> str:
    """Return a file's lowercase suffix, disregarding compression: ".csv" for both "a.csv" and "a.CSV.gz"."""
    suffix = path.suffix.lower()
    return Path(path.stem).suffix.lower() if suffix in CODECS and suffix not in ARCHIVES else suffix


class Extractor:
    """Unpacks untrusted archives and compressed files into a `scratch` folder, and stops decompression bombs.

    All files of a source share one size limit, so that nested archives do not multiply it. The methods raise
    ValueError, OSError and the errors of the decompressors, so call them within `explain_read_errors`.
    """

    def __init__(self, scratch: Path) -> None:
        self.scratch = scratch
        self._left = FREE_BYTES
        self._placed: set[str] = set()  # as text, because paths compare without regard to case on Windows

    def decompress(self, path: Path) -> Path:
        """Return a decompressed copy of a file, or `path` if it is not compressed."""
        if not path.is_relative_to(self.scratch):
            self._left += MAX_RATIO * path.stat().st_size
        codec = CODECS.get(path.suffix.lower())
        if codec is None:
            return path
        return self._copy(codec(path), Path(tempfile.mkdtemp(dir=self.scratch)), path.stem)

    def extract(self, path: Path) -> Path:
        """Extract a zip or tar archive and return its directory."""
        folder = Path(tempfile.mkdtemp(dir=self.scratch))
        members = _tar_members if format_of(path) in (".tar", ".tgz") else _zip_members
        with closing(members(self.decompress(path))) as opened:
            for name, file in opened:
                if file is None:
                    raise ValueError(f"{name!r} is a link or device, which could escape the archive")
                self._copy(file, folder, name)
        return folder

    def charge(self, size: int) -> None:
        """Count `size` decompressed bytes against the limit. Raises ValueError once the limit is exceeded."""
        self._left -= size
        if self._left < 0:
            raise ValueError(f"possible decompression bomb: it expands over {MAX_RATIO} times; pass it uncompressed")

    def _copy(self, source: IO[bytes], folder: Path, name: str) -> Path:
        with source:
            member = PureWindowsPath(name)  # accepts both separators
            if member.anchor or ".." in member.parts:
                raise ValueError(f"the path {name!r} escapes the archive")
            self.charge(_FILE_BYTES * len(member.parts))
            target = self._place(folder, member.parts)
            target.parent.mkdir(parents=True, exist_ok=True)
            with target.open("xb") as file:
                while chunk := source.read(1 << 20):
                    self.charge(len(chunk))
                    file.write(chunk)
        return target

    def _place(self, folder: Path, parts: tuple[str, ...]) -> Path:
        """Return where a member goes. Raises ValueError if the disk would merge it with another, as `Cat` and `cat`."""
        path = folder
        for part in parts:
            path /= file_names.escape(part)
            if str(path) not in self._placed and path.exists():
                raise ValueError(f"this disk cannot tell {part!r} from a name that differs only in case; rename one")
            self._placed.add(str(path))
        return path


def _tar_members(path: Path) -> Generator[tuple[str, IO[bytes] | None]]:
    with tarfile.open(path, "r:") as archive:
        for member in archive:
            if not member.isdir():
                yield member.name, archive.extractfile(member) if member.isfile() else None


def _zip_members(path: Path) -> Generator[tuple[str, IO[bytes] | None]]:
    with zipfile.ZipFile(path) as archive:
        for member in archive.infolist():
            name = member.filename
            if not member.flag_bits & _ZIP_UTF8:
                with suppress(UnicodeError):  # macOS writes UTF-8 without setting the flag
                    name = name.encode("cp437").decode()
            if member.compress_type not in (zipfile.ZIP_STORED, zipfile.ZIP_DEFLATED):
                # zipfile does not bound the output of one read for the other methods.
                raise ValueError("unsupported compression method; extract the archive first")
            if not name.endswith(("/", "\\")):
                yield name, None if stat.S_ISLNK(member.external_attr >> 16) else archive.open(member)
