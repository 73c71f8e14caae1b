"""Private temporary folders for large files and people's data, which are deleted even if their process is killed."""

import contextlib
import os
import sys
import tempfile
import weakref
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import NamedTuple, Self

from filelock import BaseFileLock, FileLock

from hydra_node.system import filesystem

_PREFIX = "hydra-scratch-"


class Scratch(NamedTuple):
    """A temporary `folder` on disk, which lasts until `delete` is called or this process ends."""

    folder: Path
    delete: Callable[[], object]

    @classmethod
    def create(cls) -> Self:
        """Create a scratch folder, and delete those that killed processes have left behind. Raises OSError."""
        root = Path(tempfile.mkdtemp(prefix=_PREFIX, dir=_parent()))
        lock = FileLock(root / "lock", thread_local=False)
        lock.acquire()
        delete_abandoned()
        folder = root / "files"
        folder.mkdir()
        return cls(folder, weakref.finalize(lock, _delete, root, lock))


@contextlib.contextmanager
def temporary_folder() -> Iterator[Path]:
    """Yield the folder of a new `Scratch`, and delete it on exit. A failure to delete it is only logged."""
    scratch = Scratch.create()
    try:
        yield scratch.folder
    finally:
        scratch.delete()


def delete_abandoned() -> None:
    """Delete the scratch folders that this user's killed processes have left behind."""
    for root in _parent().glob(f"{_PREFIX}*"):
        with contextlib.suppress(OSError):  # it is in use, or another process has just deleted it
            # Another user could swap a folder for a link meanwhile. One without "files" is about to be locked.
            if _is_own(root) and (root / "files").exists():
                lock = FileLock(root / "lock")
                lock.acquire(blocking=False)
                _delete(root, lock)


def _parent() -> Path:
    return Path(filesystem.folder_on_disk() or tempfile.gettempdir())


def _is_own(root: Path) -> bool:
    return sys.platform == "win32" or root.lstat().st_uid == os.geteuid()  # each user of Windows has their own folder


def _delete(root: Path, lock: BaseFileLock) -> None:
    filesystem.discard(root / "files")
    lock.release()  # Windows deletes no open file
    filesystem.discard(root)
