"""Finished campaigns in a data directory, made without a chain, and a moderation model that needs no download."""

import io
import json
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

import numpy as np

from hydra_node.datasets import audio, items
from hydra_node.datasets.campaign_manifest import Manifest
from hydra_node.datasets.readers import ReadOptions
from hydra_node.datasets.readers.table import open_table
from hydra_node.ipfs.blockstore.store import BlockStore
from hydra_node.ipfs.ipld import dag
from hydra_node.ipfs.ipld.cid import Cid, Multicodec
from hydra_node.protocol.campaigns.reading import infer_columns, to_items
from hydra_node.protocol.campaigns.view import RowView
from hydra_node.roles.sponsor.campaigns.review.delivery import Delivery
from tests.support.ipfs.datasets import entry_of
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


def deliver(source: Path, *submissions: str, campaign: int = 1, sponsor: str = "0xMe", **fields: Any) -> Delivery:
    """Deal the items of `source` to `submissions`, which mark each as accepted (.), unchecked (?) or rejected (x)."""
    with open_table(source, ReadOptions(), lambda _: None) as table:
        view = RowView(infer_columns(table))
        remaining = iter(to_items(table, view.columns))
    folder = source.parent / "node"
    store = BlockStore(folder / "store")
    entries, scored = [], []
    for number, marks in enumerate(submissions, 1):
        own = [next(remaining) for _ in marks]
        accepted = tuple(index for index, mark in enumerate(marks) if mark != "x")
        payload = import_file(io.BytesIO(items.pack(own)), store.put)
        if accepted:
            entries.append(entry_of(payload, campaign << 32 | number, accepted))
        verdicts = {"buckets": bytes(mark != "x" for mark in marks), "reasons": bytes(map(_MARKS.index, marks))}
        owner = {"id": campaign << 32 | number, "contributor": "0x" + str(number) * 40}
        scored.append({**owner, **verdicts, "fault": "", "amount": str(len(accepted))})
    manifest = Manifest(columns=view.columns, license="", rule="", entries=tuple(entries), **fields)
    scores = {"rule": "", "reasons": _REASONS, "submissions": scored}
    return Delivery(campaign, sponsor, str(folder), _put(store, manifest.to_node()), _put(store, scores))


def _put(store: BlockStore, node: Any) -> str:
    block = dag.encode(node)
    cid = Cid.of(Multicodec.DAG_CBOR, block)
    store.put(cid, block)
    return str(cid)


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
