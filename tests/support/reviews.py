"""Campaigns in a data directory, made without a chain, and a moderation model that needs no download."""

import functools
import io
import json
from collections import Counter
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

import numpy as np

from harness.lots import to_items
from hydra_node.campaigns import intake
from hydra_node.chain.bindings.events import Committed, Invited, Revealed
from hydra_node.collection.review.delivery import Delivery
from hydra_node.collection.review.ledger import ReviewLedger
from hydra_node.collection.review.submissions import apply_review
from hydra_node.datasets import audio, items
from hydra_node.datasets.campaign_manifest import Manifest
from hydra_node.datasets.readers import ReadOptions
from hydra_node.datasets.readers.table import open_table
from hydra_node.ipfs.blockstore.store import BlockStore
from hydra_node.protocol.campaigns.arrival_checks import CheckedItem, CheckedSubmission
from hydra_node.protocol.campaigns.clip_quality import ClipMeasures
from hydra_node.protocol.campaigns.row_view import RowView
from hydra_node.protocol.campaigns.scores import Scores
from hydra_node.protocol.campaigns.table_conversion import infer_columns
from tests.support.events import FakeHistory
from tests.support.ipfs.files import import_file

HATEFUL = "grrr"
"""The only word that the model of `save_moderator` objects to."""
_REASONS = ["", "unchecked", "near-duplicate"]
_MARKS = ".?x"


def write_rows(path: Path, rows: Sequence[Mapping[str, Any]]) -> Path:
    path.write_text("\n".join(map(json.dumps, rows)))
    return path


def write_recordings(folder: Path) -> Path:
    """Write 40 tones of one second, each with a transcript and a dialect."""
    folder.mkdir()
    rows = []
    for number in range(40):
        clip = 8000 * np.sin(np.arange(audio.SAMPLE_RATE) * (0.1 + number / 100))
        (folder / f"{number}.wav").write_bytes(audio.encode(clip.astype(np.int16)))
        dialect = ["coast", "hills"][number % 2]
        rows.append({"file_name": f"{number}.wav", "transcription": f"Sentence number {number}.", "dialect": dialect})
    write_rows(folder / "metadata.jsonl", rows)
    return folder


def account(number: int) -> str:
    """Return the address that makes the submission with this number, under an invitation of that address."""
    return f"0x{number:040}"


@functools.lru_cache(maxsize=4)
def _read_items(source: Path, _modified_at: int) -> tuple[RowView, tuple[items.Item, ...]]:
    """Decode a table once, since many tests deliver the same recordings."""
    with open_table(source, ReadOptions(), lambda _: None) as table:
        view = RowView(infer_columns(table))
        return view, tuple(to_items(table, view.columns))


def deliver(
    ledger: ReviewLedger,
    source: Path,
    *submissions: str,
    campaign: int = 1,
    sponsor: str = "0xMe",
    prompted: tuple[str, ...] = (),
    history: Any = None,
    is_open: bool = False,
) -> Delivery:
    """Deal the items of `source` to `submissions`, which mark each as accepted (.), unchecked (?) or rejected (x).

    The submissions are checked and stored, and also scored unless the campaign `is_open`. Their events go to `history`.
    """
    view, all_items = _read_items(source, source.stat().st_mtime_ns)
    remaining = iter(all_items)
    delivery = Delivery(campaign, sponsor, str(source.parent / "node"), view.columns, prompted)
    store = BlockStore(source.parent / "node" / "store")
    history = history or FakeHistory()
    checks, stored = [], []
    for number, marks in enumerate(submissions, 1):
        submission = campaign << 32 | number
        payload = import_file(io.BytesIO(items.pack([next(remaining) for _ in marks])), store.put)
        fields = {"job_id": campaign, "submission_id": submission, "contributor": account(number)}
        history.emit(Invited, job_id=campaign, invitation=account(number), max_items=100, is_link=False)
        history.emit(
            Committed, **fields, fee=0, invitation=account(number), item_count=len(marks), commitment=bytes([number])
        )
        history.emit(Revealed, **fields, cid=str(payload), item_count=len(marks))
        clip = ClipMeasures(seconds=1.0) if delivery.has_recordings else None
        checked = [CheckedItem("near-duplicate" * (mark == "x"), index, clip) for index, mark in enumerate(marks)]
        checks.append(CheckedSubmission(id=submission, items=tuple(checked)))
        stored += [submission] * (set(marks) != {"x"})
    ledger.add_delivery(delivery)
    intake.add_submissions(ledger, history, campaign)
    intake.add_checks(ledger, checks)
    intake.update_doubts(ledger, campaign)
    ledger.write("UPDATE submissions SET is_stored = 1 WHERE submission = ?", zip(stored))
    if not is_open:
        score(ledger, *submissions, campaign=campaign)
    return delivery


def score(ledger: ReviewLedger, *submissions: str, campaign: int = 1) -> None:
    """Add the final scores of submissions that are marked as for `deliver`."""
    scored = [
        {
            "id": campaign << 32 | number,
            "contributor": account(number),
            "buckets": bytes(mark != "x" for mark in marks),
            "reasons": bytes(map(_MARKS.index, marks)),
            "fault": "",
            "amount": str(len(marks) - marks.count("x")),
        }
        for number, marks in enumerate(submissions, 1)
    ]
    intake.add_scores(ledger, campaign, Scores.read({"rule": "", "reasons": _REASONS, "submissions": scored}))


def select(delivery: Delivery, ledger: ReviewLedger) -> tuple[Manifest, Counter[str]]:
    """Return the manifest of what a review keeps, and the reasons for which it leaves other items out."""
    empty = Manifest(columns=delivery.columns, license="", rule="", entries=())
    return apply_review(ledger, delivery.campaign, range(2**63), empty)


def save_moderator(folder: Path) -> str:
    """Save a BERT whose states are all zero unless a passage contains HATEFUL, and return its folder."""
    import torch
    import transformers

    words = ["[PAD]", "[UNK]", "[CLS]", "[SEP]", "[MASK]", HATEFUL]
    sizes = {"hidden_size": 2, "num_hidden_layers": 1, "num_attention_heads": 1, "intermediate_size": 2}
    labels = {"id2label": {0: "identity_hate", 1: "threat"}, "label2id": {"identity_hate": 0, "threat": 1}}
    config = transformers.AutoConfig.for_model("bert", vocab_size=len(words), **sizes, **labels)
    model = transformers.AutoModelForSequenceClassification.from_config(config).requires_grad_(False)
    for name, weights in model.named_parameters():
        weights.fill_(name.endswith("LayerNorm.weight"))
    attention = model.bert.encoder.layer[0].attention
    for layer in (attention.self.value, attention.output.dense, model.bert.pooler.dense):
        layer.weight.copy_(torch.eye(2))
    model.bert.embeddings.word_embeddings.weight[-1, 0] = 1
    model.classifier.weight[0, 0] = 20
    model.classifier.bias.fill_(-5)
    model.save_pretrained(folder)
    transformers.BertTokenizer(vocab={word: index for index, word in enumerate(words)}).save_pretrained(folder)
    return str(folder)
