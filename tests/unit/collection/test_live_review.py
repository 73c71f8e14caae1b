"""The review of an open campaign: checks, corrections, and what becomes of them when the final scores arrive."""

import dataclasses
import io
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest
from msgspec.structs import replace

from hydra_node.campaigns import intake
from hydra_node.chain.bindings.events import Revealed, Revoked
from hydra_node.collection.review import display, indexing
from hydra_node.collection.review.delivery import Delivery
from hydra_node.collection.review.ledger import ReviewLedger
from hydra_node.collection.review.submissions import Review
from hydra_node.datasets import items
from hydra_node.datasets.campaign_manifest import CheckResult, Correction, Manifest, RowCheck, load_entry
from hydra_node.datasets.errors import InvalidDataError
from hydra_node.errors import HydraError
from hydra_node.ipfs.blockstore.store import BlockStore
from hydra_node.ipfs.ipld import dag
from hydra_node.protocol.campaigns.arrival_checks import CheckedItem, CheckedSubmission
from tests.support.collections import create
from tests.support.events import FakeHistory
from tests.support.ipfs.files import import_file
from tests.support.reviews import account, deliver, score, select, write_recordings, write_rows

FIRST, SECOND, THIRD = (2**32 + number for number in (1, 2, 3))


@pytest.fixture
def ledger(tmp_path: Path) -> ReviewLedger:
    return ReviewLedger(tmp_path / "ledger")


@pytest.fixture
def history() -> Any:
    return FakeHistory()


@pytest.fixture
def texts(tmp_path: Path, ledger: ReviewLedger, history: Any) -> Delivery:
    rows = [{"text": f"request number {number}", "label": ["card", "loan"][number % 2]} for number in range(20)]
    return deliver(ledger, write_rows(tmp_path / "rows.jsonl", rows), "..x", "....", history=history, is_open=True)


def dataset_rows(delivery: Delivery, manifest: Manifest) -> list[items.Cells]:
    """Return the rows that a reader of the stored manifest gets."""
    stored = Manifest.from_node(dag.decode(dag.encode(manifest.to_node())))
    source = Mock(cat=lambda cid, _limit: items.pack(delivery.read(str(cid))))
    found = [item for entry in stored.entries for item in load_entry(source, stored.columns, entry)]
    return [items.parse(stored.columns, item) for item in found]


def test_decisions_made_while_open_hold_after_the_final_scores(texts: Delivery, ledger: ReviewLedger) -> None:
    review = Review(texts, ledger)
    review.drop(1, [0])
    review.correct(1, 1, "card")
    review.correct(2, 3, "loan")
    assert len(select(texts, ledger)[0]) == 5

    score(ledger, "...", "x..x")
    intake.add_checks(ledger, [CheckedSubmission(id=SECOND, items=(CheckedItem(""),) * 4)])  # a late one
    manifest, _ = select(texts, ledger)
    assert [entry.accepted for entry in manifest.entries] == [(1, 2), (1, 2)]
    assert dataset_rows(texts, manifest)[0] == {"text": "request number 1", "label": "card"}
    assert [each.paid_wei for each in review.submissions()] == [3, 2]


def test_unchecked_and_withdrawn_submissions_are_not_listed(
    texts: Delivery, ledger: ReviewLedger, history: Any
) -> None:
    history.emit(Revealed, job_id=1, submission_id=THIRD, contributor=account(3), cid="any", item_count=2)
    history.emit(Revoked, job_id=1, submission_id=FIRST)
    assert intake.add_submissions(ledger, history, 1) == [THIRD]
    review = Review(texts, ledger)
    assert [each.number for each in review.submissions()] == [2]
    assert {each.submission for each in review.items()} == {2}
    assert THIRD not in [entry.submission for entry in select(texts, ledger)[0].entries]


def test_a_lagging_node_erases_nothing_but_a_reused_id_starts_anew(texts: Delivery, ledger: ReviewLedger) -> None:
    review = Review(texts, ledger)
    review.drop(1, [0])
    restored: Any = FakeHistory()
    intake.add_submissions(ledger, restored, 1)
    assert review.submission(1).dropped == 1
    restored.emit(Revealed, job_id=1, submission_id=FIRST, contributor=account(9), cid="another", item_count=1)
    intake.add_submissions(ledger, restored, 1)
    intake.add_checks(ledger, [CheckedSubmission(id=FIRST, items=(CheckedItem(""),))])
    assert [(each.state, each.row) for each in review.items(1)] == [("kept", None)]


def test_a_corrected_transcript_reaches_the_dataset_with_its_original(tmp_path: Path, ledger: ReviewLedger) -> None:
    delivery = deliver(ledger, write_recordings(tmp_path / "clips"), "..", is_open=True)
    review = Review(delivery, ledger)
    before = select(delivery, ledger)[0]
    review.correct(1, 1, "A first try.")
    review.correct(1, 1, "Sentence one.")
    manifest, _ = select(delivery, ledger)
    assert [row["transcription"] for row in dataset_rows(delivery, manifest)] == ["Sentence number 0.", "Sentence one."]
    untouched, corrected = manifest.entries[0].row_checks()
    assert (untouched.result, corrected.result) == (CheckResult.UNCHECKED, CheckResult.CORRECTED)
    assert corrected.corrections == (Correction("transcription", "Sentence number 1.", "Sentence one."),)
    assert corrected.doubt is not None and manifest.selection != before.selection
    review.correct(1, 1, "Sentence number 1.")
    assert select(delivery, ledger)[0] == before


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
    texts: Delivery, ledger: ReviewLedger, item: int, value: str, column: str | None, error: str
) -> None:
    with pytest.raises(HydraError, match=error):
        Review(texts, ledger).correct(1, item, value, column=column)
    assert not any(entry.checks for entry in select(texts, ledger)[0].entries)


def test_a_hostile_manifest_cannot_correct_a_recording(tmp_path: Path, ledger: ReviewLedger) -> None:
    delivery = deliver(ledger, write_recordings(tmp_path / "clips"), ".")
    manifest, _ = select(delivery, ledger)
    check = RowCheck(0, corrections=(Correction(delivery.columns[0].name, "", "text"),))
    with pytest.raises(InvalidDataError, match="neither a text nor a class label"):
        dataset_rows(delivery, replace(manifest, entries=(replace(manifest.entries[0], checks=(check,)),)))


def test_the_most_doubted_come_first_across_submissions(tmp_path: Path, ledger: ReviewLedger) -> None:
    review = Review(deliver(ledger, write_recordings(tmp_path / "clips"), "..", "..", ".x", is_open=True), ledger)
    doubts = [(0.6, "silence", FIRST, 1), (0.9, "silence", THIRD, 0)]
    ledger.write("UPDATE items SET doubt = ?, fault = ? WHERE submission = ? AND item = ?", doubts)
    first, second = review.items(count=2)
    assert [(each.submission, each.index) for each in (first, second)] == [(3, 0), (1, 1)]
    assert display.remarks(first) == ["doubt 0.90", "silence"]
    assert review.items(start=1, count=1)[0].check == second.check
    assert [each.number for each in review.submissions(start=1, count=1)] == [2]


async def test_a_lying_validator_gets_no_malformed_item_into_the_review(
    texts: Delivery, ledger: ReviewLedger, history: Any
) -> None:
    store = BlockStore(Path(texts.folder, "store"))
    payload = import_file(io.BytesIO(items.pack([b"junk"])), store.put)
    history.emit(Revealed, job_id=1, submission_id=THIRD, contributor=account(3), cid=str(payload), item_count=1)
    intake.add_submissions(ledger, history, 1)
    intake.add_checks(ledger, [CheckedSubmission(id=THIRD, items=(CheckedItem(""),))])
    host = Mock(store=store, ipfs=Mock(cat=lambda *_, **__: items.pack([b"junk"])))
    await intake.store_payloads(host, texts, ledger, {THIRD}, print, is_final=False)
    assert not ledger.read("SELECT 1 FROM submissions WHERE submission = ? AND is_stored", THIRD)


async def test_a_collection_from_a_backup_gets_nothing_that_only_the_review_remembers(
    texts: Delivery, ledger: ReviewLedger, tmp_path: Path
) -> None:
    ledger.write("UPDATE submissions SET needs_no_score = 1", [()])
    indexing.index(ledger, create(tmp_path / "host", texts.columns), running=[1])
    assert not ledger.read("SELECT 1 FROM submissions WHERE is_stored OR needs_no_score")
    host, restored = Mock(), dataclasses.replace(texts, host_folder=str(tmp_path / "host"))
    await intake.store_payloads(host, restored, ledger, (), print, is_final=True)
    assert not host.ipfs.cat.called


def test_corrections_and_reasons_are_shown(texts: Delivery, ledger: ReviewLedger) -> None:
    review = Review(texts, ledger)
    review.correct(2, 3, "my request", column="text")
    review.drop(2, [2], reason="cut_off")
    remarks = [remark for item in review.items() for remark in display.remarks(item)]
    assert remarks.index("anomaly 3") < remarks.index("anomaly 2") and "cut off" in remarks
    cells = {cell.name: cell.text for cell in display.item_cells(review.items(2)[3])}
    assert (cells["text"], cells["text before the correction"]) == ("my request", "request number 6")
    assert [(item.index, item.reason) for item in review.items(state="dropped")] == [(2, "cut off")]
    with pytest.raises(HydraError, match="no reason 'keep'"):
        review.drop(2, reason="keep")
