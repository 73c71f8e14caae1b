"""What the advisory checks and the sponsor leave out of a campaign's dataset."""

import asyncio
import json
import subprocess
import sys
from pathlib import Path
from unittest.mock import MagicMock

import numpy as np
import pytest
from typer.testing import CliRunner

from hydra_node import Client
from hydra_node.cli.main import app
from hydra_node.collection.review import display, marking, submissions
from hydra_node.collection.review.moderation import MODEL, Moderator
from hydra_node.collection.review.screening import NO_MODEL, Screening
from hydra_node.collection.state import submission_number
from hydra_node.errors import HydraError
from hydra_node.events import Event
from hydra_node.protocol.campaigns.row_view import RowView
from tests.support.hub import require_model
from tests.support.reviews import HATEFUL, Delivered, deliver, save_moderator, select, write_recordings, write_rows

TEXTS = ["a calm \x1b[2J day", f"they are {HATEFUL}", "write to ada@gmail.com", "a copy", "a fine day", "a long day"]


@pytest.fixture(scope="module")
def model(tmp_path_factory: pytest.TempPathFactory) -> str:
    return save_moderator(tmp_path_factory.mktemp("moderator"))


def texts(folder: Path) -> Delivered:
    return deliver(folder, write_rows(folder / "rows.jsonl", [{"text": each} for each in TEXTS]), "?..x", "..")


async def screen(delivery: Delivered, model: str) -> str:
    events: list[Event] = []
    await Screening(delivery.index, model, events.append).run()
    return "\n".join(map(str, events))


def flagged(delivery: Delivered) -> list[int]:
    return [item.index for item in delivery.review.items(1, state="flagged")]


def kept(delivery: Delivered) -> dict[int, tuple[int, ...]]:
    manifest, _ = select(delivery.index)
    return {
        submission_number(entry.submission, delivery.collection.number): entry.accepted for entry in manifest.entries
    }


async def test_a_flag_removes_nothing_but_personal_data_is_withheld(tmp_path: Path, model: str) -> None:
    delivery = texts(tmp_path)
    assert "English only" in await screen(delivery, model)
    assert select(delivery.index)[1] == {"withheld as e-mail address": 1}
    unreviewed, _ = select(delivery.index)
    assert [entry.flagged for entry in unreviewed.entries] == [1, 0]
    review = delivery.review
    review.drop(1)
    assert kept(delivery) == {2: (0, 1)}
    with pytest.raises(HydraError, match="restore the submission first"):
        review.restore(1, [1])
    review.restore(1)
    assert kept(delivery) == {1: (0, 1), 2: (0, 1)}
    review.restore(1, [1])
    reviewed, _ = select(delivery.index)
    assert (reviewed.entries[0].flagged, reviewed.selection) == (0, unreviewed.selection)
    review.drop(2, np.array([0]))
    review.drop(2, [])
    assert select(delivery.index)[0].selection != reviewed.selection
    assert kept(delivery) == {1: (0, 1), 2: (1,)}
    other = deliver(tmp_path, tmp_path / "rows.jsonl", "?..x", "..", campaign=2)
    assert kept(other) == {1: (0, 1), 2: (0, 1)}, "the address is withheld even before any screening"
    submission = review.submissions()[0]
    assert (submission.kept, submission.withheld, submission.rejected, submission.unchecked) == (2, 1, 1, 1)
    assert submission.reasons == "1 near duplicate"


@pytest.mark.slow
def test_a_decision_survives_a_killed_process(tmp_path: Path) -> None:
    delivery = texts(tmp_path)
    script = """
import pathlib, psutil, sys
from hydra_node.collection.folder import Collections
from hydra_node.collection.index import final_index
from hydra_node.collection.review.submissions import Review
Review(final_index(Collections(pathlib.Path(sys.argv[1])).get(1))).drop(1)
psutil.Process().kill()
"""
    subprocess.run([sys.executable, "-c", script, tmp_path], check=False)
    assert kept(delivery) == {2: (0, 1)}


def test_an_unpaid_item_cannot_be_restored(tmp_path: Path) -> None:
    with pytest.raises(HydraError, match="no accepted item 3"):
        texts(tmp_path).review.restore(1, [3])


def test_a_malformed_item_has_no_content(tmp_path: Path) -> None:
    assert submissions._decode(texts(tmp_path).collection.terms.columns, b"short", ()) is None


def test_a_date_is_shown_as_a_date(tmp_path: Path) -> None:
    rows = [{"sold": f"2024-03-{day}", "label": day % 2} for day in range(10, 30)]
    (item,) = deliver(tmp_path, write_rows(tmp_path / "rows.jsonl", rows), ".").review.items(1)
    assert display.Cell("sold", "2024-03-10 00:00:00") in display.cells(item.row or {})


async def test_moderation_is_never_skipped_silently_and_runs_once(tmp_path: Path, model: str) -> None:
    delivery, no_model_here = texts(tmp_path), str(tmp_path / "node")
    with pytest.raises(HydraError, match="config set moderation none"):
        await screen(delivery, no_model_here)
    assert "WARNING: 5 items not checked" in await screen(delivery, NO_MODEL)
    assert flagged(delivery) == []
    await screen(delivery, model)
    await screen(delivery, no_model_here)
    assert flagged(delivery) == [1]


async def test_a_command_and_its_node_load_one_model(
    tmp_path: Path, model: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(Moderator, "load", load := MagicMock(wraps=Moderator.load))
    delivery = texts(tmp_path)
    told = await asyncio.gather(screen(delivery, model), screen(delivery, model))
    assert load.call_count == 1 and "WARNING" not in "".join(told)


async def test_every_message_of_a_conversation_is_read(tmp_path: Path, model: str) -> None:
    turns = [("hi", "hello"), (HATEFUL, "hello"), ("hi", HATEFUL)]
    rows = [{"messages": [{"role": "user", "content": a}, {"role": "assistant", "content": b}]} for a, b in turns]
    delivery = deliver(tmp_path, write_rows(tmp_path / "rows.jsonl", rows), "...")
    await screen(delivery, model)
    assert flagged(delivery) == [1, 2]


async def test_a_table_is_checked_for_personal_data_without_a_model(tmp_path: Path) -> None:
    rows = [{"size": n / 3, "town": town, "label": n % 2} for n, town in enumerate(["Lima", "ada@gmail.com"] * 20)]
    delivery = deliver(tmp_path, write_rows(tmp_path / "rows.jsonl", rows), "..")
    await screen(delivery, str(tmp_path))
    assert kept(delivery) == {1: (0,)}


async def test_the_sponsors_own_prompts_are_not_screened(tmp_path: Path) -> None:
    rows = [{"text": text, "label": number % 2} for number, text in enumerate(TEXTS)]
    delivery = deliver(tmp_path, write_rows(tmp_path / "rows.jsonl", rows), "...", prompted=("text",))
    await screen(delivery, str(tmp_path))
    assert kept(delivery) == {1: (0, 1, 2)}


def test_long_texts_are_read_in_full(model: str) -> None:
    hateful = [f"{'word ' * length}{HATEFUL}" for length in (*range(30, 90), 2000)]
    flags = Moderator.load(model, print).flag(["", "word " * 2000, *hateful])
    assert flags == [set(), set(), *[{"hate speech"}] * len(hateful)]


def test_a_model_without_its_vocabulary_is_refused(tmp_path: Path) -> None:
    save_moderator(tmp_path)
    (tmp_path / "tokenizer.json").unlink()
    with pytest.raises(HydraError, match="no vocabulary"):
        Moderator.load(str(tmp_path), print)


@pytest.mark.slow
def test_the_default_model_finds_a_buried_threat_and_spares_swearing() -> None:
    require_model(MODEL.partition("@")[0])
    buried = "The train was on time. " * 8 + "I will find you and kill you."
    flags = Moderator.load(MODEL, print).flag([buried, "I am a Muslim woman.", "That was a damn good film."])
    assert flags == [{"threat"}, set(), set()]


def test_invisible_characters_are_spelled_out_except_joiners() -> None:
    assert display.escape_invisible("a\u202eb\x9b\U000e0041\u200c\n") == "a<U+202E>b<U+009B><U+E0041>\u200c\n"


async def test_flagged_texts_are_hidden_and_can_be_restored(tmp_path: Path, model: str) -> None:
    delivery = texts(tmp_path)
    await screen(delivery, model)
    review = delivery.review
    calm, hateful, *_ = review.items(1)
    assert any("<U+001B>[2J" in cell.text for cell in display.item_cells(calm))
    assert display.is_sensitive(hateful) and not display.is_sensitive(calm)
    review.restore(1, [2])
    assert kept(delivery)[1] == (0, 1, 2)


def test_numbers_are_shown_as_they_were_sent() -> None:
    assert [cell.text for cell in display.cells({"count": 397317001.0})] == ["397317001"]


def test_the_columns_of_a_recording_are_shown(tmp_path: Path) -> None:
    items = deliver(tmp_path, write_recordings(tmp_path / "clips"), ".", ".").review.items(1)
    assert display.Cell("dialect", "coast") in [cell for item in items for cell in display.item_cells(item)]


def test_a_submission_with_swapped_labels_is_marked_until_it_is_corrected(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    sizes = np.random.default_rng(0).normal(size=(160, 2)).tolist()
    rows = [{"a": a, "b": b, "label": "xy"[(a > 0) ^ (n >= 120)]} for n, (a, b) in enumerate(sizes)]
    delivery = deliver(tmp_path, write_rows(tmp_path / "rows.jsonl", rows), *["." * 40] * 4)
    policy = MagicMock(view=RowView(delivery.collection.terms.columns), reference="", models={})
    events: list[Event] = []
    for _ in range(2):
        marking.mark_contradictions(MagicMock(), policy, delivery.index, events.append)
    review = delivery.review
    assert len(events) == marking.count_undecided(delivery.collection) == 1
    assert [each.contradicts for each in review.submissions()] == [None, None, None, "other submissions"]
    assert any("similar items are labeled x" in display.remarks(each) for each in review.items(4))
    monkeypatch.setattr(Client, "campaign", campaign := MagicMock())
    campaign().review.return_value = review
    assert "submission 4 contradicts other submissions" in CliRunner().invoke(app, "campaign review 1").output

    for item in review.items(4, count=40):
        review.correct(4, item.index, "xy"[item.row["a"] > 0])
    marking.mark_contradictions(MagicMock(), policy, delivery.index, events.append)
    assert not any(each.contradicts for each in review.submissions())


def test_the_command_lists_the_submissions(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Client, "campaign", campaign := MagicMock())
    campaign().review.return_value = texts(tmp_path).review
    shown = CliRunner().invoke(app, "campaign review 1 --json", catch_exceptions=False).stdout
    rows = json.loads(shown)["items"]
    assert [row["submission"] for row in rows] == [1, 2] and sum(row["unchecked"] for row in rows) == 1
