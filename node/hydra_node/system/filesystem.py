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
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import BinaryIO

from hydra_node.errors import HydraError

BUSY_SECONDS = 5.0
"""How long a file operation on Windows is retried while another process has the file open."""
_RETRY_SECONDS = 0.01

_log = logging.getLogger(__name__)


def replace(source: Path, target: Path) -> None:
    """Rename a file or folder within one file system, atomically replacing any file at `target`. Raises OSError."""
    _when_free(lambda: source.replace(target))


def remove(path: Path) -> None:
    """Delete a file or a tree of any depth, if it exists. Links are not followed. Raises OSError."""
    # The tree is listed without recursion, because an archive or a sandbox can nest folders beyond Python's limit.
    found = [path]
    for each in found:
        with suppress(FileNotFoundError):
            if _is_folder(each):
                found.extend(each.iterdir())
    for each in reversed(found):
        with suppress(FileNotFoundError):
            _when_free(each.rmdir if _is_folder(each) else each.unlink)


def discard(path: Path) -> bool:
    """Delete a file or a tree that is no longer needed, and return whether it is gone. A failure is only logged."""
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
    """Return the contents of a file that another thread or process may be replacing or deleting. Raises OSError."""
    with open_shared(path) as file:
        return file.read()


@contextmanager
def scratch_folder(prefix: str, parent: Path | str | None = None) -> Iterator[Path]:
    """Yield a new temporary folder that only this user can read, and delete it with its contents on exit.

    A failure to delete it is only logged, so it neither fails finished work nor hides the error of failed work. The
    folder stays if the process is killed, so people's data belongs in a `sandbox.scratch` folder where possible.
    """
    folder = Path(tempfile.mkdtemp(prefix=prefix, dir=parent))
    try:
        yield folder
    finally:
        discard(folder)


def _when_free[T](operation: Callable[[], T]) -> T:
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
    """Create a directory that only this user can open (mode 0700), if it is missing, and return its path.

    An existing directory keeps its mode. Raises HydraError if the directory cannot be created.
    """
    try:
        path.mkdir(mode=0o700, parents=True, exist_ok=True)
    except OSError as error:
        raise HydraError(
            f"cannot create directory {path} ({error.strerror})", remedy="choose a writable location"
        ) from None
    return path


def write_private(path: Path, data: bytes) -> None:
    """Write a file that only this user can read (mode 0600), atomically and durably, replacing any existing file.

    After a crash or a power failure, the file has either its old content or all of `data`.
    """
    with _temporary_file(path, data) as temporary:
        replace(temporary, path)
    sync_directory(path.parent)


def append_private(path: Path, data: bytes) -> None:
    """Add `data` to the end of a file durably. A new file is readable only by this user.

    After a crash or on a full disk, the file may end with a part of `data`.
    """
    is_new = not path.exists()
    with open(path, "ab", opener=lambda name, flags: os.open(name, flags, 0o600)) as file:
        file.write(data)
        file.flush()
        os.fsync(file.fileno())
        _flush_drive(file.fileno())
    if is_new:
        sync_directory(path.parent)


def overwrite(path: Path, parts: Mapping[int, bytes]) -> None:
    """Write some `parts` of an existing file durably, each at its offset. A crash may leave any of them incomplete."""
    with _when_free(lambda: path.open("r+b")) as file:
        for offset, data in parts.items():
            file.seek(offset)
            file.write(data)
        file.flush()
        os.fsync(file.fileno())
        _flush_drive(file.fileno())


def create_private(path: Path, data: bytes) -> None:
    """Create a file that only this user can read, atomically and durably, but never replace an existing file.

    Raises:
        FileExistsError: The file exists. Of several processes that create it at once, exactly one succeeds.
    """
    with _temporary_file(path, data) as temporary:
        link_exclusively(temporary, path)
    sync_directory(path.parent)
    with open_shared(path) as file:  # for its new name: a lost key or salt cannot be made again
        _flush_drive(file.fileno())


@contextmanager
def _temporary_file(path: Path, data: bytes) -> Iterator[Path]:
    # The file is created beside its target, because a rename is atomic only within one file system.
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
    """Flush a directory's entries to disk, so that a new or renamed file survives a power failure.

    It does nothing where the platform (Windows) or the file system (such as SMB) cannot do that.
    """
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
    """Give the file `source` the name `target`, or raise FileExistsError if that name is taken.

    It makes a hard link, which is atomic. On a file system without hard links, it renames the file instead.
    """
    try:
        os.link(source, target)
    except FileExistsError:
        raise
    except OSError:
        if target.exists():
            raise FileExistsError(target) from None
        replace(source, target)


def folder_on_disk() -> str | None:
    """Return the folder for large temporary files, or None if Python's default is suitable.

    Linux often keeps /tmp in memory, so there the result is /var/tmp, unless TMPDIR is set.
    """
    folder = "/var/tmp"  # noqa: S108  # `tempfile` creates files there that nobody else can open
    if sys.platform != "linux" or "TMPDIR" in os.environ or not os.access(folder, os.W_OK):
        return None
    return folder
