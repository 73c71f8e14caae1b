"""Crash-safe file operations."""

import os
import secrets
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import BinaryIO

from hydra_node.ipfs.errors import StorageError
from hydra_node.system.filesystem import sync_directory


def move(path: Path, target: Path) -> None:
    """Rename within one file system."""
    path.replace(target)
    sync_directory(path.parent)


@contextmanager
def atomic_write(path: Path) -> Iterator[BinaryIO]:
    """Yield a temporary file that atomically replaces `path` on success."""
    temporary = _temporary_path(path)
    try:
        with temporary.open("xb") as file:
            yield file
        with temporary.open("rb+") as written:
            os.fsync(written.fileno())
        move(temporary, path)
    finally:
        temporary.unlink(missing_ok=True)


@contextmanager
def atomic_create(path: Path) -> Iterator[Path]:
    """Yield a temporary path for a file or directory, renamed to `path` on success and removed on error.

    Raises StorageError if `path` exists on entry or on exit.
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
        raise StorageError(f"{path} exists", remedy="choose another path")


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
