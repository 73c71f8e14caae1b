"""Data in memory is read like the same rows in a file."""

import hashlib
import json
import os
import subprocess
from pathlib import Path
from typing import Any

import datasets
import numpy as np
import pandas as pd
import pyarrow as pa
import pyarrow.compute as pc
import pytest
from PIL import Image

from hydra_node.datasets.errors import InvalidDataError, MissingSplitError
from hydra_node.datasets.readers import ReadOptions
from hydra_node.datasets.readers.parsing.frames import Frame, to_frame
from hydra_node.datasets.readers.table import open_table
from hydra_node.system.processes import python_command

ROWS: dict[str, list[Any]] = {
    "size": [1.5, None, 3.0, 4.5],
    "color": ["red", "blue", None, "red"],
    "label": list("baab"),
}


def read(data: Any, **options: Any) -> tuple[Any, list[Any]]:
    source = data if isinstance(data, Path | Frame) else to_frame(data)
    with open_table(source, ReadOptions(**options), lambda _: None, publishes=True) as table:
        columns = table.infer_columns(keep_unused=True)
        return columns, [row for _, row in table.rows(columns)]


def test_equal_rows_have_one_result_and_one_digest(tmp_path: Path) -> None:
    plain = pd.DataFrame(ROWS)
    plain.to_csv(tmp_path / "rows.csv", index=False)
    table = pa.table(ROWS)
    as_from_polars = pa.schema({"size": pa.float64(), "color": pa.string_view(), "label": pa.large_string()})
    for data in (
        plain,
        plain.astype(object),
        plain.convert_dtypes(),
        plain.set_axis([7, 3, 3, 0]),
        plain.set_index("size"),
        plain.set_index(["size", "color"]),
        plain.set_index("label", drop=False),
        plain.astype({"color": "category", "label": pd.CategoricalDtype(["z", "b", "a"])}),
        pa.concat_tables([table[:1], table[1:]]),
        pa.table(ROWS, as_from_polars),
        datasets.Dataset.from_dict(ROWS),
    ):
        assert read(data) == read(tmp_path / "rows.csv")
        assert to_frame(data) == to_frame(plain)


def test_any_change_gives_another_digest() -> None:
    plain = pd.DataFrame(ROWS)
    changed = [plain, plain[::-1], plain[:3], plain.replace(1.5, 1.5 + 1e-15), plain.rename(columns={"size": "x"})]
    assert len({to_frame(each) for each in changed}) == len(changed)


def test_the_digest_stays_that_of_the_rows_in_json() -> None:
    """Otherwise a request that is repeated after an upgrade would pay for a second job."""
    table = pa.table(ROWS | {'"é"': [[1], None, [], [2, 3]], "file": [b"\0", b"", None, b"a"]})
    written = json.dumps(["", {}]) + "".join(json.dumps(row, default=str) for row in table.to_pylist())
    assert to_frame(table) == f"data in memory {hashlib.sha256(written.encode()).hexdigest()[:24]}"


@pytest.mark.slow
def test_the_digest_is_the_same_in_another_process() -> None:
    code = (
        "import sys; from hydra_node.datasets.readers.parsing.frames import to_frame;"
        "assert not {'pandas', 'datasets'} & set(sys.modules); import pandas;"
        "print(to_frame(pandas.DataFrame({'labels': [set('abcdef')]})))"
    )
    printed = subprocess.check_output(python_command("-c", code), env=os.environ | {"PYTHONHASHSEED": "7"}, text=True)
    assert printed.strip() == to_frame(pd.DataFrame({"labels": [list("abcdef")]}))


def test_a_later_edit_does_not_reach_a_frame() -> None:
    data = pd.DataFrame(ROWS)
    frame = to_frame(data)
    data.loc[0, "size"] = 9
    assert read(frame) == read(pd.DataFrame(ROWS))


def test_dates_periods_and_intervals_keep_their_meaning(tmp_path: Path) -> None:
    days = pd.date_range("2024-01-30", periods=4, name="day")
    data = pd.DataFrame(ROWS, days).assign(month=days.to_period("M"), age=pd.cut([1, 2, 8, 9], [0, 5, 10]))
    data["born"] = [None, *days.date[1:]]
    data.to_csv(tmp_path / "rows.csv")
    assert read(data) == read(tmp_path / "rows.csv")


def test_lists_are_read_as_in_json(tmp_path: Path) -> None:
    data = pd.DataFrame({"text": ["one", "two", "three"], "labels": [["a"], np.array(["b"]), ["a"]]})
    data.to_json(tmp_path / "rows.jsonl", orient="records", lines=True)
    assert read(data) == read(tmp_path / "rows.jsonl")


def test_views_splits_and_class_names_of_a_dataset(tmp_path: Path) -> None:
    whole = datasets.Dataset.from_dict({"x": range(20), "label": [0, 1] * 10})
    whole = whole.cast_column("label", datasets.ClassLabel(names=["yes", "no"]))
    view = whole.shuffle(seed=1).filter(lambda row: row["x"] > 3).select(range(9)).with_format("numpy")
    view.to_parquet(tmp_path / "rows.parquet")
    splits = datasets.DatasetDict(train=view, test=whole)
    assert read(view) == read(splits) == read(tmp_path / "rows.parquet")
    assert read(view)[0]["label"].names == ("yes", "no")
    assert read(splits, split="test") == read(whole)
    with pytest.raises(MissingSplitError):
        read(view, split="test")


def test_images_are_loaded_and_other_files_are_not(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    rows = {"image": ["red.png", "blue.png"], "label": ["red", "blue"]}
    for color in rows["label"]:
        Image.new("RGB", (8, 8), color).save(f"{color}.png")
    pd.DataFrame(rows).to_csv("rows.csv", index=False)
    photos = datasets.Dataset.from_dict(rows).cast_column("image", datasets.Image())
    assert read(photos) == read(pd.DataFrame(rows)) == read(Path("rows.csv"))
    Path("red.png").write_text("a private key")
    with pytest.raises(InvalidDataError, match=r"refers to the file 'red\.png'"):
        to_frame(photos)


def test_errors_name_the_data() -> None:
    for data, reason in (
        (pd.DataFrame(ROWS | {"label": ["a", None, "b", "a"]}), "the DataFrame, row 2, column 'label'"),
        (pd.DataFrame(ROWS | {"size": [1, "a", 2, 3]}), "the DataFrame, column 'size'"),
        (pd.DataFrame(ROWS | {"color": ["ada@gmail.com"] * 4}), "personal data"),
        (pd.DataFrame([[1, 2]], columns=["a", "a"]), "duplicate column"),
        (pd.DataFrame(ROWS | {"day": [pd.Timestamp("2024"), 5, 6, 7]}), "the DataFrame, column 'day'"),
        (pd.DataFrame(), "the DataFrame has no rows"),
        (pd.Series([1]), "the Series cannot be read"),
        (ROWS, "the dict cannot be read"),
        (datasets.Dataset.from_dict(ROWS).with_transform(dict), "has a transform"),
    ):
        with pytest.raises(InvalidDataError, match=reason):
            read(data)


def test_columns_that_a_dataset_hides_are_not_published() -> None:
    whole = datasets.Dataset.from_dict(ROWS | {"salary": [1, 2, 3, 4]})
    assert read(whole.with_format("numpy", columns=list(ROWS)[::-1])) == read(pd.DataFrame(ROWS))
    assert read(whole.with_format("numpy", columns=["size"], output_all_columns=True)) == read(whole)


def test_a_long_table_is_read_in_each_of_arrows_layouts() -> None:
    colors = pa.array(["red", "blue", None, "red", "a@b.org"] * 20)
    codes = colors.dictionary_encode()
    as_from_polars = pa.DictionaryArray.from_arrays(codes.indices, codes.dictionary.cast(pa.string_view()))
    labels = list("aab" * 33 + "b")
    expected = read(pa.table({"color": colors, "label": labels}), personal_data="skip")
    for column in (colors.cast(pa.string_view()), as_from_polars, pc.run_end_encode(colors)):
        assert read(pa.table({"color": column, "label": labels}), personal_data="skip") == expected
