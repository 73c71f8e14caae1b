"""Atomic, durable writes of small files that only their owner can read."""

import os
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from hydra_node.errors import HydraError
from hydra_node.system.filesystem import link_exclusively, sync_directory


class FolderUnusableError(HydraError):
    """A directory cannot be created."""


def private_directory(path: Path) -> Path:
    """Create `path` with mode 0700; an existing directory keeps its mode. Raises `FolderUnusableError`."""
    try:
        path.mkdir(mode=0o700, parents=True, exist_ok=True)
    except OSError as error:
        raise FolderUnusableError(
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
