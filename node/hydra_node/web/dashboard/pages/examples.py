"""Examples of a submission, with their verdicts.

Items are fixed-size arrays, and the node encodes the thumbnails itself: no contributor's file reaches an image decoder.
"""

from __future__ import annotations

import io
from collections import Counter
from dataclasses import dataclass
from typing import Any, NamedTuple

import numpy as np
from PIL import Image

from hydra_node.chain.bindings.events import Revealed
from hydra_node.chain.contracts.lifecycle import opening
from hydra_node.chain.enums import SubmissionState
from hydra_node.datasets import features, items
from hydra_node.datasets.columns import Column
from hydra_node.datasets.errors import MalformedSubmissionError
from hydra_node.ipfs.ipld.cid import Cid
from hydra_node.ipfs.kubo.client import IpfsClient
from hydra_node.protocol.campaigns.documents import FETCH_TIMEOUT, Loaded
from hydra_node.protocol.campaigns.policy import CampaignPolicy
from hydra_node.web.dashboard.pages.data import policy_of, scores_of
from hydra_node.web.dashboard.snapshot import Snapshot

MAX_EXAMPLES, MAX_COLUMNS, MAX_TEXT, THUMBNAIL_SIDE = 24, 10, 400, 128
MAX_PREVIEW_BYTES = 64 << 20
ACCEPTED, UNSCORED = "accepted", "not scored yet"


class Example(NamedTuple):
    """An item's (column, text) pairs, and its first image as PNG, if any."""

    fields: tuple[tuple[str, str], ...] = ()
    image: bytes = b""


@dataclass(frozen=True, slots=True)
class Preview:
    """Some items of a submission by index, with the verdicts and scores of all its items."""

    verdicts: list[str]
    scores: bytes
    chosen: tuple[int, ...]
    examples: Loaded[dict[int, Example]]


def page(snapshot: Snapshot, submission: int) -> dict[str, Any] | None:
    """Return a submission's verdict counts and examples, or None unless it is revealed."""
    if (found := preview(snapshot, submission)) is None:
        return None
    known = found.examples.value or {}
    return {
        "submission": submission,
        "counts": Counter(found.verdicts).most_common(),
        "loaded": found.examples.value is not None,
        "error": found.examples.error,
        "items": [
            {
                "index": index,
                "verdict": found.verdicts[index],
                "score": found.scores[index] if index < len(found.scores) else 0,
                "fields": known.get(index, Example()).fields,
                "image": bool(known.get(index, Example()).image),
            }
            for index in found.chosen
        ],
    }


def preview(snapshot: Snapshot, submission: int) -> Preview | None:
    """Choose examples of every verdict and start fetching them. Return None unless the submission is revealed."""
    entry = snapshot.projection.submissions.get(submission)
    if entry is None or entry.state is not SubmissionState.REVEALED:
        return None
    verdicts, buckets = [UNSCORED] * min(entry.item_count, items.MAX_ITEMS), b""
    scores = scores_of(snapshot, entry.job_id)
    if scores and (scored := next((each for each in scores.submissions if each.id == submission), None)):
        names, buckets = dict(enumerate(scores.reasons)), scored.buckets
        judged = zip(buckets, scored.reasons, strict=False)
        found = [ACCEPTED if bucket else names.get(reason) or "rejected" for bucket, reason in judged]
        verdicts = [scored.fault] * len(verdicts) if scored.fault else found
    seen, ranks = Counter[str](), []
    for index, verdict in enumerate(verdicts):
        seen[verdict] += 1
        if seen[verdict] <= MAX_EXAMPLES:
            ranks.append((seen[verdict], index))
    indices = (index for _, index in sorted(ranks)[:MAX_EXAMPLES])
    chosen = tuple(sorted(indices, key=lambda index: (verdicts[index] != ACCEPTED, verdicts[index])))
    if (policy := policy_of(snapshot, entry.job_id)) and policy.sealed:
        return Preview(verdicts, buckets, chosen, Loaded(error="the campaign is sealed, so its items are encrypted"))
    revealed = snapshot.history.find(Revealed, submission_id=submission)[0]
    spec = opening(snapshot.history, entry.job_id).terms.spec_cid
    examples = snapshot.load(read_examples, spec, revealed.cid, revealed.items_root, chosen) if policy else None
    return Preview(verdicts, buckets, chosen, examples or Loaded(error="the campaign's policy is unavailable"))


def read_examples(
    ipfs: IpfsClient, policy: str, payload: str, root: bytes, chosen: tuple[int, ...]
) -> dict[int, Example]:
    """Fetch a payload, check it against the committed `root`, and render the `chosen` items. Raises HydraError."""
    schema = CampaignPolicy.from_bytes(ipfs.cat(Cid.parse(policy), timeout=FETCH_TIMEOUT)).item_schema
    data = ipfs.cat(Cid.parse(payload), MAX_PREVIEW_BYTES, timeout=FETCH_TIMEOUT)
    found = items.unpack(data, schema=schema, check_items=False).items
    if items.root([items.item_hash(item) for item in found]) != root:
        raise MalformedSubmissionError("the data differs from what the contributor committed to")
    columns = schema.typed_columns()
    return {index: _render(schema, columns, found[index]) for index in chosen if index < len(found)}


def _render(schema: items.SchemaLike, columns: tuple[Column, ...], item: items.Item) -> Example:
    try:
        items.check(schema, [item])
    except MalformedSubmissionError:
        return Example((("content", "does not fit the campaign's format"),))
    fields, image = [], b""
    with np.errstate(all="ignore"):
        row = features.from_features(columns, np.frombuffer(item.features, items.numpy_dtype(schema)), item.label)
        for column in sorted(columns, key=lambda each: each.role != "label")[:MAX_COLUMNS]:
            value = row[column.name]
            if column.kind == "image":
                image = image or _thumbnail(Image.open(io.BytesIO(value)))
            elif column.kind == "array" and value.ndim > 1 and value.shape[2:] in {(), (3,)} and not image:
                image = _thumbnail(Image.fromarray(np.clip(value / column.scale * 255, 0, 255).astype(np.uint8)))
            else:
                text = _text(column, value)
                fields.append((column.name[:40], text[:MAX_TEXT] + "…" * (len(text) > MAX_TEXT)))
    return Example(tuple(fields), image)


def _text(column: Column, value: Any) -> str:
    if value is None:
        return "missing"
    if column.role == "label":
        return column.names[int(value)]
    if column.kind == "messages":
        return "\n".join(f"{message['role']}: {message['content']}" for message in value)
    return value if isinstance(value, str) else ", ".join(f"{each:g}" for each in np.ravel(value)[:MAX_TEXT])


def _thumbnail(image: Image.Image) -> bytes:
    image.thumbnail((THUMBNAIL_SIDE, THUMBNAIL_SIDE))
    image.save(file := io.BytesIO(), "PNG")
    return file.getvalue()
