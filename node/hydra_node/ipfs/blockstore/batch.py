"""Staged writes of multiple blocks."""

import secrets
import shutil
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import AbstractContextManager
from pathlib import Path
from types import TracebackType
from typing import Self

from filelock import FileLock, Timeout

from hydra_node.ipfs.disk import FSYNC_WORKERS, sync_file, write
from hydra_node.ipfs.errors import QuotaExceededError, TooLargeError
from hydra_node.ipfs.ipld.cid import MAX_BLOCK_BYTES, Cid


class Batch:
    """A context manager that commits its blocks durably on success and discards them on error.

    Created by `BlockStore.batch`. Not thread-safe. Pins are set during the commit, so `gc` cannot intervene.
    """

    def __init__(
        self,
        staging_dir: Path,
        quota: int | None,
        locked: Callable[[], AbstractContextManager[None]],
        commit: Callable[["Batch"], None],
    ) -> None:
        self.sizes: dict[bytes, int] = {}
        """Sizes of the staged blocks in bytes, by digest."""
        self.pins: list[Cid] = []
        self._directory = staging_dir / secrets.token_hex(8)
        self._quota, self._locked, self._commit = quota, locked, commit
        # Different worker threads may enter, write and exit the batch in turn.
        self._owner = FileLock(self._directory / "owner", thread_local=False)
        self._total = 0
        # Overlapping fsync with hashing of the next block halves the import time.
        self._syncing = ThreadPoolExecutor(FSYNC_WORKERS, thread_name_prefix="sync")
        self._synced: list[Future[None]] = []

    def __enter__(self) -> Self:
        with self._locked():
            self._directory.mkdir()
            self._owner.acquire()
        return self

    def put(self, cid: Cid, data: bytes) -> None:
        """Verify and stage a block. Raises CorruptBlockError, TooLargeError or QuotaExceededError."""
        cid.verify(data)
        self.put_verified(cid, data)

    def put_verified(self, cid: Cid, data: bytes) -> None:
        """Stage a block that the caller has already hashed, skipping the most expensive part of `put`."""
        if len(data) > MAX_BLOCK_BYTES:
            raise TooLargeError(f"block of {len(data)} bytes is too large", expected=f"at most {MAX_BLOCK_BYTES}")
        if cid.digest in self.sizes:
            return
        self._total += len(data)
        check_quota(0, self._total, self._quota)  # fail early, before staged blocks fill the disk
        path = self.path(cid.digest)
        write(path, data)
        self.sizes[cid.digest] = len(data)
        self._synced.append(self._syncing.submit(sync_file, path))

    def pin(self, cid: Cid) -> None:
        """Pin `cid` recursively on commit. The commit raises BlockNotFoundError if the DAG is incomplete."""
        self.pins.append(cid)

    def path(self, digest: bytes) -> Path:
        return self._directory / digest.hex()

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        try:
            if kind is None:
                for synced in self._synced:
                    synced.result()
                self._commit(self)
        finally:
            self._syncing.shutdown(cancel_futures=True)
            self._owner.release()
            shutil.rmtree(self._directory, ignore_errors=True)


def check_quota(used: int, new: int, quota: int | None) -> None:
    if quota is not None and used + new > quota:
        raise QuotaExceededError(
            f"writing {new} bytes would exceed the store's quota of {quota} ({used} in use)",
            remedy="free space (hydra-node data remove) or raise the quota (hydra-node data limit)",
        )


def remove_abandoned(staging_dir: Path) -> None:
    """Remove the files of crashed writers. Hold the store lock, so that no writer is between mkdir and locking."""
    for path in staging_dir.iterdir():
        if path.is_file():
            path.unlink()
            continue
        owner = FileLock(path / "owner", timeout=0)
        try:
            owner.acquire()
        except (Timeout, FileNotFoundError, FileExistsError):
            # The writer is alive or is removing the directory itself.
            continue
        owner.release()
        shutil.rmtree(path, ignore_errors=True)
