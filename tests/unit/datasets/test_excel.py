"""Workbooks are read as Excel shows them, and hostile ones are refused."""

import io
import tracemalloc
import zipfile
from datetime import date

import openpyxl
import pytest

from hydra_node.datasets.errors import InvalidDataError
from hydra_node.datasets.readers.parsing import archives, excel
from tests.support.ipfs.datasets import create, named_values


def workbook(folder, old=b"<f>1+2</f>", new=b"<f>1+2</f><v>3</v>"):
    """Write an empty sheet and two tables, with a replacement in their XML that by default calculates the formula."""
    book = openpyxl.Workbook()
    sales: list[list[object]] = [
        ["Our sales"],
        [],
        ["day", "zip", "sum", "label"],
        [date(1970, 1, 2), 501, "=1+2", "a"],
        [None, 7, 1.5, "b"],
    ]
    notes: list[list[object]] = [["text"], ["hi"]]
    for title, rows in {"Sales": sales, "Notes": notes}.items():
        sheet = book.create_sheet(title)
        for row in rows:
            sheet.append(row)
    book["Sales"]["B4"].number_format = book["Sales"]["A5"].number_format = "00000"
    book.save(file := io.BytesIO())
    with zipfile.ZipFile(file) as saved, zipfile.ZipFile(folder / "a.xlsx", "w", zipfile.ZIP_DEFLATED) as edited:
        for name in saved.namelist():
            edited.writestr(name, saved.read(name).replace(old, new))
    return folder / "a.xlsx"


def test_cells_and_sheets(tmp_path):
    path = workbook(tmp_path)
    data, report = create(path)
    assert named_values(data) == {"day": [86_400, None], "zip": ["00501", "7"], "sum": [3, 1.5], "label": ["a", "b"]}
    assert "reading the sheet 'Sales', but not Sheet, Notes" in report
    assert named_values(create(path, sheet="Notes")[0]) == {"text": ["hi"]}
    with pytest.raises(InvalidDataError, match="no sheet 'Other'"):
        create(path, sheet="Other")


@pytest.mark.parametrize(
    ("old", "new", "reason"),
    [
        (b"", b"", "the formula in C4 has no saved result"),
        (b"Our sales", b" " * 5_000_000, "bomb"),
        (b"<sheetData>", b"<sheetData>" + b'<row><c r="XFD1" t="str"/></row>' * 1000, "bomb"),
        (b"<worksheet", b'<!DOCTYPE a [<!ENTITY b "c">]><worksheet', "invalid XML"),
    ],
    ids=["uncalculated", "compressed", "far cells", "entities"],
)
def test_refusals(tmp_path, monkeypatch, old, new, reason):
    monkeypatch.setattr(archives, "FREE_BYTES", 100_000)
    with pytest.raises(InvalidDataError, match=reason):
        create(workbook(tmp_path, old, new))


@pytest.mark.parametrize(
    ("end", "filler"),
    [(b"</row></sheetData>", b"<c/>"), (b"</sheetData>", b"<x/>"), (b"</cellXfs>", b"<xf/>")],
    ids=["cells in a row", "other elements", "styles"],
)
def test_a_huge_part_is_refused_before_it_is_built(tmp_path, monkeypatch, end, filler):
    monkeypatch.setattr(excel, "_MAX_ELEMENTS", 20_000)
    path = workbook(tmp_path, end, filler * 2_000_000 + end)
    tracemalloc.start()
    try:
        with pytest.raises(InvalidDataError, match="bomb: too many cells in a row"):
            create(path, sheet="Notes")
        _, peak = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert peak < 20_000_000


def test_only_the_elements_of_one_row_count_against_the_limit(tmp_path, monkeypatch):
    monkeypatch.setattr(excel, "_MAX_ELEMENTS", 500)
    book = openpyxl.Workbook()
    for number in range(1000):
        book.active.append([f"text {number}"])
    book.save(tmp_path / "a.xlsx")
    assert len(list(excel.read_rows(tmp_path / "a.xlsx", "", print))) == 1000


def test_a_cover_sheet_is_not_taken_for_the_table(tmp_path):
    book = openpyxl.Workbook()
    book.active.append(["About this file"])
    book.active.append(["Exported on Monday"])
    book.save(tmp_path / "a.xlsx")
    assert named_values(create(tmp_path / "a.xlsx")[0]) == {"About this file": ["Exported on Monday"]}
    sheet = book.create_sheet("Messages")
    sheet.append(["text", "label"])
    sheet.append(["hi", "chat"])
    book.save(tmp_path / "a.xlsx")
    assert named_values(create(tmp_path / "a.xlsx")[0]) == {"text": ["hi"], "label": ["chat"]}


def test_a_number_format_cannot_inflate_its_cells(tmp_path):
    book = openpyxl.Workbook()
    book.active.append(["text"])
    book.active.append([7])
    book.active["A2"].number_format = "0" * 10_000
    book.save(tmp_path / "a.xlsx")
    assert list(excel.read_rows(tmp_path / "a.xlsx", "", print)) == [(1, ["text"]), (2, [7])]
