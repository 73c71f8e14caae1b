"""File operations that behave alike on every system, and atomic, durable writes of private files.

Windows refuses to delete or rename a file while any process has it open or mapped, and to open one in the middle of
such a change. Other commands, virus scanners and the search indexer all open Hydra's files for a moment. So Hydra
deletes and renames only through this module, which waits for them.
"""

import errno
import logging
import os
import stat
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import BinaryIO, TypeVar

from hydra_node.errors import HydraError

BUSY_SECONDS = 5.0
"""How long to wait for another process to close a file."""
_RETRY_SECONDS = 0.01

T = TypeVar("T")
_log = logging.getLogger(__name__)


def replace(source: Path, target: Path) -> None:
    """Rename a file or folder within one file system, atomically replacing any file at `target`. Raises OSError."""
    _when_free(lambda: source.replace(target))


def remove(path: Path) -> None:
    """Delete a file or a tree of any depth, if it exists. Links are not followed. Raises OSError."""
    found = [path]
    for each in found:
        with suppress(FileNotFoundError):
            if _is_folder(each):
                found.extend(each.iterdir())
    for each in reversed(found):
        with suppress(FileNotFoundError):
            _when_free(each.rmdir if _is_folder(each) else each.unlink)


def discard(path: Path) -> bool:
    """Like `remove`, for what only takes up space: a failure is logged and not raised. Return whether it is gone."""
    try:
        remove(path)
    except OSError as error:
        _log.warning("cannot delete %s: %s", path, error)
        return False
    return True


def open_shared(path: Path) -> BinaryIO:
    """Open a file for reading that another thread or process may be replacing or deleting. Raises OSError."""
    return _when_free(lambda: path.open("rb"))


def read_shared(path: Path) -> bytes:
    """Return the contents of a file; see `open_shared`."""
    with open_shared(path) as file:
        return file.read()


@contextmanager
def scratch_folder(prefix: str, parent: Path | str | None = None) -> Iterator[Path]:
    """Yield a private temporary folder. Its cleanup neither fails finished work nor hides the error of failed work."""
    folder = Path(tempfile.mkdtemp(prefix=prefix, dir=parent))
    try:
        yield folder
    finally:
        discard(folder)


def _when_free(operation: Callable[[], T]) -> T:
    """Run a file operation. Windows reports a file in use as a lack of permission, and offers no way to wait for it."""
    deadline = time.monotonic() + BUSY_SECONDS
    while True:
        try:
            return operation()
        except PermissionError:
            if sys.platform != "win32" or time.monotonic() > deadline:
                raise
        time.sleep(_RETRY_SECONDS)


def _is_folder(path: Path) -> bool:
    status = path.lstat()
    if sys.platform == "win32" and status.st_reparse_tag == stat.IO_REPARSE_TAG_MOUNT_POINT:
        return False  # a junction, which is a link with the mode of a folder
    return stat.S_ISDIR(status.st_mode)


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
        replace(temporary, path)
    sync_directory(path.parent)


def create_private(path: Path, data: bytes) -> None:
    """Like `write_private`, but raise `FileExistsError` if the file exists. One concurrent creator succeeds."""
    with _temporary_file(path, data) as temporary:
        link_exclusively(temporary, path)
    sync_directory(path.parent)
    with open_shared(path) as file:  # for its new name: a lost key or salt cannot be made again
        _flush_drive(file.fileno())


@contextmanager
def _temporary_file(path: Path, data: bytes) -> Iterator[Path]:
    handle, name = tempfile.mkstemp(dir=path.parent, prefix=f".{path.name}.", suffix=".new")
    temporary = Path(name)
    try:
        with os.fdopen(handle, "wb") as file:
            file.write(data)
            file.flush()
            os.fsync(file.fileno())
            _flush_drive(file.fileno())
        yield temporary
    finally:
        discard(temporary)


def _flush_drive(descriptor: int) -> None:
    """Empty the drive's own cache, which `fsync` does everywhere but on macOS."""
    if sys.platform == "darwin":
        import fcntl

        with suppress(OSError):  # network file systems offer only `fsync`
            fcntl.fcntl(descriptor, fcntl.F_FULLFSYNC)


def sync_directory(path: Path) -> None:
    """Flush a directory's entries to disk, unless the platform (Windows) or file system (such as SMB) cannot."""
    if sys.platform == "win32":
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
        replace(source, target)


def folder_on_disk() -> str | None:
    """Return the `dir` for large temporary files, or None for Python's own choice. Linux often keeps /tmp in memory."""
    folder = "/var/tmp"  # noqa: S108  # `tempfile` creates files there that nobody else can open
    if sys.platform != "linux" or "TMPDIR" in os.environ or not os.access(folder, os.W_OK):
        return None
    return folder
