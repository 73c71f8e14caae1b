"""A PyTorch view of a dataset."""

import copy
import os
from collections.abc import Sequence
from typing import Any

import torch
from torch.utils.data import Dataset

from hydra_node.datasets.dataset import ContentSource, KeyLookup, no_keys
from hydra_node.datasets.features import to_features
from hydra_node.datasets.sharded import open_dataset
from hydra_node.storage.ipld.cid import Cid

Sample = tuple[torch.Tensor, int]


class StreamedDataset(Dataset[Sample]):
    """A map-style PyTorch dataset of float32 features and labels, fetched and verified on demand.

    Samples are identical on every machine. Multi-worker `DataLoader`s are supported. For texts, conversations and
    images in their original form, use `open_dataset`.

    Args:
        content: The source of the blocks, such as an `IpfsClient`.
        cid: CID of the manifest.
        get_keys: Key lookup for sealed payloads.
    """

    def __init__(self, content: ContentSource, cid: Cid, *, get_keys: KeyLookup = no_keys) -> None:
        self._content, self._cid, self._get_keys = content, cid, get_keys
        self._data, self._process = open_dataset(content, cid, get_keys=get_keys), os.getpid()
        self._indices = range(len(self._data))

    def __len__(self) -> int:
        return len(self._indices)

    def __getitem__(self, index: int) -> Sample:
        return self.__getitems__([index])[0]

    def __getitems__(self, indices: Sequence[int]) -> list[Sample]:
        if self._process != os.getpid():
            # A worker must not share its parent's connections or file offsets.
            self._data = open_dataset(copy.copy(self._content), self._cid, get_keys=self._get_keys)
            self._process = os.getpid()
        features, labels = to_features(self._data.columns, self._data.take([self._indices[i] for i in indices]))
        return list(zip(torch.from_numpy(features), labels.tolist(), strict=True))

    def __getstate__(self) -> dict[str, Any]:
        return self.__dict__ | {"_data": None, "_process": 0}
