"""Reading by column gives what the rules for single cells and rows give, however a table is divided into batches."""

import json
import math
import sys
from itertools import product

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from hydra_node.datasets import dates, sharded
from hydra_node.datasets.errors import InvalidDataError
from hydra_node.datasets.readers import ReadOptions, personal_data, values
from hydra_node.datasets.readers.batches import rows
from hydra_node.datasets.readers.batches.cells import ColumnCells
from hydra_node.datasets.readers.batches.texts import TextArray
from hydra_node.datasets.readers.parsing import archives, arrow, delimited, files, formats, frames, headers
from hydra_node.datasets.readers.parsing.files import File, SourceContext
from hydra_node.datasets.readers.table import sampling
from hydra_node.datasets.readers.table.screening import PersonalDataScan
from tests.support.ipfs.datasets import Memory, create, named_values, write_files


def texts_of(cells):
    return TextArray(pa.array(cells, pa.string())), np.ones(len(cells), np.bool_)


def test_many_texts_are_parsed_like_single_ones():
    parts = ["", "-", "+", "0", "12", "345", ".", ",", ".0", "e5", "E-400", " ", "\u00a0", "inf", "a", "১", "e\u0301"]
    cells = ["".join(each) for each in product(parts, repeat=3)]
    texts, everywhere = texts_of(cells)
    names, numbers = texts.parse()
    found = zip(names.pick(everywhere), (None if math.isnan(each) else each for each in numbers), strict=True)
    assert list(found) == list(map(values.parse, cells))


def test_plain_numbers_are_converted_like_single_ones():
    parts = ["", "-", "+", "0", "12", ".", ",", "e5", "E-400", "e39", " ", "_", "x", "inf", "nan", "১"]
    found = {cell: ColumnCells(pa.array([cell])).to_numbers() for cell in map("".join, product(parts, repeat=3))}
    taken = {cell: repr(numbers.item()) for cell, numbers in found.items() if numbers is not None}
    assert taken == {cell: repr(values.parse(cell)[1]) for cell in taken}
    assert "-12e5" in taken and not {"12e39", "inf", "nan"} & taken.keys()


def typed_arrays():
    random = np.random.default_rng(0)
    drawn = random.normal(size=3000) * 10.0 ** random.integers(-9, 20, 3000)
    floats = [*drawn, *drawn.round(), *drawn.round(2), *2.0 ** np.arange(-20, 40), 1e-4, 1e9, 0.0, -0.0]
    yield from (pa.array([*floats, math.nan, -math.inf, None], each) for each in ("float64", "float32"))
    yield from (pa.array([-128, 0, None, 0], "int8"), pa.array([2**64 - 1], "uint64"), pa.nulls(2, pa.float64()))
    yield pa.array([-719_162, -1, 0, None, 20_000, 2_932_896], "date32")
    ticks = [0, -1, None, 1000, 10**6, 10**9, 1_700_000_001, -62_135_596_800, 253_402_300_799]
    yield from (pa.array(ticks, pa.timestamp(unit)) for unit in ("s", "ms", "us", "ns"))
    yield from (pa.array([0], pa.timestamp("s", "+01:00")), pa.array([True, None]), pa.array(['"é"', None, ""]))


@pytest.mark.parametrize("array", list(typed_arrays()), ids=lambda array: str(array.type))
def test_typed_cells_are_written_like_single_ones(array):
    cells = ColumnCells(array)
    assert cells.texts.array.take(cells.codes).to_pylist() == list(map(values.to_text, array.to_pylist()))
    assert cells.to_json().to_pylist() == [json.dumps(each, default=str) for each in array.to_pylist()]


def test_blank_texts_are_those_that_python_strips():
    cells = [chr(code) for code in range(0x3100)]
    texts, everywhere = texts_of(cells)
    assert texts.pick(texts.is_blank(everywhere)) == list(filter(str.isspace, map(chr, range(sys.maxunicode))))


def test_no_date_is_overlooked_and_timestamps_keep_their_clock():
    days = [
        "2024-03-05",
        "5/3/24",
        "Tue, 5 MAR 2024",
        "March 5th, 2024",
        "2024-03",
        "10-Mar",
        "5 März 2024",
        "5  may 24",
    ]
    cells = [day + time for day, time in product(days, ["", " 23:59:58", "T01:02:03.456+02:00", " at 3 pm", "x"])]
    texts, everywhere = texts_of(cells)
    passed_over = dates.DateTally()
    for cell in texts.pick(~texts.may_be_dates(everywhere)):
        passed_over.add(cell)
    assert passed_over.days == passed_over.fragments == 0
    is_iso, seconds = texts.iso_dates(everywhere)
    assert seconds.tolist() == [dates.parse_date(each, dates.DateOrder.EVIDENT) for each in texts.pick(is_iso)]
    assert len(seconds) == 3


@pytest.mark.parametrize("heading", ["note", "phone", "latitude", "imei", "username"])
def test_no_personal_data_is_overlooked(heading):
    cells = ["7", "2025550100", "2025550100.0", "202-555-0100", "২০২-৫৫৫-০১০০", "4111111111111111", "a@b.org", "52.520"]
    cells += ["52.52001, 13.40495", "00-1a-2b-3c-4d-5e", "490154203237518", "amani", "2024-03-05 12:00:00"]
    scan = PersonalDataScan()
    scan.add(heading, ColumnCells(cells), np.arange(len(cells)), str)
    expected = {row for row, cell in enumerate(cells) if any(personal_data.search(cell.removesuffix(".0"), heading))}
    assert scan.rows([heading]) == expected


def outcome(path, **options):
    try:
        data, report = create(path, **options)
    except InvalidDataError as error:
        return str(error)
    return data.cid, report


LATE_LINES = {
    '1.5,"it\'s, ""so""",yes': "read 61 row(s)",
    '1.5,"two\nlines",yes': "read 61 row(s)",
    "": "read 60 row(s)",
    ", ,": "left out rows whose fields are all empty",
    "x,town,label": "line 42: the header is repeated",
    "# a, b, c": "line 42, column 'x'",
    "1.5,Kano": "line 42: 2 fields",
    '1.5,"Kano"!,no': "line 42: a quotation mark",
    "<0.5,Kano,no": "line 42, column 'x'",
    "1.5,Kano,": "line 42, column 'label'",
    "1.5,a@b.org,no": "line 42 (e-mail address",
    "\ufeff1.5,Kano,['no']": "read 61 row(s)",
}


@pytest.mark.parametrize("line", LATE_LINES)
def test_blocks_of_lines_are_read_like_single_rows(tmp_path, monkeypatch, line):
    towns = ["N'Djamena", "N’Djamena", "N’Djamena", "N'Djamena", "Kano"]
    lines = [f"{n * 37 % 61 / 7},{towns[n % 5]},{('yes', 'no')[n % 2]}" for n in range(60)]
    path = write_files(tmp_path, {"a.csv": "\r\n".join(["x,town,label", *lines[:40], line, *lines[40:]])})
    at_once = outcome(path)
    assert LATE_LINES[line] in str(at_once)
    monkeypatch.setattr(headers, "MAX_TOP_ROWS", 25)
    monkeypatch.setattr(delimited, "_COLUMN_CHARACTERS", 1)
    monkeypatch.setattr(rows, "MAX_BYTES", 200)
    assert outcome(path) == at_once


def test_a_photo_is_loaded_although_no_earlier_batch_names_one(tmp_path, monkeypatch):
    monkeypatch.setattr(rows, "MAX_BYTES", 1)
    (tmp_path / "a.csv").write_text("image,label\n" + ",no\n" * 30 + "absent.png,yes\n")
    assert "names files such as 'absent.png'" in outcome(tmp_path / "a.csv")


def test_the_first_mistake_of_a_file_is_the_one_reported(tmp_path):
    lines = [f"{n / 7},{n % 9 / 7},{'ab'[n % 2]}" for n in range(40)]
    lines[10], lines[20], lines[30] = "1,1,", "1,late,a", "later,1,a"
    path = write_files(tmp_path, {"a.csv": "\n".join(["x,z,label", *lines])})
    assert "line 12, column 'label'" in outcome(path)
    assert "line 22, column 'z'" in outcome(path, skip_unlabeled=True)


def test_batches_and_single_rows_give_the_same_dataset(tmp_path, monkeypatch):
    monkeypatch.setattr(sharded, "SHARD_BYTES", 1)
    lines = (f"{'word ' * (n % 50)}{n},{'ab'[n % 2]}" for n in range(200))
    data, _ = create(write_files(tmp_path, {"a.csv": "\n".join(["text,label", *lines])}))
    assert named_values(data)["text"][199].endswith("word 199")
    assert sharded.write(Memory(), data.columns, data, license_name="MIT") == data.cid


def parquet_file(folder, column):
    pq.write_table(
        pa.table({"x": column, "label": np.arange(len(column)) % 2}), folder / "a.parquet", compression="zstd"
    )
    return folder / "a.parquet"


def count_rows(path):
    context = SourceContext(print, ReadOptions(), lambda _: "")
    return sum(map(len, formats.read_parquet(File(path, path.name, context))))


def test_a_categorical_column_expands_by_its_rows_and_not_by_its_dictionary(tmp_path, monkeypatch):
    monkeypatch.setattr(archives, "FREE_BYTES", 0)
    with pytest.raises(ValueError, match="bomb"):
        count_rows(parquet_file(tmp_path, pa.DictionaryArray.from_arrays([0] * 500, ["a" * 50_000])))
    pages = pa.array([f"https://example.org/catalog/products/by-number/{n:06}" for n in range(20_000)])
    assert (
        count_rows(parquet_file(tmp_path, pa.DictionaryArray.from_arrays(np.arange(400_000) // 20, pages))) == 400_000
    )


NESTINGS: dict = {
    "list": lambda cells: pa.ListArray.from_arrays(range(len(cells) + 1), cells),
    "large list": lambda cells: pa.LargeListArray.from_arrays(range(len(cells) + 1), cells),
    "list view": lambda cells: pa.ListViewArray.from_arrays(range(len(cells)), [1] * len(cells), cells),
    "fixed list": lambda cells: pa.FixedSizeListArray.from_arrays(cells, 1),
    "object": lambda cells: pa.StructArray.from_arrays([cells], ["name"]),
    "objects with an empty field": lambda cells: pa.ListArray.from_arrays(
        range(0, len(cells) + 1, 2), pa.StructArray.from_arrays([cells, pa.nulls(len(cells))], ["name", "none"])
    ),
    "list of objects": lambda cells: NESTINGS["list"](NESTINGS["object"](cells)),
    "map": lambda cells: pa.MapArray.from_arrays(range(len(cells) + 1), ["key"] * len(cells), cells),
}


@pytest.mark.parametrize("nest", NESTINGS.values(), ids=NESTINGS)
def test_categories_inside_a_cell_expand_by_their_rows_too(tmp_path, monkeypatch, nest):
    monkeypatch.setattr(archives, "FREE_BYTES", 0)
    with pytest.raises(ValueError, match="bomb"):
        count_rows(parquet_file(tmp_path, nest(pa.DictionaryArray.from_arrays([0] * 500, ["a" * 50_000]))))


@pytest.mark.parametrize("nest", NESTINGS.values(), ids=NESTINGS)
@pytest.mark.parametrize("kind", [pa.string(), pa.string_view()], ids=str)
def test_categories_and_views_inside_a_cell_read_like_plain_strings(nest, kind):
    names = ["low", None, "a name that is too long to stand in its view", "low"]
    categories = pa.DictionaryArray.from_arrays([0, None, 1, 0], pa.array(names[::2], kind))
    layouts = (pa.array(names), pa.array(names, kind), categories)
    assert len({frames.to_frame(pa.table({"x": nest(each)})) for each in layouts}) == 1


@pytest.mark.parametrize(
    ("kind", "ticks"),
    [
        (pa.date32(), 2**31 - 1),  # a database's "infinity"
        (pa.date32(), -719_528),  # the year 0
        (pa.timestamp("us"), 2**63 - 1),
        (pa.timestamp("us", "UTC"), 1 - 2**63),
        (pa.duration("s"), 2**62),
    ],
    ids=str,
)
def test_a_late_date_beyond_the_calendar_is_refused_with_its_place(tmp_path, kind, ticks):
    path = parquet_file(tmp_path, pa.array([None, *range(59), ticks, 7], kind))
    assert "a.parquet, row 61, column 'x' cannot be read" in outcome(path)


def test_a_line_that_is_too_long_is_refused_within_a_block_too(tmp_path, monkeypatch):
    monkeypatch.setattr(headers, "MAX_TOP_ROWS", 25)
    for module in (delimited, files):
        monkeypatch.setattr(module, "MAX_ROW_BYTES", 20_000)
    path = write_files(tmp_path, {"a.csv": "text,label\n" + "a b,x\n" * 100 + "a" * 21_000 + ",y\n"})
    assert "a line exceeds 20,000 characters" in outcome(path)


def test_the_limits_of_classes_are_named(tmp_path):
    path = write_files(tmp_path, {"a.csv": "x,label\n" + "".join(f"{n / 7},{'ab'[n % 2] * 201}\n" for n in range(9))})
    assert "at most 50,000 of 200 characters" in outcome(path)


def test_a_categorical_column_leaves_the_others_as_they_are():
    chats = [[{"role": "user", "content": f"hi {n}", "name": None}] * 2 for n in range(4)]
    runs = pa.RunEndEncodedArray.from_arrays([2, 4], ["a", "b"])
    table = pa.table({"source": pa.array(list("abab")).dictionary_encode(), "messages": chats, "run": runs})[1:]
    [piece] = arrow.written_out(table.schema, table.to_batches())
    piece.validate(full=True)
    assert piece.to_pylist() == table.to_pylist()


def test_a_leak_is_found_whatever_the_length_of_a_declared_class(tmp_path):
    declared = {"info": {"features": {"label": {"_type": "ClassLabel", "names": ["a" * 201, "b", "c"]}}}}
    table = pa.table({"x": np.arange(600) / 7, "code": [f"c{n % 3}" for n in range(600)], "label": np.arange(600) % 3})
    pq.write_table(table.replace_schema_metadata({"huggingface": json.dumps(declared)}), tmp_path / "a.parquet")
    assert "the label can be read from code" in outcome(tmp_path / "a.parquet")


def sample_of(table, size):
    sample = sampling.Reservoir()
    for piece in table.to_batches(size):
        sample.add(rows.RowBatch.of_arrays(table.column_names, piece.columns, "", range(len(piece))), ["row"])
    return sample.names_in(["row", "other"])


def test_a_sample_comes_from_the_whole_table_whatever_its_batches():
    table = pa.table({"row": np.arange(50_000), "other": np.arange(50_000)})
    sample = sample_of(table, 50_000)
    assert sample == sample_of(table, 700)
    assert sample["other"] == [""] * sampling.SAMPLE_ROWS
    assert np.bincount(np.array(sample["row"], int) // 5000).min() > 150
    assert sample_of(table[:30], 7)["row"] == list(map(str, range(30)))


def test_a_leak_is_found_in_a_table_that_is_sorted_by_its_class(tmp_path, monkeypatch):
    monkeypatch.setattr(sampling, "SAMPLE_ROWS", 200)
    lines = (f"{n / 7},{'AB'[n >= 4500]},{('no', 'yes')[n >= 4500]}" for n in range(6000))
    path = write_files(tmp_path, {"a.csv": "\n".join(["x,code,label", *lines])})
    assert "the label can be read from code" in outcome(path)


def test_too_many_columns_are_refused_before_any_is_examined(tmp_path, monkeypatch):
    monkeypatch.setattr("hydra_node.datasets.readers.table.MAX_COLUMNS", 3)
    monkeypatch.setattr("hydra_node.datasets.readers.profile.ColumnProfile.add", lambda *_: pytest.fail("examined"))
    assert "more than 3 columns" in outcome(write_files(tmp_path, {"a.csv": "a,b,c,label\n1,2,3,x\n4,5,6,y\n"}))


def test_a_fault_that_hashing_finds_names_the_data_in_memory():
    with pytest.raises(InvalidDataError, match=r"the Table at index 1, row 2, column 'x' cannot be read"):
        frames.to_frame(pa.table({"x": pa.array([0, 2**31 - 1], pa.date32())}), 1)
