"""Resumable evidence downloads, which separate a trainer's failure to deliver from this machine's own errors."""

import asyncio
import time
from collections import defaultdict
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import NamedTuple, Self

from hydra_node.storage.blockstore import tags
from hydra_node.storage.errors import ContentNotFoundError, InvalidCidError, MalformedNodeError, TooLargeError
from hydra_node.storage.ipld.cid import Cid
from hydra_node.storage.ipld.unixfs import cid_of
from hydra_node.storage.kubo.client import IpfsClient
from hydra_validator.audit.spool import Spool
from hydra_validator.watch import Report

STALL_SECONDS = 30.0
DELAY_BUDGET_SECONDS = 120.0  # by which all transfers of a trainer together may exceed their transfer times
LATENCY_SECONDS = 1.0  # per file, not counted as delay
TRANSFERS = 2  # concurrent, for online and offline trainers each; every transfer holds one file in memory


class File(NamedTuple):
    """A file of at most `limit` bytes that `trainer` must provide: vectors, or else a segment document."""

    trainer: str
    cid: str
    limit: int
    vectors: bool = True


class Downloads:
    """An async context manager that fetches and pins files, one at a time for each trainer.

    A trainer whose transfer stalls or exceeds `allowance(bytes)` seconds counts as offline until one succeeds, and so
    does one whose delays add up to DELAY_BUDGET_SECONDS until fast transfers make up for them. Its files are then
    fetched in the background, so it delays nobody else. Vector files are indexed in `spool` and pinned
    under `tag`; segment documents stay pinned as the job's record.
    """

    def __init__(
        self, ipfs: IpfsClient, spool: Spool, tag: str, allowance: Callable[[int], float], report: Report
    ) -> None:
        self.spool = spool
        self.finished: dict[File, bool] = {}  # whether the file was valid
        self.sizes: dict[File, int] = {}  # of the valid files, in bytes
        self._delays: defaultdict[str, float] = defaultdict(float)  # in seconds, by trainer
        self._ipfs, self._tag, self._allowance, self._report = ipfs, tag, allowance, report
        self._tasks: dict[File, asyncio.Task[None]] = {}
        self._errors: dict[File, Exception] = {}
        self._offline: set[str] = set()
        self._queues: defaultdict[str, asyncio.Lock] = defaultdict(asyncio.Lock)
        self._slots = {offline: asyncio.Semaphore(TRANSFERS) for offline in (False, True)}
        self._changed = asyncio.Condition()
        # Not the default executor: these threads wait for the embedded storage node, which runs on that one.
        self._threads = ThreadPoolExecutor(2 * TRANSFERS, "evidence")
        self._closed = False

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        self._closed = True
        for task in self._tasks.values():
            task.cancel()
        await asyncio.gather(*self._tasks.values(), return_exceptions=True)
        self._threads.shutdown(wait=False)

    def retry_offline(self) -> None:
        """Wait for offline trainers again, until their next failure."""
        self._offline.clear()
        self._delays.clear()

    async def fetch(self, file: File, *, wait: bool = True) -> bool | None:
        """Return True if the file is stored, False if it is invalid, and None if it has not been provided yet.

        Local errors propagate, because they say nothing about the trainer.
        """
        if file not in self.finished and file not in self._errors:
            if file not in self._tasks:
                self._tasks[file] = asyncio.create_task(self._attempt(file))
            async with self._changed:
                await self._changed.wait_for(
                    lambda: not wait or file not in self._tasks or file.trainer in self._offline
                )
        if file in self._errors:
            raise self._errors.pop(file)
        if wait and file not in self.finished and file.trainer not in self._offline:
            return await self.fetch(file)  # a concurrent caller received the local error
        return self.finished.get(file)

    def read(self, file: File) -> bytes:
        """Return a stored file. Blocking."""
        return self._ipfs.cat(Cid.parse(file.cid), file.limit)

    async def _attempt(self, file: File) -> None:
        fields = {"trainer": file.trainer, "cid": file.cid}
        async with self._queues[file.trainer], self._slots[file.trainer in self._offline]:
            started = time.monotonic()
            try:
                fault = await asyncio.get_running_loop().run_in_executor(self._threads, self._download, file)
            except Exception as error:  # noqa: BLE001  `fetch` raises it
                self._errors[file] = error
                self._offline.discard(file.trainer)
            else:
                missing = isinstance(fault, ContentNotFoundError)
                self._account(file, time.monotonic() - started, missing=missing)
                if missing:
                    self._report("file_missing", f"evidence of {file.trainer}: {fault}", fields)
                else:
                    self.finished[file] = fault is None
                    if fault:
                        self._report("file_refused", f"evidence of {file.trainer}: {fault}", fields)
        del self._tasks[file]
        async with self._changed:
            self._changed.notify_all()

    def _account(self, file: File, seconds: float, *, missing: bool) -> None:
        """Charge a transfer's delay to its trainer and decide whether to keep waiting for that trainer."""
        delay = seconds - LATENCY_SECONDS - self._allowance(self.sizes.get(file, 0))
        if delay < 0 or file.trainer not in self._offline:  # a background transfer delays nobody
            self._delays[file.trainer] = max(0.0, self._delays[file.trainer] + delay)
        if missing or self._delays[file.trainer] > DELAY_BUDGET_SECONDS:
            self._offline.add(file.trainer)
        else:
            self._offline.discard(file.trainer)

    def _download(self, file: File) -> Exception | None:
        """Store a file, or return the error that its provider caused."""
        deadline = time.monotonic() + STALL_SECONDS + self._allowance(file.limit)
        try:
            cid = Cid.parse(file.cid)
            data = self._ipfs.cat(
                cid, file.limit, timeout=STALL_SECONDS, expired=lambda: self._closed or time.monotonic() > deadline
            )
        except (ContentNotFoundError, InvalidCidError, MalformedNodeError, TooLargeError) as error:
            return error
        if cid_of(data) != cid:  # padded blocks could take far more disk space than the limit
            return MalformedNodeError(f"{cid} does not use the default UnixFS layout")
        if file.vectors:
            self._ipfs.put_node(tags.node(self._tag, cid))
            self.spool.add(data, partial(self.read, file))
        else:
            self._ipfs.pin(cid)
        self.sizes[file] = len(data)
        return None
