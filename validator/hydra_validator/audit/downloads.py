"""Resumable evidence downloads, which separate a trainer's failure to deliver from this machine's own errors."""

import asyncio
import contextlib
import math
import threading
import time
from collections import defaultdict
from collections.abc import Callable, Iterable, Mapping
from concurrent.futures import ThreadPoolExecutor

from hydra_node.collective.errors import MalformedMessageError
from hydra_node.collective.tensor.packing import VectorFormat
from hydra_node.collective.tensor.vectors import Vector, vector_digest
from hydra_node.storage.blockstore import tags
from hydra_node.storage.errors import ContentNotFoundError, InvalidCidError, MalformedNodeError, TooLargeError
from hydra_node.storage.ipld.cid import Cid
from hydra_node.storage.ipld.unixfs import cid_of
from hydra_node.storage.kubo.client import IpfsClient
from hydra_node.training.journal.journal import FILE_BYTES
from hydra_validator.audit.evidence import File
from hydra_validator.watch import Report

STALL_SECONDS = 30.0
DELAY_BUDGET_SECONDS = 120.0  # by which all transfers of a trainer together may exceed their transfer times
LATENCY_SECONDS = 1.0  # per file, not counted as delay
TRANSFERS = 16  # concurrent, for online and offline trainers each; every transfer holds one file in memory
TRANSFER_BYTES = 256 << 20  # larger models get fewer transfers, but at least two
CACHED_BYTES = 32 * FILE_BYTES  # of documents and small models' files, which are read repeatedly


class Downloads:
    """Fetches a job's files, one at a time for each trainer, and pins them under `tag`/PEER/POST/CID.

    A trainer whose transfer stalls or is slower than `speed` bytes/s counts as offline until one succeeds, and so does
    one whose delays add up to DELAY_BUDGET_SECONDS until fast transfers make up for them. Its files are then fetched
    in the background, so it delays nobody else.
    """

    def __init__(self, ipfs: IpfsClient, tag: str, vectors: VectorFormat, speed: float, report: Report) -> None:
        self.finished: dict[File, bool] = {}  # whether the file was valid
        self.speed = speed
        self._ipfs, self._tag, self._vectors, self._report = ipfs, tag, vectors, report
        self._sizes: dict[str, int] = {}  # of the stored files, by CID
        self._offsets: dict[str, dict[bytes, int]] = {}
        self._cache: dict[str, bytes] = {}
        self._delays: defaultdict[str, float] = defaultdict(float)  # in seconds, by trainer
        self._tasks: dict[File, asyncio.Task[None]] = {}
        self._errors: dict[File, Exception] = {}
        self._offline: set[str] = set()
        self._queues: defaultdict[str, asyncio.Lock] = defaultdict(asyncio.Lock)
        transfers = max(2, min(TRANSFERS, TRANSFER_BYTES // vectors.width))
        self._slots = {offline: asyncio.Semaphore(transfers) for offline in (False, True)}
        self._changed = asyncio.Event()
        # Not the default executor: these threads wait for the embedded storage node, which runs on that one.
        self._threads = ThreadPoolExecutor(4 * transfers, "evidence")

    async def forget(self, obsolete: Callable[[File], bool]) -> None:
        """Stop fetching the files that are `obsolete`, and no longer treat them as stored."""
        tasks = [self._tasks.pop(file) for file in list(self._tasks) if obsolete(file)]
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
        for file in [file for file in list(self.finished) if obsolete(file)]:
            del self.finished[file]
        for cid in self._sizes.keys() - {file.cid for file in list(self.finished)}:
            del self._sizes[cid]
            self._offsets.pop(cid, None)
        self._changed.set()

    def retry_offline(self) -> None:
        """Wait for offline trainers again, until their next failure."""
        self._offline.clear()
        self._delays.clear()

    async def fetch(self, files: Iterable[File]) -> list[File]:
        """Return the files that are stored, after waiting for those of online trainers. Local errors propagate."""
        files = list(files)
        for file in files:
            if file not in self.finished and file not in self._tasks:
                self._tasks[file] = asyncio.create_task(self._attempt(file))
        for file in files:
            while file in self._tasks and file.peer not in self._offline:
                self._changed.clear()
                await self._changed.wait()
        if errors := [self._errors[file] for file in files if file in self._errors and file not in self.finished]:
            raise errors[0]
        return [file for file in files if self.finished.get(file)]

    async def require(self, file: File, allowance: float = math.inf) -> bool:
        """Fetch a file from anyone, without queuing, and return whether it is valid.

        Raises ContentNotFoundError if it takes longer than its size limit, or `allowance` bytes, should.
        """
        if file not in self.finished:
            stop, seconds = threading.Event(), STALL_SECONDS + min(file.limit, allowance) / self.speed
            try:
                await asyncio.get_running_loop().run_in_executor(self._threads, self._download, file, stop, seconds)
            except (InvalidCidError, MalformedNodeError, TooLargeError) as error:
                self.finished[file] = False
                self._report("file_refused", f"evidence of {file.peer}: {error}", {"peer": file.peer, "cid": file.cid})
            finally:
                stop.set()
        return self.finished[file]

    def pin(self, file: File) -> None:
        """Keep a stored file until its tag is discarded. Blocking."""
        self._ipfs.put_node(tags.node(f"{self._tag}/{file.peer}/{file.post}/{file.cid}", Cid.parse(file.cid)))

    def read(self, cid: str) -> bytes:
        """Return a stored file. Blocking."""
        if (data := self._cache.get(cid)) is None:
            data = self._ipfs.cat(Cid.parse(cid), self._sizes[cid])
            if len(data) <= FILE_BYTES:
                self._cache = (self._cache if sum(map(len, self._cache.values())) < CACHED_BYTES else {}) | {cid: data}
        return data

    def offsets(self, cid: str) -> Mapping[bytes, int]:
        """Return the byte offsets of a stored file's vectors, by digest."""
        return self._offsets[cid]

    def vector(self, cid: str, digest: bytes) -> Vector:
        """Return a vector of a stored file, read-only. Blocking."""
        return self._vectors.unpack(memoryview(self.read(cid))[self._offsets[cid][digest] :][: self._vectors.width])

    async def _attempt(self, file: File) -> None:
        async with self._queues[file.peer], self._slots[file.peer in self._offline]:
            started = time.monotonic()
            self._errors.pop(file, None)
            try:
                # A post can claim a large limit for its document, which only the background allows time for.
                patient = file.peer in self._offline or not file.peer
                await self.require(file, math.inf if patient else max(self._vectors.width, FILE_BYTES))
            except ContentNotFoundError as error:
                self._offline.add(file.peer)
                self._report("file_missing", f"evidence of {file.peer}: {error}", {"peer": file.peer, "cid": file.cid})
            except Exception as error:  # noqa: BLE001  `fetch` raises it
                self._errors[file] = error
                self._offline.discard(file.peer)
            else:
                self._account(file, time.monotonic() - started)
        del self._tasks[file]
        self._changed.set()

    def _account(self, file: File, seconds: float) -> None:
        """Charge a transfer's delay to its trainer and decide whether to keep waiting for that trainer."""
        delay = seconds - LATENCY_SECONDS - self._sizes.get(file.cid, 0) / self.speed
        if delay < 0 or file.peer not in self._offline:  # a background transfer delays nobody
            self._delays[file.peer] = max(0.0, self._delays[file.peer] + delay)
        if self._delays[file.peer] > DELAY_BUDGET_SECONDS:
            self._offline.add(file.peer)
        else:
            self._offline.discard(file.peer)

    def _download(self, file: File, stop: threading.Event, seconds: float) -> None:
        cid, deadline = Cid.parse(file.cid), time.monotonic() + seconds
        size, offsets = self._sizes.get(file.cid), self._offsets.get(file.cid)
        if size is None or offsets is None or size > file.limit:
            data = self._ipfs.cat(
                cid, file.limit, timeout=STALL_SECONDS, expired=lambda: stop.is_set() or time.monotonic() > deadline
            )
            if str(cid_of(data)) != file.cid:  # padded blocks could take far more disk space than the limit
                raise MalformedNodeError(f"{cid} does not use the default UnixFS layout")
            size, offsets = len(data), index_vectors(data, self._vectors)
        self.pin(file)
        self.finished[file], self._sizes[file.cid], self._offsets[file.cid] = True, size, offsets


def index_vectors(data: bytes, vectors: VectorFormat) -> dict[bytes, int]:
    """Return the offsets of a file's vectors, by digest; none if it is not a vector file."""
    width, offsets = vectors.width, {}
    for at in range(0, len(data), width) if len(data) % width == 0 and len(data) <= max(width, FILE_BYTES) else ():
        with contextlib.suppress(MalformedMessageError):  # it counts as missing, and its neighbors remain usable
            offsets[vector_digest(vectors.unpack(memoryview(data)[at : at + width]))] = at
    return offsets
