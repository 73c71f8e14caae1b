"""`StreamedDataset` matches `open_dataset` and fetches each submission once, on demand."""

import pickle

import numpy as np
import pytest
import torch
from torch.utils.data import DataLoader

from hydra_node.datasets import dataset, items
from hydra_node.datasets.dataset import Manifest
from hydra_node.datasets.streaming import StreamedDataset
from hydra_node.storage.errors import ContentNotFoundError
from tests.support.storage.datasets import SCHEMA, Memory, entry_of, item_of, load

PARTS = 8


class RecordingSource(Memory):
    """A content source that records reads and fails for CIDs in `absent`."""

    def __init__(self):
        super().__init__()
        self.read = []
        self.absent = set()

    def cat(self, cid, max_bytes=2**30):
        if cid in self.absent:
            raise ContentNotFoundError(str(cid))
        self.read.append(cid)
        return super().cat(cid, max_bytes)


@pytest.fixture
def content():
    return RecordingSource()


@pytest.fixture
def cid(content):
    payloads = [content.add(items.pack(SCHEMA, [item_of(3 * part + n) for n in range(3)])) for part in range(PARTS)]
    entries = tuple(entry_of(payload, number) for number, payload in enumerate(payloads))
    return dataset.save(content, Manifest(schema=SCHEMA, licence="CC0-1.0", rule="r", entries=entries))


def test_samples_match_the_loaded_dataset(content, cid):
    loaded = load(content, cid)
    streamed = StreamedDataset(content, cid)
    assert len(streamed) == len(loaded) == 2 * PARTS
    order = np.random.default_rng(0).permutation(len(loaded)).tolist()
    for index, (features, label) in zip(order, streamed.__getitems__(order), strict=True):
        assert torch.equal(features, torch.from_numpy(loaded.features[index]))
        assert label == loaded.labels[index]
    assert torch.equal(streamed[-1][0], streamed[len(loaded) - 1][0])
    with pytest.raises(IndexError):
        streamed[len(loaded)]


def test_submissions_are_fetched_once_on_demand(content, cid):
    streamed = StreamedDataset(content, cid)
    streamed[0], streamed[1]
    assert len(content.read) == 1
    for _ in range(2):
        for index in range(len(streamed)):
            streamed[index]
    assert len(content.read) == len(set(content.read)) == PARTS


def test_failed_fetch_is_retried(content, cid):
    streamed = StreamedDataset(content, cid)
    first = dataset.load_manifest(content, cid).entries[0].payload
    content.absent.add(first)
    with pytest.raises(ContentNotFoundError):
        streamed[0]
    content.absent.clear()
    assert streamed[0][1] == 0


def test_multi_worker_data_loader(content, cid):
    loaded = load(content, cid)
    loader = DataLoader(StreamedDataset(content, cid), batch_size=5, num_workers=2)
    features = torch.cat([batch for batch, _labels in loader])
    assert torch.equal(features, torch.from_numpy(loaded.features))


def test_dataset_is_picklable(content, cid):
    streamed = StreamedDataset(content, cid)
    streamed[0]
    assert pickle.loads(pickle.dumps(streamed))[3][1] == streamed[3][1]
