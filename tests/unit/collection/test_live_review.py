"""The review of an open campaign: checks, corrections, and what becomes of them when the final scores arrive."""

from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest
from msgspec.structs import replace

from hydra_node.campaigns import intake
from hydra_node.chain.bindings.events import Revoked
from hydra_node.collection.review import display
from hydra_node.collection.selection import count_withdrawn
from hydra_node.datasets import items
from hydra_node.datasets.campaign_manifest import CheckResult, Correction, Manifest, RowCheck, load_entry
from hydra_node.datasets.errors import InvalidDataError
from hydra_node.errors import HydraError
from hydra_node.ipfs.ipld import dag
from hydra_node.protocol.campaigns.arrival_checks import CheckedItem, CheckedSubmission
from tests.support.collections import holds
from tests.support.events import FakeHistory
from tests.support.reviews import (
    Delivered,
    deliver,
    measure,
    reveal,
    score,
    select,
    write_recordings,
    write_rows,
)

FIRST, SECOND, THIRD = (2**32 + number for number in (1, 2, 3))
FOLDERS = ("collections", "withdrawn")


@pytest.fixture
def history() -> Any:
    return FakeHistory()


@pytest.fixture
def texts(tmp_path: Path, history: Any) -> Delivered:
    rows = [{"text": f"request number {number}", "label": ["card", "loan"][number % 2]} for number in range(20)]
    return deliver(tmp_path, write_rows(tmp_path / "rows.jsonl", rows), "..x", "....", history=history, is_open=True)


def dataset_rows(delivery: Delivered, manifest: Manifest) -> list[items.Cells]:
    """Return the rows that a reader of the stored manifest gets."""
    stored = Manifest.from_node(dag.decode(dag.encode(manifest.to_node())))
    found = [item for entry in stored.entries for item in load_entry(delivery.blocks, stored.columns, entry)]
    return [items.parse(stored.columns, item) for item in found]


def test_decisions_made_while_open_hold_after_the_final_scores(texts: Delivered) -> None:
    review = texts.review
    review.drop(1, [0])
    review.correct(1, 1, "card")
    review.correct(2, 3, "loan")
    assert len(select(texts.index)[0]) == 5

    score(texts, "...", "x..x")
    texts.store()
    intake.take_checks(texts.collection, [CheckedSubmission(id=SECOND, items=(CheckedItem(""),) * 4)])  # a late one
    manifest, _ = select(texts.index)
    assert [entry.accepted for entry in manifest.entries] == [(1, 2), (1, 2)]
    assert dataset_rows(texts, manifest)[0] == {"text": "request number 1", "label": "card"}
    assert [each.paid_wei for each in review.submissions()] == [3, 2]


def test_unchecked_and_withdrawn_submissions_are_not_listed(texts: Delivered, history: Any) -> None:
    reveal(history, 3, "any", 2)
    history.emit(Revoked, job_id=1, submission_id=FIRST)
    intake.take_submissions(texts.collection, history)
    assert texts.collection.state.unchecked == {3}
    review = texts.review
    assert [each.number for each in review.submissions()] == [2]
    assert {each.submission for each in review.items()} == {2}
    assert THIRD not in [entry.submission for entry in select(texts.index)[0].entries]


def test_a_lagging_node_erases_nothing_but_a_reused_id_starts_anew(texts: Delivered) -> None:
    review = texts.review
    review.drop(1, [0])
    restored: Any = FakeHistory()
    intake.take_submissions(texts.collection, restored)
    assert review.submission(1).dropped == 1
    reveal(restored, 1, "another", 1, person=9)
    intake.take_submissions(texts.collection, restored)
    intake.take_checks(texts.collection, [CheckedSubmission(id=FIRST, items=(CheckedItem(""),))])
    assert [(each.state, each.row) for each in review.items(1)] == [("kept", None)]
    assert [entry.submission for entry in select(texts.index)[0].entries] == [SECOND]


def test_a_corrected_transcript_reaches_the_dataset_with_its_original(tmp_path: Path) -> None:
    delivery = deliver(tmp_path, write_recordings(tmp_path / "clips"), "..", is_open=True)
    review = delivery.review
    before = select(delivery.index)[0]
    review.correct(1, 1, "A first try.")
    review.correct(1, 1, "Sentence one.")
    manifest, _ = select(delivery.index)
    assert [row["transcription"] for row in dataset_rows(delivery, manifest)] == ["Sentence number 0.", "Sentence one."]
    untouched, corrected = manifest.entries[0].row_checks()
    assert (untouched.result, corrected.result) == (CheckResult.UNCHECKED, CheckResult.CORRECTED)
    assert corrected.corrections == (Correction("transcription", "Sentence number 1.", "Sentence one."),)
    assert corrected.doubt is not None and manifest.selection != before.selection
    review.correct(1, 1, "Sentence number 1.")
    assert select(delivery.index)[0] == before


@pytest.mark.parametrize(
    ("item", "value", "column", "error"),
    [
        (0, "mortgage", None, "is not one of"),
        (0, "x" * 100_000, "text", "bytes"),
        (0, " ", "text", "empty"),
        (0, "card", "missing", "name a column"),
        (2, "loan", None, "no accepted item 2"),
    ],
    ids=["class", "length", "blank", "column", "rejected"],
)
def test_a_correction_that_does_not_fit_is_refused(
    texts: Delivered, item: int, value: str, column: str | None, error: str
) -> None:
    with pytest.raises(HydraError, match=error):
        texts.review.correct(1, item, value, column=column)
    assert not any(entry.checks for entry in select(texts.index)[0].entries)


def test_a_hostile_manifest_cannot_correct_a_recording(tmp_path: Path) -> None:
    delivery = deliver(tmp_path, write_recordings(tmp_path / "clips"), ".")
    manifest, _ = select(delivery.index)
    check = RowCheck(0, corrections=(Correction(manifest.columns[0].name, "", "text"),))
    with pytest.raises(InvalidDataError, match="neither a text nor a class label"):
        dataset_rows(delivery, replace(manifest, entries=(replace(manifest.entries[0], checks=(check,)),)))


def test_the_most_doubted_come_first_across_submissions(tmp_path: Path) -> None:
    delivered = deliver(tmp_path, write_recordings(tmp_path / "clips"), "..", "..", ".x", is_open=True)
    measure(delivered, 1, 1, clipped=0.025)
    measure(delivered, 3, 0, clipped=0.06)
    review = delivered.review
    first, second = review.items(count=2)
    assert [(each.submission, each.index) for each in (first, second)] == [(3, 0), (1, 1)]
    assert display.remarks(first) == ["doubt 0.90", "clipping"]
    assert review.items(start=1, count=1)[0].check == second.check
    assert [each.number for each in review.submissions(start=1, count=1)] == [2]


async def test_a_lying_validator_gets_no_malformed_item_into_the_review(texts: Delivered, history: Any) -> None:
    reveal(history, 3, str(texts.blocks.add(items.pack([b"junk"]))), 1)
    intake.take_submissions(texts.collection, history)
    intake.take_checks(texts.collection, [CheckedSubmission(id=THIRD, items=(CheckedItem(""),))])
    assert not await intake.store_payloads(Mock(ipfs=texts.blocks), texts.index, 1, print, is_final=False)
    assert not texts.collection.uploads()[2].rows


def test_what_validators_reject_becomes_no_file_and_is_still_shown(texts: Delivered) -> None:
    assert holds(texts.collection.path, "request number 1") and not holds(texts.collection.path, "request number 2")
    assert texts.review.items(1, state="rejected")[0].row["text"] == "request number 2"


def test_a_withdrawal_erases_a_bought_item_at_once_and_keeps_the_datasets_identity(
    texts: Delivered, history: Any, tmp_path: Path
) -> None:
    texts.review.correct(1, 1, "my request", column="text")
    texts.review.drop(1, [0])
    before = select(texts.index)[0]
    history.emit(Revoked, job_id=1, submission_id=FIRST)
    intake.take_submissions(texts.collection, history)
    after = select(texts.index)[0]
    assert after.selection == before.selection and after.entries == before.entries[1:]
    assert count_withdrawn(texts.collection.state) == (1, 1)
    assert not any(holds(tmp_path / name, each) for name in FOLDERS for each in ("request number 1", "my request"))


def test_corrections_and_reasons_are_shown(texts: Delivered) -> None:
    review = texts.review
    review.correct(2, 3, "my request", column="text")
    review.drop(2, [2], reason="cut_off")
    remarks = [remark for item in review.items() for remark in display.remarks(item)]
    assert remarks.index("anomaly 3") < remarks.index("anomaly 2") and "cut off" in remarks
    cells = {cell.name: cell.text for cell in display.item_cells(review.items(2)[3])}
    assert (cells["text"], cells["text before the correction"]) == ("my request", "request number 6")
    assert [(item.index, item.reason) for item in review.items(state="dropped")] == [(2, "cut off")]
    with pytest.raises(HydraError, match="no reason 'keep'"):
        review.drop(2, reason="keep")


def test_a_withdrawal_erases_a_file_that_the_final_scores_have_rejected(tmp_path: Path) -> None:
    delivered = deliver(tmp_path, write_recordings(tmp_path / "clips"), ".x", is_open=True)
    score(delivered, "x.")
    delivered.store()
    delivered.history.emit(Revoked, job_id=1, submission_id=FIRST)
    intake.take_withdrawals(delivered.collection, delivered.history)
    assert not list(tmp_path.rglob("*.flac"))
