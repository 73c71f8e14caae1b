"""Names that Windows forbids, or that a disk cannot tell apart."""

import zipfile
from pathlib import Path

import numpy as np
import pytest

from hydra_node.chain.wallet.keystore import WalletStore
from hydra_node.datasets.readers import ReadOptions
from hydra_node.datasets.readers.sources import open_source
from hydra_node.errors import HydraError


def records_of(file: Path) -> list[dict]:
    source = open_source(str(file), ReadOptions(), file.parent, print)
    return [record for batch in source for _, record in batch.records()]


def labels_read(folder: Path, labels: list[str]) -> list[str]:
    with zipfile.ZipFile(folder / "texts.zip", "w") as archive:
        for number, label in enumerate(labels):
            archive.writestr(f"texts/{label}/12:3{number}.txt", "some text")
    return [record["label"] for record in records_of(folder / "texts.zip")]


def test_an_archive_gives_the_same_rows_on_every_system(tmp_path: Path) -> None:
    labels = sorted(["<=50K", "C:", "NUL.x", "Zebra", "aux", "con", "etc", "etc.", "etc ", "pro", "what?"])
    assert labels_read(tmp_path, labels) == labels


def test_classes_that_differ_in_case_are_never_merged(tmp_path: Path) -> None:
    (tmp_path / "probe").touch()
    if (tmp_path / "PROBE").exists():
        with pytest.raises(HydraError, match="differs only in case"):
            labels_read(tmp_path, ["A", "a"])
    else:
        assert labels_read(tmp_path, ["A", "a"]) == ["A", "a"]


def test_arrays_keep_their_names_and_order(tmp_path: Path) -> None:
    np.savez(tmp_path / "data.npz", aux=[1], X=[2], y=[0])
    assert list(records_of(tmp_path / "data.npz")[0]) == ["X", "aux", "y"]


@pytest.mark.parametrize("name", ["nul", "Con", "com1.old", "ada."])
def test_a_wallet_cannot_be_named_like_a_device(tmp_path: Path, name: str) -> None:
    with pytest.raises(HydraError, match="choose another wallet name"):
        WalletStore(tmp_path).check_free(name)
