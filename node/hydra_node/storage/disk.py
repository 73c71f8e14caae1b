"""File operations that a crash cannot leave half done."""

import os
import secrets
from collections.abc import Callable, Collection, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path
from typing import BinaryIO

from hydra_node.storage.errors import UnreadableFileError

SYNCS_AT_ONCE = 8


def move(path: Path, target: Path) -> None:
    """Rename within one file system."""
    path.replace(target)
    sync_directory(path.parent)


def read(path: Path, max_bytes: int) -> bytes | None:
    """A file's bytes; None when it has more than `max_bytes`."""
    # Unbuffered and of the right size from the start: three times as fast for a chunk as read(max_bytes).
    with path.open("rb", buffering=0) as file:
        size = os.fstat(file.fileno()).st_size
        return file.read(size) if size <= max_bytes else None


def write(path: Path, data: bytes, *, sync: bool) -> None:
    """Make a new file; with `sync`, its bytes are on the disk when this returns."""
    with path.open("xb") as file:
        file.write(data)
        if sync:
            file.flush()
            os.fsync(file.fileno())


@contextmanager
def replacing(path: Path) -> Iterator[BinaryIO]:
    """A file to write that takes the place of `path` if all goes well; otherwise `path` stays what it was."""
    if path.exists() and not path.is_file():
        with path.open("wb") as device:
            yield device
        return
    fresh = _beside(path)
    try:
        with fresh.open("xb") as file:
            yield file
        sync_file(fresh)
        move(fresh, path)
    finally:
        fresh.unlink(missing_ok=True)


@contextmanager
def appearing(path: Path) -> Iterator[Path]:
    """Where to make a file or a folder that becomes `path` if all goes well; otherwise nothing is left of it.

    Raises UnreadableFileError when `path` exists, before and after the work.
    """
    _expect_free(path)
    path.parent.stat()  # a missing folder is told now, not after the work
    fresh = _beside(path)
    try:
        yield fresh
        _expect_free(path)
        move(fresh, path)
    finally:
        if fresh.exists():
            remove(fresh)


def _beside(path: Path) -> Path:
    """A new hidden name in the same folder; short, since names have at most 255 bytes."""
    return path.with_name(f".{path.name[:40]}.{secrets.token_hex(4)}")


def _expect_free(path: Path) -> None:
    if os.path.lexists(path):
        raise UnreadableFileError(f"{path} exists", remedy="choose another place")


def remove(path: Path) -> None:
    """Remove a file, or a folder with all below it; unlike shutil.rmtree however deep it is."""
    found = [path]
    for each in found:
        if each.is_dir() and not each.is_symlink():
            found.extend(each.iterdir())
    for each in reversed(found):
        if each.is_dir() and not each.is_symlink():
            each.rmdir()
        else:
            each.unlink()


def sync_file(path: Path) -> None:
    """Wait until a file's bytes are on the disk."""
    with path.open("rb+") as file:
        os.fsync(file.fileno())


def sync_directory(path: Path) -> None:
    """Wait until a directory's entries (creations, renames, removals) are on the disk."""
    if os.name == "nt":
        return  # Windows has no handle on a directory to sync
    descriptor = os.open(path, os.O_RDONLY)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)


def sync_each(sync: Callable[[Path], None], paths: Collection[Path]) -> None:
    """`sync` every path; side by side, since a disk orders many waiting writes better than one at a time."""
    if len(paths) < 3:
        for path in paths:
            sync(path)
        return
    with ThreadPoolExecutor(SYNCS_AT_ONCE, thread_name_prefix="sync") as threads:
        for _ in threads.map(sync, paths):
            pass  # raises what a sync raised
