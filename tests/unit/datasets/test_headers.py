"""A table's header is found below titles and comments, and a first row of data is never taken for it."""

import csv
import io

import openpyxl
import pytest

from hydra_node.datasets import audio
from hydra_node.datasets.errors import InvalidDataError
from hydra_node.models.exported import small_model
from tests.support.ipfs.datasets import create, named_values, picture, write_files
from tests.support.recordings import tone

TEXTS = [f"the bus to {town} is late again" for town in ("Moshi", "Tanga", "Lindi", "Mbeya", "Kigoma", "Arusha")]
LABELS = ["news", "chat"] * 3
CLIP = audio.encode(tone(seconds=0.1))
RECORDINGS: dict[str, str | bytes] = {f"wavs/r{n}.wav": CLIP for n in range(6)}
ABOVE = {
    "title": [["Messages"]],
    "title and blank line": [["Messages of March"], []],
    "blank lines": [[], [""], []],
    "title like a column": [["Sentiment"]],
    "several titles": [["Our club"], ["Messages; all of them | 2024"], [], ["Do not edit"]],
    "a long preface": [[f"note {n}"] for n in range(40)],
    "comments": [["# Exported on Monday"], ["#"], ['# by the 5" phone']],
    "many comments": [[f"# note {n}"] for n in range(250)],
    "comment as wide as the table": [["# Exported on Monday", " by Ann"]],
    "fields": [["Exported:", "2024-03-01"], ["Speaker:", "Ann"], []],
}


def save(folder, form, rows, stem="table"):
    """Write rows as a workbook, or delimited by the first character of `form`, which may ask for padding."""
    if form == "xlsx":
        book = openpyxl.Workbook()
        for row in rows:
            book.active.append(row)
        book.save(folder / f"{stem}.xlsx")
        return folder / f"{stem}.xlsx"
    width = len(rows[-1]) if form.endswith("padded") else 0
    csv.writer(file := io.StringIO(), delimiter=form[0]).writerows(row + [""] * (width - len(row)) for row in rows)
    return write_files(folder, {f"{stem}.{'tsv' if form[0] == chr(9) else 'csv'}": file.getvalue()})


@pytest.mark.parametrize("form", [",", ", padded", ";", "; padded", "\t", "|", "xlsx"])
@pytest.mark.parametrize("above", ABOVE)
@pytest.mark.parametrize("header", [["text", "label"], ["ujumbe", "aina"]], ids=["usual", "named"])
def test_lines_above_the_header_are_left_out(tmp_path, form, above, header):
    path = save(tmp_path, form, [*ABOVE[above], header, *map(list, zip(TEXTS, LABELS, strict=True))])
    data, report = create(path, **({} if "label" in header else {"label": "aina"}))
    assert named_values(data) == dict(zip(header, [TEXTS, LABELS], strict=True))
    assert ("above the header" in report) == (above != "blank lines")


@pytest.mark.parametrize("form", [",", "\t", "xlsx"])
@pytest.mark.parametrize("above", [*ABOVE.values(), [["Recordings of March", " all speakers"]]])
def test_a_list_of_recordings_may_have_a_title(tmp_path, form, above):
    rows = [[f"wavs/r{n}.wav", text] for n, text in enumerate(TEXTS)]
    save(write_files(tmp_path, RECORDINGS), form, [*above, ["file_name", "text"], *rows], "metadata")
    assert named_values(create(tmp_path)[0])["text"] == TEXTS


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("Harvest, 2024\n\nkg;mm;label\n1,5;2,5;a\n3,5;4,5;b\n", {"kg": [1.5, 3.5], "mm": [2.5, 4.5]}),
        ("Prices, March, 2024\nbei,label\n1,a\n2,b\n", {"bei": [1, 2]}),
        ('# by Ann,"our clerk\ntext,label\nhi,a\n', {"text": ["hi"]}),
        ("gbolohun\nYes, sir\nNo, madam\n", {"gbolohun": ["Yes, sir", "No, madam"]}),
        ("For March\n\ngbolohun\nCome in\nGo\n", {"gbolohun": ["Come in", "Go"]}),
        ("Farm,Moshi\nkg,mm,days,label\n1,2,3,a\n4,5,6,b\n", {"kg": [1, 4]}),
        ("Size,,Rain,\nkg,cm,mm,label\n1,2,3,a\n4,5,6,b\n", {"cm": [2, 5]}),
        ("# of rooms,label\n3,a\n4,b\n", {"# of rooms": [3, 4]}),
        ("#,text,label\n#1,hi,question\n#2,yes,answer\n", {"text": ["hi", "yes"]}),
        ("text,label\n#rain again,a\n# sun,b\n", {"text": ["#rain again", "# sun"]}),
        (",gbolohun\n0,it has been raining all day long\n", {"gbolohun": ["it has been raining all day long"]}),
        ("2019,2020,label\n5,7,a\n2019,8,b\n", {"2019": [5, 2019]}),
        ("sentence\nYes, sir\nNo, madam\n", {"sentence": ["Yes, sir", "No, madam"]}),
        ("gbolohun\nYes, sir\nNo, no, no\nWell, go\nGo\n", {"gbolohun": ["Yes, sir", "No, no, no", "Well, go", "Go"]}),
        ("For March\n\nsentence\nYes, sir\nGo\n", {"sentence": ["Yes, sir", "Go"]}),
        ("# For March, by Ann\ngbolohun\nYes\nGo\n", {"gbolohun": ["Yes", "Go"]}),
        (
            "english\nhouse\ntree\nriver\nroad\ntext\nsun\n",
            {"english": ["house", "tree", "river", "road", "text", "sun"]},
        ),
        ('label, text\na, "Yes, sir"\nb, Go\n', {"text": ["Yes, sir", "Go"]}),
    ],
)
def test_the_header_is_told_from_the_lines_around_it(tmp_path, text, expected):
    found = named_values(create(write_files(tmp_path, {"a.csv": text}))[0])
    assert {name: found[name] for name in expected} == expected


def test_a_title_does_not_hide_a_row_with_too_many_fields(tmp_path):
    with pytest.raises(InvalidDataError, match="line 4: 3 fields, but the header has 2"):
        create(write_files(tmp_path, {"a.csv": "Messages\ntext,label\nhi,a\nyes, sir,b\n"}))


@pytest.mark.parametrize(
    ("name", "line"),
    [
        ("metadata.csv", "r{0}|{1}|{1}"),
        ("metadata.csv", "r{0}|{1}"),
        ("metadata.csv", "wavs/r{0}.wav,{1}"),
        ("list.tsv", "{1}\tr{0}.wav"),
        ("list.txt", "wavs/r{0}.wav|{1}"),
    ],
)
def test_a_list_of_recordings_and_transcripts_needs_no_header(tmp_path, name, line):
    lines = "\n".join(line.format(*each) for each in enumerate(TEXTS))
    data, report = create(write_files(tmp_path, RECORDINGS | {name: lines}))
    assert named_values(data)["text"] == TEXTS and "has no header" in report


@pytest.mark.parametrize("texts", [["start", "stop"], ["yes, yes, go", "no, no, wait"]])
def test_transcripts_are_mistaken_neither_for_a_header_nor_for_columns(tmp_path, texts):
    lines = "\n".join(f"r{n}.wav|{text}" for n, text in enumerate(texts))
    assert named_values(create(write_files(tmp_path, RECORDINGS | {"metadata.csv": lines}))[0])["text"] == texts


@pytest.mark.parametrize("form", [",", "xlsx"])
@pytest.mark.parametrize(
    "row",
    [
        lambda n: [TEXTS[n], LABELS[n]],
        lambda n: [TEXTS[n], ["question", "answer"][n % 2]],
        lambda n: [5.1 + n, 3.5 - n, f"kind {n}"],
        lambda n: [f"r{n}.wav", f"speaker {n}", TEXTS[n]],
        lambda n: [f"r{n}.wav", n + 0.5],
        lambda n: [f"r{n}.wav", ["ann", "bo"][n % 2]],
        lambda n: [f"{n}.png", f"kind {n}"],
    ],
    ids=["classes", "classes like columns", "numbers", "speakers", "durations", "names", "photos"],
)
def test_any_other_table_without_a_header_is_refused(tmp_path, form, row):
    write_files(tmp_path, RECORDINGS | {f"{n}.png": picture() for n in range(6)})
    with pytest.raises(InvalidDataError, match=r"has no header.*add a first row"):
        create(save(tmp_path, form, [row(n) for n in range(6)]))


@pytest.mark.parametrize("below", ["# total: 6; checked", "# end of export\n\n# by Ann\n"])
def test_comments_below_a_table_are_left_out(tmp_path, below):
    rows = [f"{text};{label}" for text, label in zip([*TEXTS[:5], "# 1 in town"], LABELS, strict=True)]
    table = write_files(tmp_path, {"table.csv": "\n".join(["text;label", *rows, below])})
    data, report = create(table)
    assert named_values(data)["label"] == LABELS and "comments below the table in line 8" in report


def test_elans_export_is_not_read_as_running_text(tmp_path):
    table = write_files(tmp_path, {"story.txt": "Begin Time - ss.msec\tEnd Time - ss.msec\tdefault\n0.1\t0.9\tsix\n"})
    with pytest.raises(InvalidDataError, match="whose recording is not in the folder"):
        create(table)


@pytest.mark.parametrize("above", ["", "Sales;;\n", "Sales of the day\n# by Ann, 2024\n\n"])
def test_an_exported_model_reads_a_table_below_its_titles(tmp_path, above):
    table = write_files(tmp_path, {"table.csv": f"{above}Day;kg;label\nMon;2,5;a\n"})
    assert small_model.read_table(table, "day").to_dict("records") == [{"Day": "Mon", "kg": "2,5", "label": "a"}]
