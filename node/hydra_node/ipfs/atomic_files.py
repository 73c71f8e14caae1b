"""Writes files and directories so that a crash leaves either the old state or the complete new one."""

import os
import secrets
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import BinaryIO

from hydra_node.ipfs.errors import StorageError
from hydra_node.system import filesystem


def move(path: Path, target: Path) -> None:
    """Rename a file or directory within one file system, replacing `target`, and flush the source's directory."""
    filesystem.replace(path, target)
    filesystem.sync_directory(path.parent)


@contextmanager
def atomic_write(path: Path) -> Iterator[BinaryIO]:
    """Yield a temporary binary file, which is flushed and replaces `path` if the block ends without an error."""
    temporary = _temporary_path(path)
    try:
        with temporary.open("xb") as file:
            yield file
            file.flush()
            # Without this, a power cut could leave the new name with no content.
            os.fsync(file.fileno())
        move(temporary, path)
    finally:
        filesystem.discard(temporary)


@contextmanager
def atomic_create(path: Path) -> Iterator[Path]:
    """Yield a temporary path for a file or directory, renamed to `path` on success and removed on error.

    Raises StorageError if `path` exists on entry or on exit.
    """
    require_absent(path)
    path.parent.stat()  # fail early if the parent directory is missing
    temporary = _temporary_path(path)
    try:
        yield temporary
        require_absent(path)
        move(temporary, path)
    finally:
        filesystem.discard(temporary)


def _temporary_path(path: Path) -> Path:
    """Return a unique hidden sibling path, truncated to stay within the 255-byte name limit."""
    return path.with_name(f".{path.name[:40]}.{secrets.token_hex(4)}")


def require_absent(path: Path) -> None:
    """Raise StorageError if anything, even a broken link, is at `path`."""
    if os.path.lexists(path):
        raise StorageError(f"{path} exists", remedy="choose another path")
