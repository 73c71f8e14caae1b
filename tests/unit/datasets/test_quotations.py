"""A quotation that opens in one row and closes in a later one never merges those rows unnoticed."""

import csv
import io

import pytest

from hydra_node.datasets import audio
from hydra_node.datasets.errors import InvalidDataError
from tests.support.ipfs.datasets import create, named_values, write_files
from tests.support.recordings import tone

SAID = ["She called.", '"Come here.', "The rain is coming.", 'Shut the door."', "I went."]
RECORDINGS: dict[str, str | bytes] = {f"{n}.wav": audio.encode(tone(seconds=0.1)) for n in range(5)}


@pytest.mark.parametrize("delimiter", ",;\t|")
@pytest.mark.parametrize("columns", [("file_name", "text"), ("text", "file_name")])
@pytest.mark.parametrize("title", ["", "Stories\n"])
def test_each_recording_keeps_its_own_transcript(tmp_path, delimiter, columns, title):
    rows = [{"file_name": f"{n}.wav", "text": text} for n, text in enumerate(SAID)]
    lines = [columns, *([row[name] for name in columns] for row in rows)]
    write_files(tmp_path, RECORDINGS | {"metadata.csv": title + "\n".join(map(delimiter.join, lines))})
    assert named_values(create(tmp_path)[0])["text"] == SAID


def test_a_quotation_may_open_in_the_first_line_of_a_list_without_a_header(tmp_path):
    lines = "".join(f"{n}.wav,{text}\n" for n, text in enumerate(SAID[1:]))
    assert named_values(create(write_files(tmp_path, RECORDINGS | {"metadata.csv": lines}))[0])["text"] == SAID[1:]


def test_a_quotation_that_never_closes_is_refused(tmp_path):
    with pytest.raises(InvalidDataError, match="line 1: a quotation mark does not enclose"):
        create(write_files(tmp_path, {"a.csv": '"Our messages\ntext,label\nhi,a\nyes,b\n'}))


def test_recordings_that_are_named_without_a_suffix_keep_their_transcripts(tmp_path):
    lines = "".join(f"{n},{text}\n" for n, text in enumerate(SAID))
    write_files(tmp_path, RECORDINGS | {"metadata.csv": "file_name,text\n" + lines})
    assert named_values(create(tmp_path)[0])["text"] == SAID


@pytest.mark.parametrize("other", [lambda n: ["news", "chat"][n % 2], lambda n: 10 * n, "s{}".format])
def test_a_cell_whose_lines_look_like_rows_is_refused(tmp_path, other):
    lines = "".join(f"{text},{other(n)}\n" for n, text in enumerate([*SAID, "Yes."]))
    with pytest.raises(InvalidDataError, match=r"line 3: a quotation mark .* line 5.*\.xlsx"):
        create(write_files(tmp_path, {"a.csv": "text,label\n" + lines}))


def test_a_cell_that_may_be_several_rows_is_named(tmp_path):
    lines = "".join(f"{word},{text}\n" for word, text in zip("abcde", SAID, strict=True))
    assert "one row of lines 3 to 5" in create(write_files(tmp_path, {"a.csv": "prompt,completion\n" + lines}))[1]


@pytest.mark.parametrize("delimiter", ",;\t|")
def test_cells_of_several_lines_that_a_program_wrote_stay_whole(tmp_path, delimiter):
    texts = ["Dear Ann, hello\nand goodbye", "one\n\ntwo", 'He said "go,\nnow"', "a;b|c\td", "see\na.wav"]
    csv.writer(file := io.StringIO(), delimiter=delimiter).writerows(
        [("text", "label"), *zip(texts, "ababa", strict=True)]
    )
    assert named_values(create(write_files(tmp_path, {"a.csv": file.getvalue()}))[0])["text"] == texts


def test_a_typed_list_of_sentences_keeps_its_quotation_marks(tmp_path):
    texts = ['"Come in," said my aunt.', '"Thank you."', "We sat down."]
    assert named_values(create(write_files(tmp_path, {"a.csv": "\n".join(["text", *texts])}))[0]) == {"text": texts}
