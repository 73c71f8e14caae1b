"""Labels of every kind are read as what they mean, and refused where that is unclear."""

import json

import pytest

from hydra_node.datasets import exporting
from hydra_node.datasets.errors import InvalidDataError
from hydra_node.datasets.readers import ReadOptions
from hydra_node.datasets.readers.table import open_table
from tests.support.ipfs.datasets import create, named_values, write_files


def labeled(*labels, name="label") -> list[dict]:
    return [{"text": "hi", name: label} for label in labels]


@pytest.fixture
def read(tmp_path):
    def read(rows, **options):
        files = {"a.csv": rows} if isinstance(rows, str) else {"a.json": json.dumps(rows)}
        return create(write_files(tmp_path, files), keep_unused=False, **options)[0]

    return read


WORDS, TAGS = ["Ann", "isn't", ","], ["B-PER", "O", "O"]


@pytest.mark.parametrize(
    ("rows", "options", "kind", "expected"),
    [
        (labeled(["a"], "['b']", "c", [7]), {}, "category", ["a", "b", "c", "7"]),
        (labeled("Food, drink", "Travel"), {}, "category", ["Food, drink", "Travel"]),
        (labeled("very good", "good", "bad"), {}, "category", ["very good", "good", "bad"]),
        (labeled("a,b", "a", "b"), {"label_kind": "category"}, "category", ["a,b", "a", "b"]),
        (labeled("7%", "19%"), {}, "category", ["7%", "19%"]),
        (labeled(1, 5, name="rating"), {}, "category", ["1", "5"]),
        (labeled("spam", "ham", name="target"), {}, "category", ["spam", "ham"]),
        ("size,label\n3,1\n4,5\n", {"label_kind": "number"}, "number", [1, 5]),
        ("size,score\n3,0.5\n7,4\n", {}, "number", [0.5, 4]),
        ("size;label\n3;1,5\n", {"label_kind": "number"}, "number", [1.5]),
    ],
)
def test_labels_are_read_and_survive_an_export(read, tmp_path, rows, options, kind, expected):
    data = read(rows, **options)
    label = data.columns[-1]
    assert (label.role, label.kind, named_values(data)[label.name]) == ("label", kind, expected)
    exporting.export_parquet(data, tmp_path / "out.parquet")
    assert named_values(create(tmp_path / "out.parquet", **options)[0]) == named_values(data)


@pytest.mark.parametrize(
    ("row", "options"),
    [
        ({"source": "cat", "target": "Katze"}, {}),
        ({"input_text": "cat", "target_text": "Katze"}, {}),
        ({"source": "web", "article": "cat", "highlights": "Katze"}, {}),
        ({"en": "cat", "de": "Katze"}, {"prompt": "en", "completion": "de"}),
        ({"translation": {"de": "Katze", "en": "cat"}}, {"prompt": "translation.en", "completion": "translation.de"}),
    ],
)
def test_sources_and_targets(read, row, options):
    data = read([row], **options)
    assert {c.role: named_values(data)[c.name] for c in data.columns} == {"prompt": ["cat"], "completion": ["Katze"]}


def test_the_score_of_a_corpus_with_metadata_is_no_label(read):
    assert named_values(read("text,url,date,score\nhi,u,d,0.5\n")) == {"text": ["hi"]}


@pytest.mark.parametrize(
    ("rows", "reason"),
    [
        (labeled("1,2", "1", "2"), "a number or a list"),
        ([{"size": n % 7, "label": n} for n in range(1000, 9000, 100)], "80 different whole numbers.*regression"),
        (labeled(*(f"answer{n}" for n in range(30))), "its own label"),
        (labeled(*(f"${n % 30}.50" for n in range(60))), "number with a unit.*regression"),
        (labeled(*(f"{n % 30} %" for n in range(60))), "number with a unit"),
        (labeled(["a"], None), "row 2.*no label"),
        (labeled([[0, 2, "PER"]]), "a tag for each word.*row 1"),
        ("anchor,positive\na,b\n", "embeddings, which Hydra does not support.*language modeling"),
        ("path,sentence\na.mp3,hello\n", "names files such as 'a.mp3', but none was found"),
        ([{"audio": {"array": [0.1]}, "text": "hello"}], "speech"),
    ],
)
def test_unclear_and_unsupported_data_is_refused(read, rows, reason):
    with pytest.raises(InvalidDataError, match=reason):
        read(rows)


@pytest.mark.parametrize(
    ("rows", "options"),
    [
        ("sentence1,sentence2,score\na,b,0.5\nc,d,4\n", {}),
        (labeled(*range(1000, 9000, 100)), {}),
        (labeled(*range(100), name="score"), {}),
        (labeled(1, 5), {"label_kind": "number"}),
    ],
)
def test_a_number_is_predicted_from_texts(read, rows, options):
    label = read(rows, **options).columns[-1]
    assert (label.role, label.kind) == ("label", "number")


@pytest.mark.parametrize("options", [{}, {"label_kind": "category"}])
@pytest.mark.parametrize(
    "row",
    [
        {"id": 1, "tokens": WORDS, "pos_tags": [1, 2, 3], "ner_tags": TAGS},
        {"tokens": str(WORDS), "tags": str(TAGS)},
        {"sentence": " ".join(WORDS), "labels": " ".join(TAGS)},
        {"words": WORDS, "labels": [1, 0, 0]},
    ],
)
def test_tags_of_words_are_not_read_as_classes(read, row, options):
    with pytest.raises(InvalidDataError, match=r"a tag for each.*not support.*classification.*--completion"):
        read([row], **options)


@pytest.mark.parametrize(
    ("rows", "options"),
    [
        ('text,label\nw,"b, a"\nx,a\ny,b\n', {}),
        (labeled("a|b", "a", "b", name="genres"), {}),
        (labeled("a b", "a", "b"), {}),
        (labeled("1,2,3", "1", "2"), {}),
        (labeled(["a", "b"], ["a"], []), {}),
        (labeled("['a' 'b']", "a"), {"label_kind": "category"}),
        (labeled([0, 1, 1], [1.0, 0, 0]), {}),
        ("text,a,b\nw,1,1\nx,1,0\n", {"label": "a,b"}),
    ],
)
def test_several_labels_are_not_read_as_one_class(read, rows, options):
    with pytest.raises(InvalidDataError, match=r"several labels.*not support.*classification.*one (class|column)"):
        read(rows, **options)


def test_a_further_file_cannot_turn_lists_into_classes(read, tmp_path):
    known = read(labeled("a", "b")).columns
    path = write_files(tmp_path / "more", {"b.csv": "text,label\nhi,\"['a', 'b']\"\n"})
    with open_table(path, ReadOptions(), print) as table, pytest.raises(InvalidDataError, match="several labels"):
        table.columns_like(known)


def test_fractions_are_no_classes(read):
    with pytest.raises(InvalidDataError, match=r"line 2, column 'label'.*whole numbers"):
        read("a,label\n1,0.5\n", label_kind="category")


def test_recordings_with_transcripts_are_not_read_as_text(tmp_path):
    with pytest.raises(InvalidDataError, match="speech"):
        create(write_files(tmp_path, {"1.wav": "RIFF", "1.txt": "hello"}))


@pytest.mark.parametrize("null", ["NaN", "nan", "NULL", "null", "<NA>", "#N/A", "\\N"])
@pytest.mark.parametrize("labels", [("a", "b", "a"), (["a"], ["b"], ["a"])], ids=["plain", "in lists"])
def test_what_exporters_write_for_a_missing_label_is_no_class(read, labels, null):
    with pytest.raises(InvalidDataError, match=r"row 4.*no label.*--skip-unlabeled"):
        read(labeled(*labels, null))
    data = read(labeled(*labels, null), skip_unlabeled=True)
    assert (len(data), data.columns[-1].names) == (3, ("a", "b"))


def test_a_missing_label_inside_a_list_is_refused(read):
    with pytest.raises(InvalidDataError, match=r"row 2.*no label"):
        read(labeled(["a"], ["NaN"]))


@pytest.mark.parametrize("name", ["NA", "None", "?"])
def test_a_class_that_may_mean_a_missing_label_causes_a_warning(tmp_path, name):
    _, report = create(write_files(tmp_path, {"a.csv": f"text,label\nx,a\ny,{name}\n"}))
    assert f"WARNING: read as classes, not as missing labels: {name}" in report
