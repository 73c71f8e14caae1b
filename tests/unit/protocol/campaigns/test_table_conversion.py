"""Submissions are matched to the reference set by name, and the accepted dataset keeps names and types."""

import io
import json

import numpy as np
import pyarrow.parquet as pq
import pytest
from PIL import ExifTags, Image

from hydra_node.datasets import campaign_manifest, exporting, features, images, items, sharded
from hydra_node.datasets.dates import to_datetime
from hydra_node.datasets.errors import InvalidDataError
from hydra_node.datasets.readers import ReadOptions
from hydra_node.datasets.readers.table import open_table
from hydra_node.gateway.data import uploads
from hydra_node.protocol.campaigns.policy import CampaignPolicy
from hydra_node.protocol.campaigns.row_view import RowView
from hydra_node.protocol.campaigns.table_conversion import infer_columns, nonblank_items
from tests.support.ipfs.datasets import Memory, entry_of, named_values, picture, write_files
from tests.support.submissions import read_items

TABLE = {"a.csv": "a,b,color,label\n1,20,red,cat\n3,,blue,dog\n"}
TEXTS = {"a.csv": "text,label\nhello,cat\nbye,dog\n"}


def collected(folder, reference, submission, **choices):
    with open_table(write_files(folder / "reference", reference), ReadOptions(), print) as table:
        view = RowView(infer_columns(table, **choices))
    found = read_items(write_files(folder / "submission", submission), view, report=print)
    ipfs = Memory()
    entry = entry_of(ipfs.add(items.pack(found)), 1, tuple(range(len(found))))
    manifest = campaign_manifest.Manifest(columns=view.columns, license="", rule="", entries=(entry,))
    return sharded.open_dataset(ipfs, campaign_manifest.save(ipfs, manifest))


def accepted(folder, reference, submission):
    return named_values(collected(folder, reference, submission))


def test_new_categories_and_gaps_reach_the_dataset_and_its_features(tmp_path, capsys):
    data = collected(tmp_path, TABLE, {"b.csv": "a,b,color,label\n,2,None,cat\n2,2,grün,dog\n2,2,grün,cat\n"})
    assert "the reference set lacks: None, grün" in capsys.readouterr().out
    assert named_values(data)["color"] == ["None", "grün", "grün"]
    assert data.columns[2].names == ("blue", "red", "grün", "None")
    encoded = features.to_features(data.columns, list(data))
    assert encoded[:, 1].tolist() == [1, 0, 0]  # marks the gap
    assert encoded[:, -4:].argmax(axis=1).tolist() == [3, 2, 2]


def test_a_flood_of_names_is_exported_in_full_and_does_not_crowd_out_a_real_group(tmp_path):
    colors = [f"shade {number}" for number in range(2000)] + ["green", "green", ""]
    data = collected(tmp_path, TABLE, {"b.csv": "a,b,color,label\n" + "".join(f"1,2,{c},cat\n" for c in colors)})
    exporting.export_parquet(data, tmp_path / "out.parquet")
    assert pq.read_table(tmp_path / "out.parquet")["color"].to_pylist() == [*colors[:-1], None]
    trained_on = data.used_columns()[2].names
    assert "green" in trained_on and len(trained_on) == 2 + sharded.MAX_NEW_CATEGORIES


@pytest.mark.parametrize(
    ("rows", "numbers", "names"),
    [
        ([{"c": "x", "a": 1.5, "v": [1, 2]}, {"v": [3, 4]}], [[1.5, 1, 2], [np.nan, 3, 4]], [["x"], [""]]),
        ([{"c": "x", "d": "y"}, {"c": "z"}], [[], []], [["x", "y"], ["z", ""]]),
        ([{"v": [1, 2]}, {"v": [3, 4]}], [[1, 2], [3, 4]], [[], []]),
    ],
)
def test_table_cells(tmp_path, rows, numbers, names):
    lines = "\n".join(json.dumps(row | {"label": label}) for label, row in enumerate(rows))
    with open_table(write_files(tmp_path, {"a.jsonl": lines}), ReadOptions(), print) as table:
        view = RowView(infer_columns(table))
    found = view.table(read_items(tmp_path, view))
    np.testing.assert_array_equal(found[0], np.array(numbers, np.float32), strict=True)
    assert found[1].tolist() == names
    assert [part.shape for part in view.table([])] == [(0, len(numbers[0])), (0, len(names[0]))]


def test_columns_and_classes_are_matched_by_name(tmp_path, capsys):
    found = accepted(tmp_path, TABLE, {"b.csv": "label,b,A,color,extra\ndog,20,1,red,x\ndog,,3,,x\n"})
    assert found == {"a": [1, 3], "b": [20, None], "color": ["red", None], "label": ["dog", "dog"]}
    assert "does not collect: extra" in capsys.readouterr().out


def test_texts_stay_texts(tmp_path):
    found = accepted(tmp_path, TEXTS, {"b.jsonl": '{"sentence": "né là", "class": "dog"}'})
    assert found == {"text": ["né là"], "label": ["dog"]}


def test_a_conversation_without_a_reply_is_rejected(tmp_path):
    files = {"a.jsonl": json.dumps({"messages": [{"role": "judge", "content": "hi"}]})}
    with pytest.raises(InvalidDataError, match=r"line 1.*the roles are judge"):
        accepted(tmp_path, files, files)


def test_photos_lose_their_location(tmp_path):
    exif, file = Image.Exif(), io.BytesIO()
    exif[ExifTags.IFD.GPSInfo] = {ExifTags.GPS.GPSMapDatum: "my home"}
    Image.new("RGB", (8, 8)).save(file, "JPEG", exif=exif)
    photos = {"cat/a.jpg": file.getvalue(), "dog/a.jpg": file.getvalue()}
    with open_table(write_files(tmp_path, photos), ReadOptions(), print) as table:
        view = RowView(infer_columns(table))
    assert b"my home" in file.getvalue()
    assert [view.content(item) for item in read_items(tmp_path, view)] == [b"\x08\0\x08\0" + bytes(64)] * 2


def test_images_are_resized_and_stay_images(tmp_path, capsys):
    reference = {"cat/a.png": picture(size=(8, 6)), "dog/a.png": picture(size=(8, 6))}
    found = accepted(tmp_path, reference, {"dog/a.png": picture("blue", (40, 30))})
    image = images.decode(found["image"][0])
    assert (image.size, image.getpixel((0, 0)), found["label"]) == ((8, 6), (0, 0, 255), ["dog"])
    assert "shrank 1 image(s) to the campaign's 8 pixels" in capsys.readouterr().out


@pytest.mark.parametrize(
    ("reference", "submission", "reason"),
    [
        (TABLE, "a,b,color,label\n1,2,red,cow\n", "line 2, column 'label': 'cow' is not one of cat, dog"),
        (TABLE, f"a,b,color,label\n1,2,{'x' * 193},cat\n", "line 2, column 'color': 'x+' has 193 bytes"),
        (TABLE, "a,b,color,label\n1,2,r\u202eed,cat\n", "line 2, column 'color': .* is not a plain name"),
        (TABLE, "a,c,color,label\n1,2,red,cat\n", "no column 'b'"),
        (TEXTS, f"text,label\n{'x' * 31},cat\n", "line 2, column 'text': the text has 31 bytes"),
    ],
)
def test_mismatches_are_rejected(tmp_path, reference, submission, reason):
    with pytest.raises(InvalidDataError, match=reason):
        accepted(tmp_path, reference, {"b.csv": submission})


@pytest.mark.parametrize("letter", "aகአ好")
def test_texts_and_names_fit_in_every_script_and_a_longer_one_costs_only_itself(tmp_path, capsys, letter):
    texts = f"text,label\n{letter * 31},cat\n{letter * 10},dog\n"
    assert accepted(tmp_path / "texts", TEXTS, {"b.csv": texts}) == {"text": [letter * 10], "label": ["dog"]}
    assert "b.csv, line 2, column 'text': the text has" in capsys.readouterr().out
    rows = f"a,b,color,label\n1,2,{letter * 193},cat\n1,2,{letter * 64},cat\n"
    assert accepted(tmp_path / "rows", TABLE, {"b.csv": rows})["color"] == [letter * 64]


def test_classes_are_declared_without_examples(tmp_path, capsys):
    reference, submission = {"a.csv": "text,label\nhello,cat"}, {"b.csv": "text,label\nmoo,cow"}
    wants = ["label=Cats +100%", "class=cow", "label!=dog", "label=cat 50%"]
    data = collected(tmp_path, reference, submission, wants=wants)
    assert data.columns[-1].names == ("cat", "Cats", "cow")
    assert named_values(data)["label"] == ["cow"]
    assert "did you mean 'cat'? 'Cats' is a separate class" in capsys.readouterr().out


@pytest.mark.parametrize(
    ("written", "meant"), [("03/04/2025 23:59:59", "2025-04-03 23:59:59"), ("03/24/2025", "2025-03-24 00:00:00")]
)
def test_dates_keep_their_seconds_and_each_file_its_order_of_day_and_month(tmp_path, written, meant):
    reference = {"a.csv": "day,label\n25/03/2024,cat\n01/04/2024,dog\n"}
    day, gap = accepted(tmp_path, reference, {"b.csv": f"day,label\n{written},cat\n,dog\n"})["day"]
    assert (str(to_datetime(day)), gap) == (meant, None)


@pytest.mark.parametrize("blank", ["", " ", "\u3000"])
def test_a_blank_text_is_left_out_before_validators_could_refuse_it(tmp_path, capsys, blank):
    files = {"a.csv": f"text,label\nhello,cat\n{blank},cat\nbye,dog\n"}
    with open_table(write_files(tmp_path, files), ReadOptions(), print) as table:
        view = RowView(infer_columns(table))
        assert [view.text(item) for _, item in nonblank_items(table, view)] == ["hello", "bye"]
    assert "line 3, whose text is blank" in capsys.readouterr().out


def test_a_wanted_group_is_offered_and_capitals_do_not_split_it(tmp_path, capsys):
    reference = {"a.csv": "text,label,dialect\nhello,cat,llano\nbye,dog,llano\n"}
    submission = {"b.csv": "text,label,dialect\na,cat,Andino\nb,cat,LLANO\nc,cat,Caribe\nd,cat,\n"}
    data = collected(tmp_path, reference, submission, wants=["dialect=andino"])
    assert data.columns[-1].names == ("llano", "andino", "Caribe")
    assert [row["dialect"] for row in data] == [1, 0, 2, None]
    assert "read Andino as andino, LLANO as llano" in capsys.readouterr().out

    columns = data.manifest.columns
    policy = CampaignPolicy(
        title="t", columns=columns, reference="", license="MIT", consent="yes", max_items=12, price_wei=1
    )
    assert uploads.describe_column(policy, columns[-1])["names"] == ("llano", "andino")
    typed = items.encode(columns, {"text": "a", "label": "cat", "dialect": "Andino"})
    (row,) = uploads.parse(policy, bytearray(uploads.HEADER.pack(0, len(typed)) + typed))
    assert row.cells["dialect"] == "andino"
