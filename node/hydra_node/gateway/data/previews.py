"""Fetch a campaign's prompts and example rows, and convert them into texts, images and clips for the page.

Both are fetched in the background, so that no request waits. Examples come from the reference set, which is the
sponsor's own sample of good data. Items hold raw pixels and audio samples, so media are only encoded here, never
decoded.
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

from hydra_node.datasets import dates, items, judgments
from hydra_node.datasets.columns import Column
from hydra_node.datasets.errors import MalformedSubmissionError
from hydra_node.ipfs.blocks import Blocks
from hydra_node.ipfs.blockstore.store import BlockStore
from hydra_node.ipfs.errors import StorageError, TooLargeError
from hydra_node.ipfs.ipld.cid import Cid
from hydra_node.protocol.campaigns.documents import FETCH_TIMEOUT
from hydra_node.protocol.campaigns.policy import CampaignPolicy
from hydra_node.protocol.campaigns.prompts import Prompts, download_prompts
from hydra_node.protocol.campaigns.row_view import RowView
from hydra_node.web.cache import DocumentCache

MAX_EXAMPLES = 12
MAX_RECORDINGS = 2
"""The most example recordings that the page shows for a campaign. A visitor downloads 43 kB for each second of audio.
"""
MAX_REFERENCE_BYTES = 64 << 20
THUMBNAIL_SIDE = 192
MAX_CHARACTERS = 300

_log = logging.getLogger(__name__)

Preview = dict[str, str]
"""One cell of a row, ready for a browser to show.

It has the column's `name`, and one of `text`, `image` (a data URL) and `clip` (int16 audio samples in base64).
"""
Example = list[Preview]


def preview_row(columns: Sequence[Column], cells: items.Cells, max_side: int) -> list[Preview]:
    """Convert the cells of one row into texts, JPEG images and audio clips that the gateway's page can show.

    Empty cells are left out, and so are the columns that only describe the contributor, such as a speaker's name or
    age. Images are shrunk until neither side exceeds `max_side` pixels.
    """
    shown = [column for column in columns if column.role != "unused" and cells[column.name] is not None]
    return [{"name": column.name} | _preview(column, cells[column.name], max_side) for column in shown]


def preview_pair(cells: items.Cells) -> list[Preview]:
    """Convert a pair of answers into texts for the page: each turn of its prompt under its role, and the answers."""
    turns = [{"name": each["role"], "text": each["content"]} for each in judgments.as_messages(cells[judgments.PROMPT])]
    return [*turns, *({"name": name, "text": cells[name]} for name in (judgments.ANSWER_A, judgments.ANSWER_B))]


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
        case "number" if column.date:
            return str(dates.to_datetime(value)).removesuffix(" 00:00:00")
        case "number":
            return repr(value).removesuffix(".0")
        case "messages":
            return "\n".join(message["content"] for message in value)
    return str(value)


def examples_of(cache: DocumentCache, store: BlockStore, policy: CampaignPolicy) -> list[Example]:
    """Return a few rows of a campaign's reference set, to show contributors what is wanted. This never blocks.

    The first call starts the download in the background. The list is empty until that has finished.
    """
    return cache.load(_read_and_discard, store, policy.reference, policy.view).value or []


def prompts_of(cache: DocumentCache, store: BlockStore, policy: CampaignPolicy) -> Prompts | None:
    """Return a campaign's prompts, such as the sentences to read aloud. This never blocks.

    The first call starts the download in the background. The result is None until that has finished, and also if the
    campaign has no valid prompts.
    """
    if policy.prompts is None:
        return None
    # The cache's keys must be hashable, which a policy is not.
    return cache.load(_read_prompts, store, policy.canonical_bytes()).value


def _read_prompts(ipfs: Blocks, store: BlockStore, encoded_policy: bytes) -> Prompts | None:
    policy = CampaignPolicy.from_bytes(encoded_policy)
    assert policy.prompts is not None
    try:
        with _discarding(store, policy.prompts.cid):
            return download_prompts(ipfs, policy)
    except (MalformedSubmissionError, TooLargeError) as error:  # the cache would retry, but these bytes never change
        _log.warning("invalid prompts %s: %s", policy.prompts.cid, error)
        return None


def _read_and_discard(ipfs: Blocks, store: BlockStore, reference: str, view: RowView) -> list[Example]:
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
    """Delete the file with this CID when the context ends, unless the node had it before or has pinned it meanwhile.

    Anybody can open campaigns, and no budget covers their files, so keeping those would let strangers fill the disk.
    """
    cid = Cid.parse(name)
    was_stored = store.has(cid)
    try:
        yield
    finally:
        if not was_stored and store.has(cid) and not store.is_pinned(cid):
            store.discard(cid)


def read_examples(ipfs: Blocks, reference: str, view: RowView) -> list[Example]:
    """Download a campaign's reference set, and return previews of a few rows, taken from its classes in turn. Blocking.

    Args:
        ipfs: Fetches the reference set.
        reference: The CID of the reference set, which is the sponsor's own sample of good data.
        view: The campaign's columns.

    Raises:
        StorageError: The reference set is unavailable or too large.
    """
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
