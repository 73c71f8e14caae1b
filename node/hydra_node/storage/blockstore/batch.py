"""Blocks that become visible together, written aside first."""

import secrets
import shutil
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import AbstractContextManager
from pathlib import Path
from types import TracebackType
from typing import Self

from filelock import FileLock, Timeout

from hydra_node.storage.disk import SYNCS_AT_ONCE, sync_file, write
from hydra_node.storage.errors import QuotaExceededError, TooLargeError
from hydra_node.storage.ipld.cid import Cid
from hydra_node.storage.ipld.layout import MAX_BLOCK_BYTES


class Batch:
    """Blocks written together: on leaving the context without an error all are durable and visible, else none.

    Not for several threads at once. `pin` asks for a pin that is set in the same step, so that no `gc` comes between.
    Made by `BlockStore.batch`, which gives its lock, its quota and what makes the blocks visible.
    """

    def __init__(
        self,
        drafts: Path,
        quota: int | None,
        locked: Callable[[], AbstractContextManager[None]],
        commit: Callable[["Batch"], None],
    ) -> None:
        self.sizes: dict[bytes, int] = {}
        """Bytes of the blocks written, by digest."""
        self.pins: list[Cid] = []
        self._directory = drafts / secrets.token_hex(8)
        self._quota, self._locked, self._commit = quota, locked, commit
        # Entered, written and left by different worker threads, one after the other.
        self._owner = FileLock(self._directory / "owner", thread_local=False)
        self._total = 0
        # Each file is on its way to the disk while the next one is hashed: half the time of an import.
        self._syncing = ThreadPoolExecutor(SYNCS_AT_ONCE, thread_name_prefix="sync")
        self._synced: list[Future[None]] = []

    def __enter__(self) -> Self:
        with self._locked():
            self._directory.mkdir()
            self._owner.acquire()
        return self

    def put(self, cid: Cid, data: bytes) -> None:
        """Write a block that becomes visible with the batch. Raises CorruptBlockError, TooLargeError, QuotaExceededError."""
        cid.verify(data)
        self.put_verified(cid, data)

    def put_verified(self, cid: Cid, data: bytes) -> None:
        """`put` for who has computed `cid` from `data`, or verified it already: hashing is most of the work."""
        if len(data) > MAX_BLOCK_BYTES:
            raise TooLargeError(f"a block of {len(data)} bytes", expected=f"at most {MAX_BLOCK_BYTES}")
        if cid.digest in self.sizes:
            return
        self._total += len(data)
        expect_room(0, self._total, self._quota)  # now, or the disk would be full before the batch ends
        path = self.path(cid.digest)
        write(path, data, sync=False)
        self.sizes[cid.digest] = len(data)
        self._synced.append(self._syncing.submit(sync_file, path))

    def pin(self, cid: Cid) -> None:
        """Keep `cid` and all below it; unless all of that is here or in the batch, leaving raises BlockNotFoundError."""
        self.pins.append(cid)

    def path(self, digest: bytes) -> Path:
        """Where a block of this batch lies until it is visible."""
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


def expect_room(used: int, new: int, quota: int | None) -> None:
    """Raise QuotaExceededError if there are more bytes than may be."""
    if quota is not None and used + new > quota:
        raise QuotaExceededError(
            f"{new} bytes on top of {used} pass the store's limit of {quota}",
            remedy="remove something (hydra-node data remove), or raise it (hydra-node data limit)",
        )


def remove_abandoned(drafts: Path) -> None:
    """Remove what dead writers left. Called with the store locked, so no writer is between mkdir and its lock."""
    for path in drafts.iterdir():
        if path.is_file():
            path.unlink()
            continue
        owner = FileLock(path / "owner", timeout=0)
        try:
            owner.acquire()
        except (Timeout, FileNotFoundError, FileExistsError):
            # Its writer lives, or is removing it at this moment.
            continue
        owner.release()
        shutil.rmtree(path, ignore_errors=True)
