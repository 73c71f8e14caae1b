"""A dataset for PyTorch that is larger than memory: samples by index, fetched as they are needed.

What a submission holds is fetched once, checked, and written as one array of the file system's; after that a sample is
one read. While samples of one submission are used, the next ones are fetched in the background.
"""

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
from hydra_node.datasets.dataset import Content, Entry, KeysTo, load_entry, load_manifest, no_keys
from hydra_node.storage.disk import replacing
from hydra_node.storage.ipld.cid import Cid

AHEAD = 2
"""Submissions that are fetched before they are asked for."""
_OPEN_FILES = 64

Sample = tuple[torch.Tensor, int]


class StreamedDataset(Dataset[Sample]):
    """Samples (features float32, scaled; label) in the order of `dataset.load`, the same on every machine.

    `cache` is a folder for what was fetched, as plain arrays also where the dataset is sealed; it may be shared by
    processes and kept for the next time. Works in a DataLoader, with workers too.
    """

    def __init__(self, content: Content, cid: Cid, cache: Path, *, keys_to: KeysTo = no_keys) -> None:
        self._content = content
        self._keys_to = keys_to
        self._folder = cache / str(cid)
        self._folder.mkdir(mode=0o700, parents=True, exist_ok=True)
        manifest = load_manifest(content, cid)
        self._schema = manifest.schema
        self._entries = [entry for entry in manifest.entries if entry.accepted]
        self._ends = np.array(list(accumulate(len(entry.accepted) for entry in self._entries)), dtype=np.int64)
        self._fetching = _Fetching()

    def __len__(self) -> int:
        return int(self._ends[-1]) if len(self._ends) else 0

    def __getitem__(self, index: int) -> Sample:
        """One sample; raises IndexError, and what `dataset.load` raises."""
        return self.__getitems__([index])[0]

    def __getitems__(self, indices: Sequence[int]) -> list[Sample]:
        """A batch, whose submissions are fetched side by side."""
        if not all(-len(self) <= index < len(self) for index in indices):
            raise IndexError(f"the dataset has {len(self)} samples")
        places = [index % len(self) for index in indices]
        parts = [int(part) for part in np.searchsorted(self._ends, places, side="right")]
        needed = dict.fromkeys(parts)
        for part in (*needed, *range(max(parts, default=0) + 1, max(parts, default=0) + 1 + AHEAD)):
            if part < len(self._entries) and not self._path(part).exists():
                self._fetching.start(part, self._fetch)
        for part in needed:
            self._fetching.finish(part)
        return [self._sample(part, place) for part, place in zip(parts, places, strict=True)]

    def _sample(self, part: int, place: int) -> Sample:
        start = int(self._ends[part - 1]) if part else 0
        row = _opened(self._path(part))[place - start]
        features = row["features"].astype(np.float32) / np.float32(self._schema.scale)
        return torch.from_numpy(features), int(row["label"])

    def _path(self, part: int) -> Path:
        return self._folder / f"{self._entries[part].submission}.npy"

    def _fetch(self, part: int) -> None:
        entry = self._entries[part]
        rows = self._rows(entry)
        # Another process may fetch the same: each writes its own file, and the last one stays.
        with replacing(self._path(part)) as file:
            np.save(file, rows)

    def _rows(self, entry: Entry) -> NDArray[Any]:
        schema = self._schema
        found = load_entry(self._content, schema, entry, self._keys_to)
        rows = np.empty(len(found), [("features", items.numpy_dtype(schema), schema.shape), ("label", "<i8")])
        raw = np.frombuffer(b"".join(item.features for item in found), items.numpy_dtype(schema))
        rows["features"] = raw.reshape(len(found), *schema.shape)
        rows["label"] = [item.label for item in found]
        return rows


class _Fetching:
    """What is being fetched, in threads of this process; a worker that gets a copy begins with none."""

    def __init__(self) -> None:
        self._process = 0
        self._threads: ThreadPoolExecutor | None = None
        self._running: dict[int, Future[None]] = {}

    def start(self, part: int, fetch: Callable[[int], None]) -> None:
        if self._threads is None or self._process != os.getpid():
            self._process, self._running = os.getpid(), {}
            self._threads = ThreadPoolExecutor(AHEAD + 2, thread_name_prefix="dataset")
        if part not in self._running:
            self._running[part] = self._threads.submit(fetch, part)

    def finish(self, part: int) -> None:
        """Wait for a part; raises what its fetching raised, and forgets it then, so that it is tried again."""
        if self._process == os.getpid() and (running := self._running.pop(part, None)):
            running.result()

    def __getstate__(self) -> dict[str, Any]:
        return {"_process": 0, "_threads": None, "_running": {}}


@lru_cache(_OPEN_FILES)
def _opened(path: Path) -> NDArray[Any]:
    """The rows of a submission, read from the disk as they are used."""
    rows: NDArray[Any] = np.load(path, mmap_mode="r", allow_pickle=False)
    return rows
