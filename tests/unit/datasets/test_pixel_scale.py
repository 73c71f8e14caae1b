"""Arrays of pixels reach a network between about 0 and 1, with one divisor for all data of a model."""

import numpy as np
import pytest

from hydra_node.datasets import combining, importing, sharded
from hydra_node.datasets.errors import InvalidDataError
from hydra_node.datasets.readers import ReadOptions
from hydra_node.datasets.readers.table import open_table
from hydra_node.evaluation.holdout import HoldoutRows
from hydra_node.protocol.campaigns.table_conversion import infer_columns
from tests.support.ipfs.datasets import Memory, create

RANDOM = np.random.default_rng(0)
UNIT = RANDOM.random((40, 6, 6))
NORMAL = RANDOM.normal(size=(40, 6, 6))


def levels(white, dtype="u1"):
    return np.rint(UNIT * white).astype(dtype)


def with_outlier(pictures, value):
    pictures = pictures.copy()
    pictures[0, 0, 0] = value
    return pictures


def save(path, pictures):
    np.savez(path, X=pictures, y=np.arange(len(pictures)) % 2)
    return path


@pytest.mark.parametrize(
    ("pictures", "scale"),
    [
        (levels(1), 1),
        (levels(15), 16),
        (levels(16), 16),
        (levels(120), 255),
        (levels(255), 255),
        (levels(255, "f4"), 255),
        (levels(255)[..., np.newaxis], 255),
        (levels(4095, "u2"), 4096),
        (with_outlier(levels(1023, "u2"), 65535), 1024),
        (levels(65535, "u2"), 65535),
        (UNIT, 1),
        (UNIT * 1.02, 1),
        (UNIT / 255, 1 / 128),
        (UNIT * 2 - 1, 1),
        (with_outlier(NORMAL, 200), 1),
        ((NORMAL * 500).astype("i2"), 2048),
        (np.zeros((4, 6, 6)), 1),
        (levels(255).reshape(40, -1), 1),
    ],
)
def test_the_divisor_is_the_top_of_the_range(tmp_path, pictures, scale):
    assert create(save(tmp_path / "a.npz", pictures))[0].columns[0].scale == scale


def test_a_given_scale_holds(tmp_path):
    assert create(save(tmp_path / "a.npz", levels(255)), scale=1)[0].columns[0].scale == 1


def test_a_campaign_records_the_scale_of_its_reference(tmp_path):
    with open_table(save(tmp_path / "a.npz", levels(16)), ReadOptions(), print) as table:
        assert infer_columns(table)[0].scale == 16


def holdout_scale(folder, training, test, **options):
    trained = create(save(folder / "a.npz", training), **options)[0].columns
    with open_table(save(folder / "b.npz", test), ReadOptions(), print) as table:
        return HoldoutRows.read(table, trained).columns["X"].scale


def test_a_test_set_gets_the_scale_of_training(tmp_path):
    assert holdout_scale(tmp_path, levels(255), levels(12)) == 255
    assert holdout_scale(tmp_path, levels(255), levels(255), scale=1) == 1


@pytest.mark.parametrize(("training", "test"), [(levels(255), UNIT), (UNIT, levels(255)), (levels(16), levels(255))])
def test_a_test_set_of_another_range_is_refused(tmp_path, training, test):
    with pytest.raises(InvalidDataError, match="convert the pixels"):
        holdout_scale(tmp_path, training, test)


def test_an_unscaled_dataset_joins_a_scaled_one_as_the_remedy_says(tmp_path):
    ipfs = Memory()

    def store(source, **options):
        cid = importing.create(ipfs, str(source), ReadOptions(**options), license_name="none", report=print)
        return sharded.open_dataset(ipfs, cid)

    scaled = store(save(tmp_path / "a.npz", levels(255)))
    unscaled = store(save(tmp_path / "b.npz", levels(250)), scale=1)
    with pytest.raises(InvalidDataError, match="dataset create --scale 255"):
        combining.combine(ipfs, {"a": scaled, "b": unscaled}, print)
    combined = combining.combine(ipfs, {"a": scaled, "b": store(unscaled.cid, scale=255)}, print)
    assert sharded.open_dataset(ipfs, combined).columns[0].scale == 255
