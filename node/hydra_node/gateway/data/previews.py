"""What the page shows of a campaign: its prompts, and example rows. Both load in the background, so no request waits.

Examples come from the sponsor's reference set. Items hold raw pixels and samples, so no stranger's file
reaches a decoder.
"""

import base64
import io
import logging
from collections import defaultdict
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from itertools import chain, islice, zip_longest
from typing import Any

from PIL import Image

from hydra_node.datasets import items
from hydra_node.datasets.columns import Column
from hydra_node.datasets.errors import MalformedSubmissionError
from hydra_node.ipfs.blockstore.store import BlockStore
from hydra_node.ipfs.errors import StorageError, TooLargeError
from hydra_node.ipfs.ipld.cid import Cid
from hydra_node.ipfs.kubo.client import IpfsClient
from hydra_node.protocol.campaigns.documents import FETCH_TIMEOUT
from hydra_node.protocol.campaigns.policy import CampaignPolicy
from hydra_node.protocol.campaigns.prompts import Prompts, download_prompts
from hydra_node.protocol.campaigns.row_view import RowView
from hydra_node.web.cache import DocumentCache

MAX_EXAMPLES = 12
MAX_RECORDINGS = 2
"""A visitor downloads 43 kB for each second of them."""
MAX_REFERENCE_BYTES = 64 << 20
THUMBNAIL_SIDE = 192
MAX_CHARACTERS = 300

_log = logging.getLogger(__name__)

Preview = dict[str, str]
"""A column's `name`, and one of `text`, `image` (a data URL) and `clip` (int16 samples in base64)."""
Example = list[Preview]


def preview_row(columns: Sequence[Column], cells: items.Cells, max_side: int) -> list[Preview]:
    """Return the cells that have a value, without the groups. Pictures shrink to `max_side` pixels."""
    shown = [column for column in columns if column.role != "unused" and cells[column.name] is not None]
    return [{"name": column.name} | _preview(column, cells[column.name], max_side) for column in shown]


def _preview(column: Column, value: Any, max_side: int) -> Preview:
    if column.kind == "audio":
        return {"clip": base64.b64encode(value.tobytes()).decode()}
    is_grid = column.kind == "array" and column.dtype == "uint8" and value.ndim > 1 and value.shape[2:] in ((), (3,))
    if column.kind != "image" and not is_grid:
        return {"text": _format(column, value)}
    image = Image.fromarray(value)
    image.thumbnail((max_side, max_side))
    file = io.BytesIO()
    image.save(file, "JPEG", quality=90)
    return {"image": f"data:image/jpeg;base64,{base64.b64encode(file.getvalue()).decode()}"}


def _format(column: Column, value: Any) -> str:
    match column.kind:
        case "number":
            return repr(value).removesuffix(".0")
        case "messages":
            return "\n".join(message["content"] for message in value)
    return str(value)


def examples_of(cache: DocumentCache, store: BlockStore, policy: CampaignPolicy) -> list[Example]:
    """Return a campaign's examples, which are fetched in the background. Until then there are none."""
    return cache.load(_read_and_discard, store, policy.reference, policy.view).value or []


def prompts_of(cache: DocumentCache, store: BlockStore, policy: CampaignPolicy) -> Prompts | None:
    """Return a campaign's prompts, or None if it has no valid ones or they are still loading."""
    if policy.prompts is None:
        return None
    # The cache's keys must be hashable, which a policy is not.
    return cache.load(_read_prompts, store, policy.canonical_bytes()).value


def _read_prompts(ipfs: IpfsClient, store: BlockStore, encoded_policy: bytes) -> Prompts | None:
    policy = CampaignPolicy.from_bytes(encoded_policy)
    assert policy.prompts is not None
    try:
        with _discarding(store, policy.prompts.cid):
            return download_prompts(ipfs, policy)
    except (MalformedSubmissionError, TooLargeError) as error:  # the cache would retry, but these bytes never change
        _log.warning("invalid prompts %s: %s", policy.prompts.cid, error)
        return None


def _read_and_discard(ipfs: IpfsClient, store: BlockStore, reference: str, view: RowView) -> list[Example]:
    with _discarding(store, reference):
        try:
            return read_examples(ipfs, reference, view)
        except StorageError as error:
            if not store.has(Cid.parse(reference)):
                raise  # nothing has arrived, so a retry is cheap
            _log.warning("no examples from the reference %s: %s", reference, error)
            return []


@contextmanager
def _discarding(store: BlockStore, name: str) -> Iterator[None]:
    """Leave no download on disk, because anybody can open campaigns and no budget covers them."""
    cid = Cid.parse(name)
    was_stored = store.has(cid)
    try:
        yield
    finally:
        if not was_stored and store.has(cid) and not store.is_pinned(cid):
            store.discard(cid)


def read_examples(ipfs: IpfsClient, reference: str, view: RowView) -> list[Example]:
    """Download a campaign's reference, and return a few rows of each class. Blocking; raises StorageError."""
    data = ipfs.cat(Cid.parse(reference), MAX_REFERENCE_BYTES, timeout=FETCH_TIMEOUT)
    classes: dict[bytes | None, list[items.Item]] = defaultdict(list)
    for item in items.unpack(data):
        label = items.split(view.columns, item)[view.class_column.name] if view.class_column else None
        classes[label].append(item)
    # No later class would get a turn, and no other thread runs while `zip_longest` visits all of them.
    first_classes = islice(classes.values(), MAX_EXAMPLES)
    in_turns = chain.from_iterable(zip_longest(*(each[:MAX_EXAMPLES] for each in first_classes)))
    most = MAX_RECORDINGS if view.modality == "audio" else MAX_EXAMPLES
    chosen = [item for item in in_turns if item is not None][:most]
    items.check(view.columns, chosen)  # validators check the others, in a sandbox
    return [[_shorten(cell) for cell in preview_row(view.columns, view.cells(item), THUMBNAIL_SIDE)] for item in chosen]


def _shorten(cell: Preview) -> Preview:
    text = cell.get("text", "")
    return cell if len(text) <= MAX_CHARACTERS else cell | {"text": text[:MAX_CHARACTERS] + "…"}
