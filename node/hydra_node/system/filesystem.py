"""Atomic, durable writes of private files, with fallbacks for what some platforms and file systems lack."""

import errno
import os
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from hydra_node.errors import HydraError


def private_directory(path: Path) -> Path:
    """Create `path` with mode 0700; an existing directory keeps its mode. Raises `HydraError`."""
    try:
        path.mkdir(mode=0o700, parents=True, exist_ok=True)
    except OSError as error:
        raise HydraError(
            f"cannot create directory {path} ({error.strerror})", remedy="choose a writable location"
        ) from None
    return path


def write_private(path: Path, data: bytes) -> None:
    """Atomically replace `path` with `data`, using mode 0600."""
    with _temporary_file(path, data) as temporary:
        temporary.replace(path)
    sync_directory(path.parent)


def create_private(path: Path, data: bytes) -> None:
    """Like `write_private`, but raise `FileExistsError` if the file exists. One concurrent creator succeeds."""
    with _temporary_file(path, data) as temporary:
        link_exclusively(temporary, path)
    sync_directory(path.parent)


@contextmanager
def _temporary_file(path: Path, data: bytes) -> Iterator[Path]:
    handle, name = tempfile.mkstemp(dir=path.parent, prefix=f".{path.name}.", suffix=".new")
    temporary = Path(name)
    try:
        with os.fdopen(handle, "wb") as file:
            file.write(data)
            file.flush()
            os.fsync(file.fileno())
        yield temporary
    finally:
        temporary.unlink(missing_ok=True)


def sync_directory(path: Path) -> None:
    """Flush a directory's entries to disk, unless the platform (Windows) or file system (such as SMB) cannot."""
    if os.name == "nt":
        return
    descriptor = os.open(path, os.O_RDONLY)
    try:
        os.fsync(descriptor)
    except OSError as error:
        if error.errno not in (errno.EINVAL, errno.ENOTSUP):
            raise
    finally:
        os.close(descriptor)


def link_exclusively(source: Path, target: Path) -> None:
    """Make `source` available as `target`, or raise FileExistsError. Atomic if the file system has hard links."""
    try:
        os.link(source, target)
    except FileExistsError:
        raise
    except OSError:
        if target.exists():
            raise FileExistsError(target) from None
        source.replace(target)


def folder_on_disk() -> str | None:
    """Return the `dir` for large temporary files, or None for Python's own choice. Many systems keep /tmp in memory."""
    folder = "/var/tmp"  # noqa: S108  # `tempfile` creates files there that nobody else can open
    if "TMPDIR" in os.environ or not os.access(folder, os.W_OK):
        return None
    return folder
