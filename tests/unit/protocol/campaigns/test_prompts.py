"""Prompts are read from the sponsor's file, and come back unchanged with their answers."""

from pathlib import Path

import numpy as np
import pytest
from PIL import Image

from harness.lots import to_items
from hydra_node import CampaignRequest, HydraError
from hydra_node.campaigns.contributing.workflow import read_items
from hydra_node.campaigns.prompts import read_prompts
from hydra_node.datasets import audio
from hydra_node.datasets.items import Cells
from hydra_node.datasets.readers import ReadOptions
from hydra_node.datasets.readers.table import open_table
from hydra_node.protocol.campaigns.prompts import Prompts
from hydra_node.protocol.campaigns.row_view import RowView
from hydra_node.protocol.campaigns.table_conversion import infer_columns
from tests.support.csv_files import write_rows
from tests.support.recordings import tone

EXAMPLE = [{"question": "Why?", "answer": "Because."}]


@pytest.fixture(autouse=True)
def folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


def post(examples: list[Cells], posted: list[Cells] | Path) -> Prompts:
    with open_table(write_rows(Path("reference.csv"), examples), ReadOptions(), print) as table:
        view = RowView(infer_columns(table))
        reference = to_items(table, view.columns)
    source = posted if isinstance(posted, Path) else write_rows(Path("prompts.csv"), posted)
    with open_table(source, ReadOptions(), print, publishes=True) as table:
        return read_prompts(table, view, reference)


def submit(path: Path, prompts: Prompts) -> list[Cells]:
    with open_table(path, ReadOptions(), print, publishes=True) as table:
        return list(map(prompts.view.cells, read_items(table, prompts.view, prompts)))


def answer(prompts: Prompts, rows: list[Cells]) -> list[Cells]:
    return submit(write_rows(Path("answers.csv"), rows), prompts)


def test_each_question_is_posted_once_and_unchanged() -> None:
    questions = ["=1+1", "007", "ما اسمك؟", "Two\nlines?", "Much longer than any example? " * 20]
    prompts = post(EXAMPLE, [{"Question": each, "answer": ""} for each in questions * 2])
    rows = [{"question": each, "answer": "No idea."} for each in questions]
    assert len(prompts) == len(questions) and answer(prompts, rows) == rows


def test_rows_keep_their_numbers_and_gaps() -> None:
    examples = [{"size": 1.5, "color": "red", "label": "a"}, {"size": 2.5, "color": "red", "label": "b"}]
    posted = [{"size": 0.1234567890123456, "color": "tan"}, {"size": "", "color": "red"}]
    rows = answer(post(examples, posted), [row | {"label": "b"} for row in posted])
    assert {row["size"] for row in rows} == {0.1234567890123456, None}


def test_a_folder_of_photos_is_labeled() -> None:
    Path("photos").mkdir()
    for number, pixels in enumerate(np.random.default_rng(1).integers(256, size=(3, 30, 20, 3), dtype="u1")):
        Image.fromarray(pixels).save(f"photos/{number}.jpg")
    examples = [{"file_name": "photos/0.jpg", "label": "cat"}, {"file_name": "photos/1.jpg", "label": "dog"}]
    (row,) = answer(post(examples, Path("photos")), [{"file_name": "photos/2.jpg", "label": "dog"}])
    assert row["label"] == "dog" and row["file_name"].shape == (30, 20, 3)


def test_a_long_sentence_is_read_after_one_short_example() -> None:
    Path("example.wav").write_bytes(audio.encode(tone()))
    Path("mine.wav").write_bytes(audio.encode(tone(seconds=8)))
    sentences = [f"{word} is the first word of a much longer sentence" for word in ("One", "Two")]
    prompts = post([{"file_name": "example.wav", "text": "Hello"}], [{"sentence": each} for each in sentences])
    (row,) = answer(prompts, [{"file_name": "mine.wav", "text": sentences[1]}])
    assert np.array_equal(row["audio"], tone(seconds=8)) and row["text"] == sentences[1]


def test_clips_are_transcribed() -> None:
    Path("example.wav").write_bytes(audio.encode(tone()))
    Path("long.wav").write_bytes(audio.encode(tone(seconds=8)))
    prompts = post([{"file_name": "example.wav", "text": "Hello"}], [{"file_name": "long.wav"}])
    (row,) = answer(prompts, [{"file_name": "long.wav", "text": "A beep"}])
    assert np.array_equal(row["audio"], tone(seconds=8)) and row["text"] == "A beep"


@pytest.mark.parametrize(
    ("posted", "error"),
    [
        (EXAMPLE, "nothing is left to answer"),
        ([{"q": "Who?", "hint": "Me"}], "do not match"),
        ([{"question": "Who?", "hint": "a"}, {"question": " ", "hint": "b"}], "a row without question"),
        ([{"question": "Is 4539 1488 0343 6467 the card of jane.roe@gmail.com?"}], "personal data"),
    ],
)
def test_unfit_prompts_are_not_published(posted: list[Cells], error: str) -> None:
    with pytest.raises(HydraError, match=error):
        post(EXAMPLE, posted)


def test_an_answer_needs_a_posted_prompt() -> None:
    prompts, rows = post(EXAMPLE, [{"question": "Who?"}]), [{"question": "Who?", "answer": "Me"}]
    assert submit(write_rows(Path("own.csv"), rows), prompts) == rows
    with pytest.raises(HydraError, match=r"matches 1 row, such as own\.csv, line 3"):
        submit(write_rows(Path("own.csv"), rows + EXAMPLE), prompts)


def test_a_sponsor_without_examples_is_told_what_to_do() -> None:
    with pytest.raises(HydraError, match="answer one yourself"):
        CampaignRequest(prompts="sentences.txt", reward=100)
