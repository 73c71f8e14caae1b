"""Lazy loading of datasets that do not fit in memory."""

import os
from collections.abc import Callable, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from functools import lru_cache
from itertools import accumulate
from pathlib import Path
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray
from torch.utils.data import Dataset

from hydra_node.datasets import items
from hydra_node.datasets.dataset import ContentSource, Entry, KeyLookup, load_entry, load_manifest, no_keys
from hydra_node.storage.disk import atomic_write
from hydra_node.storage.ipld.cid import Cid

PREFETCH_COUNT = 2
"""Number of submissions to prefetch."""
_MAX_OPEN_FILES = 64

Sample = tuple[torch.Tensor, int]


class StreamedDataset(Dataset[Sample]):
    """A map-style PyTorch dataset that fetches submissions on demand and prefetches the following ones.

    Each submission is verified once and cached as a memory-mapped array. Samples are in the order of `dataset.load`
    on every machine, and fetching raises the same errors. Multi-worker `DataLoader`s are supported.

    Args:
        content: An `IpfsClient` or `Gateway`.
        cid: CID of the manifest.
        cache: Cache directory, which can be shared across processes and runs. Sealed data is cached unencrypted.
        get_keys: Key lookup for sealed payloads.
    """

    def __init__(self, content: ContentSource, cid: Cid, cache: Path, *, get_keys: KeyLookup = no_keys) -> None:
        self._content = content
        self._get_keys = get_keys
        self._folder = cache / str(cid)
        self._folder.mkdir(mode=0o700, parents=True, exist_ok=True)
        manifest = load_manifest(content, cid)
        self._schema = manifest.schema
        self._entries = [entry for entry in manifest.entries if entry.accepted]
        self._ends = np.array(list(accumulate(len(entry.accepted) for entry in self._entries)), dtype=np.int64)
        self._prefetcher = _Prefetcher()

    def __len__(self) -> int:
        return int(self._ends[-1]) if len(self._ends) else 0

    def __getitem__(self, index: int) -> Sample:
        """Return the scaled float32 features, of shape `schema.shape`, and the label of a sample."""
        return self.__getitems__([index])[0]

    def __getitems__(self, indices: Sequence[int]) -> list[Sample]:
        """Return a batch of samples, fetching their submissions concurrently."""
        if not all(-len(self) <= index < len(self) for index in indices):
            raise IndexError(f"index out of range for a dataset of {len(self)} samples")
        positions = [index % len(self) for index in indices]
        shards = [int(shard) for shard in np.searchsorted(self._ends, positions, side="right")]
        needed = dict.fromkeys(shards)
        for shard in (*needed, *range(max(shards, default=0) + 1, max(shards, default=0) + 1 + PREFETCH_COUNT)):
            if shard < len(self._entries) and not self._path(shard).exists():
                self._prefetcher.start(shard, self._fetch)
        for shard in needed:
            self._prefetcher.finish(shard)
        return [self._sample(shard, position) for shard, position in zip(shards, positions, strict=True)]

    def _sample(self, shard: int, position: int) -> Sample:
        start = int(self._ends[shard - 1]) if shard else 0
        row = _mmap(self._path(shard))[position - start]
        features = row["features"].astype(np.float32) / np.float32(self._schema.scale)
        return torch.from_numpy(features), int(row["label"])

    def _path(self, shard: int) -> Path:
        return self._folder / f"{self._entries[shard].submission}.npy"

    def _fetch(self, shard: int) -> None:
        entry = self._entries[shard]
        rows = self._rows(entry)
        # Processes may race here. Each writes its own temporary file and the last rename wins.
        with atomic_write(self._path(shard)) as file:
            np.save(file, rows)

    def _rows(self, entry: Entry) -> NDArray[Any]:
        schema = self._schema
        found = load_entry(self._content, schema, entry, self._get_keys)
        rows = np.empty(len(found), [("features", items.numpy_dtype(schema), schema.shape), ("label", "<i8")])
        raw = np.frombuffer(b"".join(item.features for item in found), items.numpy_dtype(schema))
        rows["features"] = raw.reshape(len(found), *schema.shape)
        rows["label"] = [item.label for item in found]
        return rows


class _Prefetcher:
    """In-flight fetches of this process. A forked or unpickled copy starts empty."""

    def __init__(self) -> None:
        self._process = 0
        self._threads: ThreadPoolExecutor | None = None
        self._running: dict[int, Future[None]] = {}

    def start(self, shard: int, fetch: Callable[[int], None]) -> None:
        if self._threads is None or self._process != os.getpid():
            self._process, self._running = os.getpid(), {}
            self._threads = ThreadPoolExecutor(PREFETCH_COUNT + 2, thread_name_prefix="dataset")
        if shard not in self._running:
            self._running[shard] = self._threads.submit(fetch, shard)

    def finish(self, shard: int) -> None:
        """Wait for a fetch and propagate its error. A failed fetch is dropped so that it can be retried."""
        if self._process == os.getpid() and (running := self._running.pop(shard, None)):
            running.result()

    def __getstate__(self) -> dict[str, Any]:
        return {"_process": 0, "_threads": None, "_running": {}}


@lru_cache(_MAX_OPEN_FILES)
def _mmap(path: Path) -> NDArray[Any]:
    rows: NDArray[Any] = np.load(path, mmap_mode="r", allow_pickle=False)
    return rows
