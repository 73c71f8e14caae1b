"""A private folder for the temporary files and caches of one sandbox.

The caches hold compiled code, which a compromised sandbox could alter. So no other process ever loads them.
"""

import contextlib
import shutil
import tempfile
import weakref
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import Any, NamedTuple, Self

from filelock import BaseFileLock, FileLock

from hydra_node.system import filesystem

_PREFIX = "hydra-sandbox-"


class Scratch(NamedTuple):
    """A temporary `folder` for one sandbox, which lasts until `delete` is called or this process ends."""

    folder: Path
    delete: Callable[[], object]

    @classmethod
    def create(cls) -> Self:
        """Create a scratch folder for a sandbox, and delete those that killed processes have left behind.

        Raises OSError.
        """
        root = Path(tempfile.mkdtemp(prefix=_PREFIX, dir=filesystem.folder_on_disk()))
        lock = FileLock(root / "lock", thread_local=False)
        lock.acquire()
        _delete_abandoned(beside=root)
        folder = root / "files"
        folder.mkdir()
        return cls(folder, weakref.finalize(lock, _delete, root, lock))

    def add_kernels(self, kernels: Iterable[Any]) -> None:
        """Copy the compiled code of Numba functions into the folder, so that the sandbox need not compile them itself.

        The sandbox must have this folder as its NUMBA_CACHE_DIR. Raises OSError.
        """
        for kernel in kernels:
            from numba.core.caching import UserProvidedCacheLocator

            source = Path(kernel.py_func.__code__.co_filename)
            target = self.folder / UserProvidedCacheLocator.get_suitable_cache_subpath(str(source))
            target.mkdir(exist_ok=True)
            for file in Path(kernel.stats.cache_path).glob(f"{source.stem}.*{kernel.__name__}-*.nb[ic]"):
                shutil.copyfile(file, target / file.name)


def _delete(root: Path, lock: BaseFileLock) -> None:
    filesystem.discard(root / "files")
    lock.release()  # Windows deletes no open file
    filesystem.discard(root)


def _delete_abandoned(beside: Path) -> None:
    user = beside.stat().st_uid
    for root in beside.parent.glob(f"{_PREFIX}*"):
        with contextlib.suppress(OSError):  # it is in use, or another process has just deleted it
            # Another user could swap a folder for a link meanwhile. One without "files" is about to be locked.
            if root.lstat().st_uid == user and (root / "files").exists():
                lock = FileLock(root / "lock")
                lock.acquire(blocking=False)
                _delete(root, lock)
