"""Crash-safe file operations."""

import os
import secrets
from collections.abc import Callable, Collection, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path
from typing import BinaryIO

from hydra_node.ipfs.errors import UnreadableFileError
from hydra_node.system.filesystem import sync_directory

FSYNC_WORKERS = 8


def move(path: Path, target: Path) -> None:
    """Rename within one file system."""
    path.replace(target)
    sync_directory(path.parent)


def read(path: Path, max_bytes: int) -> bytes | None:
    """Return the contents of a file, or None if it exceeds `max_bytes`."""
    # For one chunk, an unbuffered read of the exact size is three times faster than read(max_bytes).
    with path.open("rb", buffering=0) as file:
        size = os.fstat(file.fileno()).st_size
        return file.read(size) if size <= max_bytes else None


def write(path: Path, data: bytes) -> None:
    """Create a file that must not already exist. It is not durable until `sync_file`."""
    with path.open("xb") as file:
        file.write(data)


@contextmanager
def atomic_write(path: Path) -> Iterator[BinaryIO]:
    """Yield a temporary file that atomically replaces `path` on success."""
    temporary = _temporary_path(path)
    try:
        with temporary.open("xb") as file:
            yield file
        sync_file(temporary)
        move(temporary, path)
    finally:
        temporary.unlink(missing_ok=True)


@contextmanager
def atomic_create(path: Path) -> Iterator[Path]:
    """Yield a temporary path for a file or directory, renamed to `path` on success and removed on error.

    Raises UnreadableFileError if `path` exists on entry or on exit.
    """
    _require_absent(path)
    path.parent.stat()  # fail early if the parent directory is missing
    temporary = _temporary_path(path)
    try:
        yield temporary
        _require_absent(path)
        move(temporary, path)
    finally:
        if temporary.exists():
            remove(temporary)


def _temporary_path(path: Path) -> Path:
    """Return a unique hidden sibling path, truncated to stay within the 255-byte name limit."""
    return path.with_name(f".{path.name[:40]}.{secrets.token_hex(4)}")


def _require_absent(path: Path) -> None:
    if os.path.lexists(path):
        raise UnreadableFileError(f"{path} exists", remedy="choose another path")


def remove(path: Path) -> None:
    """Remove a file or directory tree without the recursion limit of `shutil.rmtree`."""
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
    with path.open("rb+") as file:
        os.fsync(file.fileno())


def sync_each(sync: Callable[[Path], None], paths: Collection[Path]) -> None:
    """Call `sync` on all paths concurrently, which lets the disk schedule the writes better."""
    if len(paths) < 3:
        for path in paths:
            sync(path)
        return
    with ThreadPoolExecutor(FSYNC_WORKERS, thread_name_prefix="sync") as threads:
        for _ in threads.map(sync, paths):
            pass  # propagate exceptions
