"""Campaigns in a data directory, made without a chain, and a moderation model that needs no download."""

import functools
import json
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy as np
from msgspec.structs import replace

from harness.lots import to_items
from hydra_node.campaigns import intake
from hydra_node.chain.bindings.events import Committed, Invited, Revealed
from hydra_node.collection.entries import Terms
from hydra_node.collection.folder import Collections
from hydra_node.collection.index import ItemIndex, index_of
from hydra_node.collection.review.submissions import Review
from hydra_node.collection.selection import select_items
from hydra_node.datasets import audio, items
from hydra_node.datasets.campaign_manifest import Manifest
from hydra_node.datasets.readers import ReadOptions
from hydra_node.datasets.readers.table import open_table
from hydra_node.ipfs.blockstore.offline import StoreClient
from hydra_node.ipfs.blockstore.store import BlockStore
from hydra_node.protocol.campaigns.arrival_checks import CheckedItem, CheckedSubmission
from hydra_node.protocol.campaigns.clip_quality import ClipMeasures
from hydra_node.protocol.campaigns.row_view import RowView
from hydra_node.protocol.campaigns.scores import Scores
from hydra_node.protocol.campaigns.table_conversion import infer_columns
from tests.support.events import FakeHistory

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


@dataclass(frozen=True)
class Delivered:
    """A campaign's collection, the chain that it follows, and the node that has its payloads."""

    index: ItemIndex
    history: Any
    blocks: StoreClient

    @property
    def collection(self):
        return self.index.collection

    @property
    def review(self) -> Review:
        return Review(self.index, _blocks=self.blocks)

    def store(self) -> None:
        """Download the accepted items that the collection lacks."""
        missing = [each for each in self.index.listed() if intake._lacks_items(each)]
        intake._store(self.blocks, self.collection, missing, is_final=True)


def reveal(history: Any, number: int, payload: str, count: int, campaign: int = 1, person: int = 0) -> int:
    """Emit the events of the submission with this number, and return its ID."""
    submission, contributor = campaign << 32 | number, account(person or number)
    fields = {"job_id": campaign, "submission_id": submission, "contributor": contributor, "item_count": count}
    history.emit(Invited, job_id=campaign, invitation=contributor, max_items=100, is_link=False)
    history.emit(Committed, **fields, fee=0, invitation=contributor, commitment=bytes([number, person]))
    history.emit(Revealed, **fields, cid=payload)
    return submission


def deliver(
    folder: Path,
    source: Path,
    *submissions: str,
    campaign: int = 1,
    sponsor: str = "0xMe",
    prompted: tuple[str, ...] = (),
    history: Any = None,
    is_open: bool = False,
    is_bought: bool = True,
    is_stored: bool = True,
) -> Delivered:
    """Deal the items of `source` to `submissions`, which mark each as accepted (.), unchecked (?) or rejected (x).

    They enter a collection in `folder`, checked, and also scored unless the campaign `is_open`.
    """
    view, all_items = _read_items(source, source.stat().st_mtime_ns)
    remaining, history = iter(all_items), history or FakeHistory()
    names = dict.fromkeys(("network", "title", "license", "consent"), "x") | {"sponsor": sponsor}
    terms = Terms(campaign=campaign, columns=view.columns, prompted=prompted, is_bought=is_bought, **names)
    collection, blocks = Collections(folder).create(terms), StoreClient(BlockStore(source.parent / "node" / "store"))
    checks = []
    for number, marks in enumerate(submissions, 1):
        payload = blocks.add(items.pack([next(remaining) for _ in marks]), pin=False)
        submission = reveal(history, number, str(payload), len(marks), campaign)
        clip = ClipMeasures(seconds=1.0) if terms.has_recordings else None
        checked = [CheckedItem("near-duplicate" * (mark == "x"), index, clip) for index, mark in enumerate(marks)]
        checks.append(CheckedSubmission(id=submission, items=tuple(checked)))
    intake.take_submissions(collection, history)
    intake.take_checks(collection, checks)
    delivered = Delivered(index_of(collection, frozenset()), history, blocks)
    if is_stored:
        delivered.store()
    if not is_open:
        score(delivered, *submissions)
    return delivered


def score(delivered: Delivered, *submissions: str) -> None:
    """Add the final scores of submissions that are marked as for `deliver`."""
    campaign = delivered.collection.number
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
    scores = Scores.read({"rule": "", "reasons": _REASONS, "submissions": scored})
    intake.take_scores(delivered.collection, campaign, scores)


def measure(delivered: Delivered, upload: int, place: int, **measures: float) -> None:
    """Replace what the validator has measured of one recording."""
    found, clip = delivered.collection.state.uploads[upload].findings, ClipMeasures(seconds=1.0, **measures)
    changed = (
        replace(each, clip=clip.to_json().decode()) if at == place else each for at, each in enumerate(found.items)
    )
    delivered.collection.record(lambda _: [replace(found, items=tuple(changed))])


def select(index: ItemIndex) -> tuple[Manifest, Counter[str]]:
    """Return the manifest of what a review keeps, and the reasons for which it leaves other items out."""
    return select_items(index, Manifest(columns=index.collection.terms.columns, license="", rule="", entries=()))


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
