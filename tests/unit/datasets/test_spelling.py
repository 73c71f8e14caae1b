"""Names that only a keyboard or an encoding tells apart are one class, and all others stay apart."""

import csv

import pytest

from hydra_node.datasets import combining, sharded
from hydra_node.datasets.columns import Column
from hydra_node.datasets.readers import ReadOptions
from hydra_node.datasets.readers.table import open_table
from hydra_node.evaluation.holdout import HoldoutRows
from hydra_node.protocol.campaigns.row_view import RowView
from hydra_node.protocol.campaigns.table_conversion import infer_columns, table_to_items
from hydra_node.protocol.campaigns.wanted_groups import parse_wants
from tests.support.ipfs.datasets import Memory, create, named_values

ALIKE = {
    "direction mark": ("خوب", "خوب\u200f"),
    "direction isolate": ("طبي", "\u2067طبي\u2069"),
    "byte order mark": ("maize", "\ufeffmaize "),
    "soft hyphen": ("Getreide", "Ge\u00adtreide"),
    "non-joiner": ("بی\u200cطرف", "بیطرف"),
    "emoji style": ("\u2764", "\u2764\ufe0f"),
    "apostrophe": ("ng'ambo", "ng\u2019ambo"),
    "apostrophe as a letter": ("o\u02bbzbek", "o`zbek"),
    "dash": ("18-24", "18 \u2013 24"),
    "no-break space": ("not sure", "not\u00a0sure"),
    "two spaces": ("not sure", "not  sure"),
    "space beside a sign": (">50K", "> 50K"),
    "composition": ("caf\u00e9", "cafe\u0301"),
    "mark within a composition": ("caf\u00e9", "cafe\u200d\u0301"),
    "width": ("A1", "\uff21\uff11"),
    "half width": ("ガス", "\uff76\uff9e\uff7d"),
    "ligature": ("fish", "\ufb01sh"),
    "presentation forms": ("لا", "\ufefb\u0640"),
    "chillu": ("അവ\u0d7b", "അവ\u0d28\u0d4d\u200d"),
    "sara am": ("น\u0e49\u0e33", "น\u0e4d\u0e49\u0e32"),
    "comma below": ("\u0219coală", "\u015fcoală"),
}
FLAG = "\U0001f3f4\U000e0067\U000e0062{}\U000e007f"
DIFFERENT = {
    "apostrophe or none": ("ng'ombe", "ngombe"),
    "accent": ("ọkọ", "ọkọ̀"),
    "tone": ("ข้าว", "ขาว"),
    "virama": ("അവ\u0d7b", "അവ\u0d28\u0d4d"),
    "sign": ("A+", "A-"),
    "superscript": ("m2", "m²"),
    "words": ("a part", "apart"),
    "case": ("a", "A"),
    "punctuation itself": ("'", "`"),
    "Pashto yehs": ("سړ\u06cc", "سړ\u064a"),
    "flags": (FLAG.format("\U000e0065\U000e006e\U000e0067"), FLAG.format("\U000e0073\U000e0063\U000e0074")),
}


def write(path, names):
    """Write a table in which the `names` are both an input and the label."""
    with path.open("w", encoding="utf-8", newline="") as file:
        csv.writer(file).writerows([("size", "kind", "label"), *((1, name, name) for name in names)])
    return path


@pytest.mark.parametrize(("usual", "variant"), ALIKE.values(), ids=ALIKE)
def test_spellings_of_one_name_are_one_class_under_the_more_frequent(tmp_path, usual, variant):
    found = named_values(create(write(tmp_path / "a.csv", [variant, usual, usual, "other"]))[0])
    assert found["kind"] == found["label"] == [usual, usual, usual, "other"]


@pytest.mark.parametrize("names", DIFFERENT.values(), ids=DIFFERENT)
def test_different_names_stay_apart(tmp_path, names):
    assert named_values(create(write(tmp_path / "a.csv", names), label_kind="category")[0])["label"] == list(names)


@pytest.mark.parametrize(("usual", "variant"), ALIKE.values(), ids=ALIKE)
def test_a_test_set_may_spell_a_name_otherwise(tmp_path, usual, variant):
    trained = create(write(tmp_path / "a.csv", [usual, "other"]))[0].columns
    with open_table(write(tmp_path / "b.csv", [variant, variant, usual]), ReadOptions(), print) as table:
        rows = HoldoutRows.read(table, trained)
        assert rows.classes == [usual] * 3 and not rows.warnings(0)
        assert len(set(rows.groupings(["kind"])[0])) == 1


def test_a_campaign_collects_each_name_in_one_spelling(tmp_path):
    usual, variant = ALIKE["apostrophe"]
    with open_table(write(tmp_path / "a.csv", [usual, "other"]), ReadOptions(), print) as table:
        view = RowView(infer_columns(table, wants=[f"label={variant}"]))
    assert view.class_names == (usual, "other")
    [want] = parse_wants([f"label={variant},kind={variant}"], view)
    assert [each.value for each in want.conditions] == [usual, usual]
    submission = f"size,kind,label\n1,{variant},{variant}\n1,n'y,other\n1,n\u2019y,other\n"
    (tmp_path / "b.csv").write_text(submission, encoding="utf-8")
    with open_table(tmp_path / "b.csv", ReadOptions(), print) as table:
        rows = [view.cells(item) for _, item in table_to_items(table, view.columns)]
    assert [(row["kind"], row["label"]) for row in rows] == [(usual, usual), ("n'y", "other"), ("n'y", "other")]


def stored(ipfs, names, first=0):
    columns = [Column("x", "number"), Column("label", "category", "label", names=names)]
    rows = [{"x": float(first + index), "label": index} for index in range(len(names))]
    return sharded.open_dataset(ipfs, sharded.write(ipfs, columns, rows, license_name="none"))


def test_a_stored_dataset_keeps_its_classes_and_a_test_set_finds_them(tmp_path):
    names = (*ALIKE["apostrophe"], "rain\u200f")
    data = stored(Memory(), names)
    assert named_values(data)["label"] == list(names)
    (tmp_path / "a.csv").write_text("x,label\n" + "".join(f"1,{name}\n" for name in names), encoding="utf-8")
    with open_table(tmp_path / "a.csv", ReadOptions(), print) as table:
        assert HoldoutRows.read(table, data.columns).classes == list(names)


def test_combined_datasets_share_a_class():
    ipfs = Memory()
    usual, variant = ALIKE["apostrophe"]
    sources = {"a": stored(ipfs, (usual, "b")), "b": stored(ipfs, ("c", variant), first=2)}
    combined = sharded.open_dataset(ipfs, combining.combine(ipfs, sources, print))
    assert named_values(combined)["label"] == [usual, "b", "c", usual]


def test_skipping_a_name_skips_all_its_spellings(tmp_path):
    path = write(tmp_path / "a.csv", ["don't know", "don\u2019t know", "yes", "no"])
    assert named_values(create(path, skip_rows=("label=don't know",))[0])["label"] == ["yes", "no"]


@pytest.mark.parametrize("names", [DIFFERENT["words"], DIFFERENT["Pashto yehs"], ("cat", "\u0441at")])
def test_names_that_look_alike_but_may_differ_are_pointed_out(tmp_path, names):
    assert "WARNING: names that look alike" in create(write(tmp_path / "a.csv", names))[1]
