"""Several sources become one dataset, in which nothing is lost, doubled or relabeled."""

from pathlib import Path

import numpy as np
import pytest

from harness.lots import to_items
from hydra_node.datasets import campaign_manifest, images, importing, items, sharded
from hydra_node.datasets.readers import ReadOptions
from hydra_node.datasets.readers.table import open_table
from hydra_node.errors import HydraError
from hydra_node.jobs.planning.drafting import gather
from hydra_node.protocol.campaigns.row_view import RowView
from hydra_node.protocol.campaigns.table_conversion import infer_columns
from tests.support.ipfs.datasets import Memory, entry_of, picture, write_files


@pytest.fixture
def ipfs(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("first.csv").write_text("size,color,pet\n0.1,red,dog\n0.1,red,dog\n0.7,tan,cat\n")
    Path("second.csv").write_text("pet,note,color,size\nant,x,blue,9.3\ndog,x,red,0.1\ndog,x,tan,0.7\n")
    return Memory()


def campaign_of(ipfs, source, *, image_size=None, **options) -> str:
    with open_table(source, ReadOptions(**options), print) as table:
        view = RowView(infer_columns(table, image_size=image_size))
        found = to_items(table, view.columns)
    payload = items.pack(found)
    entries = (entry_of(ipfs.add(payload), 1, tuple(range(len(found)))),)
    manifest = campaign_manifest.Manifest(columns=view.columns, license="MIT", rule="all", entries=entries)
    return str(campaign_manifest.save(ipfs, manifest))


def combined(ipfs, *sources, **options):
    reading = ReadOptions(keep_unused=False, **options)
    cid = gather(ipfs, {each: each for each in sources}, reading, license_name="CC0", report=print)
    return sharded.open_dataset(ipfs, cid)


def spelled(data, name):
    [column] = [each for each in data.columns if each.name == name]
    return [column.names[row[name]] for row in data]


@pytest.mark.parametrize("campaigns", [0, 1, 2])
def test_names_are_matched_and_shared_rows_count_once(ipfs, capsys, campaigns):
    files = ["first.csv", "second.csv"]
    sources = [campaign_of(ipfs, each, label="pet") for each in files[:campaigns]] + files[campaigns:]
    data = combined(ipfs, *sources, label="pet")
    assert spelled(data, "pet") == ["dog", "dog", "cat", "ant", "dog"]
    assert spelled(data, "color") == ["red", "red", "tan", "blue", "tan"]
    assert "2 row(s), without 1 that another source has too; further classes: ant" in capsys.readouterr().out


def test_photos_are_recognized_in_a_campaign_that_resized_them(ipfs):
    random = np.random.default_rng(0)

    def add_photo(name):
        Path("photos", name).mkdir(parents=True)
        Path("photos", name, "1.png").write_bytes(images.encode(random.integers(256, size=(30, 40, 3), dtype="u1")))

    add_photo("cat")
    add_photo("dog")
    campaign = campaign_of(ipfs, "photos", image_size=8)
    add_photo("ant")
    for photos in ("photos", str(combined(ipfs, "photos").cid)):
        data = combined(ipfs, photos, campaign)
        assert sorted(spelled(data, "label")) == ["ant", "cat", "dog"]
        assert set(data.license_name.split(" AND ")) == {"CC0", "MIT"}


def test_sources_that_do_not_fit_are_named(ipfs):
    Path("words.csv").write_text("size,color,pet\nbig,red,dog\nsmall,red,cat\n")
    first, second, words = (campaign_of(ipfs, f"{name}.csv", label="pet") for name in ("first", "second", "words"))
    with pytest.raises(HydraError, match=r"first\.csv has no column 'note'"):
        combined(ipfs, second, "first.csv")
    with pytest.raises(HydraError, match="has no input column 'note'"):
        combined(ipfs, second, first)
    with pytest.raises(HydraError, match=r"'size' of \w+ holds values of the kind category"):
        combined(ipfs, first, words)
    with pytest.raises(HydraError, match="--drop cannot remove 'color'"):
        combined(ipfs, first, "second.csv", drop=("color",))


@pytest.mark.parametrize(
    ("source", "options"),
    [
        ("first.csv", {"label": "pet"}),
        ("first.csv", {"label": "pet", "text": "color"}),
        ("first.csv", {"prompt": "color", "completion": "pet"}),
        ("digits.npz", {"scale": 16}),
        ("photos", {}),
    ],
)
def test_a_campaign_read_again_keeps_its_rows_roles_and_license(ipfs, tmp_path, source, options):
    np.savez("digits.npz", X=np.arange(8, dtype="u1").reshape(2, 2, 2), y=[0, 1])
    write_files(tmp_path, {f"photos/{color}/1.png": picture(color) for color in ("red", "blue")})
    campaign = campaign_of(ipfs, source, **options)
    copy = sharded.open_dataset(
        ipfs, importing.create(ipfs, campaign, ReadOptions(), license_name="none", report=print)
    )
    original = combined(ipfs, campaign)
    np.testing.assert_equal(list(copy), list(original))
    for new, old in zip(copy.columns, original.columns, strict=True):
        assert (new.kind, new.role, new.names, new.scale) == (old.kind, old.role, old.names, pytest.approx(old.scale))
    assert copy.license_name == "MIT"


def test_personal_data_in_a_further_file_is_stopped_or_left_out(ipfs):
    Path("more.csv").write_text("size,color,pet\n2,ada.king@gmail.com,dog\n3,blue,cat\n")
    with pytest.raises(HydraError, match="personal data"):
        combined(ipfs, "first.csv", "more.csv", label="pet")
    data = combined(ipfs, "first.csv", "more.csv", label="pet", personal_data="skip")
    assert data.columns[1].names == ("red", "tan", "blue")
