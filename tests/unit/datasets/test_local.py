"""Datasets created from a local file."""

from pathlib import Path

import numpy as np
import pytest

from hydra_node.datasets import dataset, items, local, tables
from hydra_node.storage.blockstore import batch
from hydra_node.storage.blockstore.store import BlockStore
from hydra_node.storage.errors import TooLargeError, UnreadableFileError
from hydra_node.storage.ipld import dag, unixfs
from hydra_node.storage.ipld.cid import Cid
from hydra_node.training.config.presets import digits_spec
from hydra_node.training.config.spec import TrainingSpec
from hydra_node.training.data.samples import for_spec

OWNER = "0x" + "Ab" * 20


class StoreSource:
    """A content source backed by a block store."""

    def __init__(self, folder: Path) -> None:
        self.store = BlockStore(folder)

    def cat(self, cid: Cid, _max_bytes: int = 0) -> bytes:
        return b"".join(unixfs.export_file(cid, self.store.get))

    def get_node(self, cid: Cid) -> dag.Node:
        return dag.decode(self.store.get(cid))


@pytest.fixture
def content(tmp_path: Path) -> StoreSource:
    return StoreSource(tmp_path / "store")


def read(path: Path, scale: float = 1, classes: int | None = None) -> tuple[items.Schema, tuple[items.Item, ...]]:
    return local.read_items(tables.read_file(path), path, scale=scale, classes=classes)


def create_dataset(content: StoreSource, path: Path, scale: float = 1) -> dataset.Dataset:
    """Create a dataset from a file and load it."""
    return dataset.load(content, local.create(content.store, *read(path, scale), OWNER, "MIT"))


def test_exported_dataset_round_trips(content: StoreSource, tmp_path: Path) -> None:
    features = np.random.default_rng(1).normal(size=(7, 3, 2)).astype(np.float32)
    np.savez(tmp_path / "own.npz", X=features, y=np.arange(7))
    first = create_dataset(content, tmp_path / "own.npz", scale=2)
    np.testing.assert_array_equal(first.features, features / 2)
    assert (first.manifest.licence, first.manifest.entries[0].contributor) == ("MIT", OWNER)
    assert first.cid is not None
    dataset.write_npz(content, first.cid, tmp_path / "pulled.npz", dataset.no_keys)
    assert create_dataset(content, tmp_path / "pulled.npz", scale=2).cid == first.cid


def test_dataset_is_pinned_recursively(content: StoreSource, tmp_path: Path) -> None:
    np.savez(tmp_path / "own.npz", X=np.eye(3), y=np.arange(3))
    kept = create_dataset(content, tmp_path / "own.npz")
    assert list(content.store.pins()) == [kept.cid]
    content.store.gc()
    assert kept.cid is not None
    assert len(dataset.load(content, kept.cid)) == 3


@pytest.mark.parametrize(("highest", "dtype"), [(255, "u1"), (50_000, "f4")])
def test_token_rows_are_valid_gpt_input(content: StoreSource, tmp_path: Path, highest: int, dtype: str) -> None:
    tokens = np.array([[0, 1, 2, highest], [3, highest, 4, 5]])
    np.savez(tmp_path / "tokens.npz", X=tokens, y=np.zeros(2, int))
    data = create_dataset(content, tmp_path / "tokens.npz")
    assert data.manifest.schema.dtype == dtype
    gpt = {"shape": [4], "classes": highest + 1, "model": {"family": "gpt", "width": 8, "heads": 2, "layers": 1}}
    spec = TrainingSpec.model_validate(digits_spec("bafy", seed=1).model_dump(mode="json") | gpt)
    np.testing.assert_array_equal(for_spec(spec, data.features, data.labels).features, tokens)


def test_large_input_is_split_into_several_payloads(
    content: StoreSource, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    np.savez(tmp_path / "own.npz", X=np.arange(10).reshape(5, 2), y=np.zeros(5, int))
    monkeypatch.setattr(items, "MAX_ITEMS", 2)
    data = create_dataset(content, tmp_path / "own.npz")
    assert [len(entry.accepted) for entry in data.manifest.entries] == [2, 2, 1]
    np.testing.assert_array_equal(data.features, np.arange(10).reshape(5, 2))


def test_oversized_manifest_is_rejected_and_nothing_is_stored(
    content: StoreSource, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(batch, "MAX_BLOCK_BYTES", 2_000)
    monkeypatch.setattr(items, "MAX_ITEMS", 10)
    schema = items.Schema("u1", (1,), 1, 1)
    with pytest.raises(TooLargeError, match="100 items do not fit in one manifest"):
        local.create(content.store, schema, [items.Item(b"\0", 0)] * 100, OWNER, "MIT")
    assert content.store.usage().blocks == 0


ROWS = np.zeros((3, 2))
WRONG: dict[str, tuple[dict[str, np.ndarray], str]] = {
    "no labels": ({"X": ROWS}, "has no array y"),
    "other names": ({"data": ROWS, "labels": np.zeros(3)}, "has no array X or y"),
    "unequal lengths": ({"X": ROWS, "y": np.zeros(4)}, r"X of shape \(3, 2\) and y of shape \(4,\)"),
    "a label below 0": ({"X": ROWS, "y": np.array([0, -1, 1])}, r"1 items \(1\): label is not in 0..3"),
    "a label too high": ({"X": ROWS, "y": np.array([0, 1, 4])}, r"1 items \(2\): label is not in 0..3"),
    "half a label": ({"X": ROWS, "y": np.array([0, 1, 0.5])}, "not whole numbers"),
    "no number": ({"X": ROWS * np.nan, "y": np.zeros(3)}, "not finite"),
    "pickled objects": ({"X": np.array([[print], [print]], object), "y": np.zeros(2)}, "corrupt .*allow_pickle"),
}


@pytest.mark.parametrize("case", WRONG)
def test_invalid_file_is_rejected(tmp_path: Path, case: str) -> None:
    arrays, reason = WRONG[case]
    np.savez(tmp_path / "own.npz", **arrays)
    with pytest.raises(UnreadableFileError, match=f"own.npz.*{reason}"):
        read(tmp_path / "own.npz", classes=4)


def test_labels_above_max_classes_are_rejected(tmp_path: Path) -> None:
    np.savez(tmp_path / "own.npz", X=ROWS, y=np.full(3, 10**9))
    with pytest.raises(UnreadableFileError, match=r"own.npz.*classes 1000000001"):
        read(tmp_path / "own.npz")


def test_non_npz_file_is_rejected(tmp_path: Path) -> None:
    (tmp_path / "own.npz").write_text("some text")
    with pytest.raises(UnreadableFileError, match=r"own.npz is corrupt"):
        read(tmp_path / "own.npz")
