"""A file that exceeds a limit is refused before it is expanded, with a message that names the limit or the cause."""

import io
import json

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from hydra_node.datasets import audio
from hydra_node.datasets.errors import InvalidDataError
from hydra_node.datasets.readers.parsing import arrow, formats, parquet_sizes, thrift
from hydra_node.datasets.readers.speech import annotation_files
from tests.support.annotations import eaf, srt, textgrid
from tests.support.ipfs.datasets import create, write_files


def repeated(count, size, kind=None):
    return pa.DictionaryArray.from_arrays(np.zeros(count, np.int32), pa.array(["a" * size], kind))


def in_second_row(cells):
    return pa.ListArray.from_arrays([0, 0, len(cells), len(cells)], cells)


def opaque(cells):
    return pa.ExtensionArray.from_storage(pa.opaque(cells.type, "thing", "vendor"), cells)


def parquet(folder, column, **options):
    table = pa.table({"label": np.arange(len(column)) % 2, "tags": column})
    pq.write_table(table, folder / "a.parquet", **options)
    return folder / "a.parquet"


@pytest.fixture
def unexpanded(monkeypatch):
    monkeypatch.setattr(pq.ParquetFile, "iter_batches", lambda *_, **__: pytest.fail("the rows were expanded"))


LISTS = {
    "strings": in_second_row,
    "objects": lambda cells: in_second_row(pa.StructArray.from_arrays([cells.indices, cells], ["number", "name"])),
    "lists": lambda cells: in_second_row(pa.ListArray.from_arrays(range(0, len(cells) + 1, 10), cells)),
    "map": lambda cells: pa.MapArray.from_arrays([0, 0, len(cells), len(cells)], cells.indices, cells),
    "opaque": lambda cells: opaque(in_second_row(cells)),
}


@pytest.mark.usefixtures("unexpanded")
@pytest.mark.parametrize("store_schema", [False, True])
@pytest.mark.parametrize("nest", LISTS.values(), ids=LISTS)
def test_a_list_of_one_repeated_string_is_refused_by_its_row(tmp_path, nest, store_schema):
    file = parquet(tmp_path, nest(repeated(1000, 100_000)), store_schema=store_schema)
    with pytest.raises(InvalidDataError, match=r"row 2 expands to 100,000,000 bytes in column 'tags'.*64 MiB"):
        create(file)


@pytest.mark.usefixtures("unexpanded")
def test_a_list_of_one_repeated_number_is_refused(tmp_path, monkeypatch):
    monkeypatch.setattr(parquet_sizes, "MAX_ROW_BYTES", 2**20)
    with pytest.raises(InvalidDataError, match=r"in column 'tags'.*at most 1 MiB"):
        create(parquet(tmp_path, in_second_row(pa.array(np.zeros(500_000)))))


@pytest.mark.usefixtures("unexpanded")
@pytest.mark.parametrize("wrap", [opaque, lambda cells: cells])
def test_rows_that_repeat_a_long_string_are_refused_whatever_their_type(tmp_path, wrap):
    with pytest.raises(InvalidDataError, match="expands over 2000 times"):
        create(parquet(tmp_path, wrap(repeated(2000, 100_000))))


def test_an_opaque_dictionary_counts_by_its_rows():
    batch = pa.record_batch({"tags": opaque(repeated(10, 1000))})
    [written] = arrow.written_out(batch.schema, [batch])
    assert written.get_total_buffer_size() > 10_000 and written.to_pylist() == batch.to_pylist()


@pytest.mark.parametrize("kind", [pa.string(), pa.large_string(), pa.string_view(), pa.binary(), pa.json_()], ids=str)
@pytest.mark.parametrize("options", [{}, {"row_group_size": 2}, {"data_page_version": "2.0"}], ids=str)
def test_strings_of_each_type_are_measured(tmp_path, monkeypatch, kind, options):
    monkeypatch.setattr(parquet_sizes, "MAX_ROW_BYTES", 100)
    lists = pa.ListArray.from_arrays([0, 2, None, 2, 5], pa.array(["11", None, "11", "3333", "11"]).cast(kind))
    file = parquet(tmp_path, lists, **options)
    assert parquet_sizes.measure(file, 10**6) == (10 + 7 * 4, 8)


@pytest.mark.parametrize("cells", [[None, None], [[], None], [[None], []]], ids=str)
def test_a_column_without_any_string_is_measured(tmp_path, monkeypatch, cells):
    monkeypatch.setattr(parquet_sizes, "MAX_ROW_BYTES", 10)
    file = parquet(tmp_path, pa.array(cells, pa.list_(pa.string())))
    assert parquet_sizes.measure(file, 10**6) == (8, 0)


def test_a_footer_is_decoded_as_pyarrow_decodes_it(tmp_path):
    content = parquet(tmp_path, pa.array(range(-20, 20)), row_group_size=2).read_bytes()
    footer = content[-8 - int.from_bytes(content[-8:-4], "little") : -8]
    fields = thrift.read_struct(io.BytesIO(footer))
    assert (fields[3], len(fields[4]), fields[6].decode()) == (
        40,
        20,
        pq.read_metadata(tmp_path / "a.parquet").created_by,
    )
    with pytest.raises(ValueError, match="cut off"):
        thrift.read_struct(io.BytesIO(footer[:-1]))


def nested_rows(opening, closing, depth):
    rows = [json.dumps({"text": f"row [{n}", "label": n % 2, "more": None}) for n in range(6)]
    rows[3] = rows[3].replace("null", opening * depth + "1" + closing * depth)
    return rows


@pytest.mark.parametrize("depth", [formats.MAX_JSON_DEPTH, 5000, 200_000])
@pytest.mark.parametrize("brackets", [("[", "]"), ('{"a":', "}")], ids=["lists", "objects"])
@pytest.mark.parametrize("form", ["a.jsonl", "a.json", "array.json"])
def test_deep_json_is_refused_by_its_line(tmp_path, form, brackets, depth):
    rows = nested_rows(*brackets, depth)
    text = "[" + ",\n".join(rows) + "]" if form == "array.json" else "\n".join(rows)
    with pytest.raises(InvalidDataError, match=r"line 4: .* nested too deeply.*at most 100 levels"):
        create(write_files(tmp_path, {form: text}))


def test_json_at_the_limit_is_read(tmp_path):
    text = "\n".join(nested_rows('{"a":', "}", formats.MAX_JSON_DEPTH - 1))
    assert len(create(write_files(tmp_path, {"a.jsonl": text}), text="text", label="label")[0]) == 6


SOUND = audio.encode(np.random.default_rng(0).normal(0, 3000, 3 * audio.SAMPLE_RATE).astype(np.int16))
SAID = [(n, n + 1, f"ba na {n}") for n in range(1200)]
ANNOTATIONS = {"a.eaf": eaf({"name": "tx", "texts": SAID}), "a.TextGrid": textgrid({"tx": SAID}), "a.srt": srt(SAID)}


@pytest.mark.parametrize("name", ANNOTATIONS)
def test_parts_that_a_recording_lacks_are_not_tried_one_by_one(tmp_path, name):
    folder = write_files(tmp_path, {"a.wav": SOUND, name: ANNOTATIONS[name]})
    with pytest.raises(
        InvalidDataError, match=rf"a.wav lacks most parts of .*{name}: it ends at 0:03.0.*skip-unusable"
    ):
        create(folder)
    data, report = create(folder, skip_unusable=True)
    assert [row["text"] for row in data] == ["ba na 0", "ba na 1", "ba na 2"]
    assert "1,197 annotation(s) after the end of their recording" in str(report)


def test_a_large_elan_file_is_compared_with_its_recording_before_it_is_parsed(tmp_path, monkeypatch):
    monkeypatch.setattr(annotation_files, "_LARGE_BYTES", 1000)
    monkeypatch.setattr(annotation_files, "parse", lambda *_: pytest.fail("it was parsed"))
    with pytest.raises(InvalidDataError, match=r"story\.wav lacks most parts.*go on to 20:00"):
        create(write_files(tmp_path, {"story.wav": SOUND, "a.eaf": ANNOTATIONS["a.eaf"]}))
