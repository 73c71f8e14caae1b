"""Example photos, texts and rows, which show contributors what a campaign wants.

They come from the sponsor's public reference set, never from a submission. Its items are raw pixels, so no stranger's
file reaches an image decoder.
"""

import io
import logging
from collections import defaultdict
from itertools import chain, zip_longest
from typing import NamedTuple

import numpy as np
from PIL import Image

from hydra_node.datasets import items
from hydra_node.datasets.columns import Column
from hydra_node.datasets.errors import MalformedSubmissionError
from hydra_node.ipfs.blockstore.store import BlockStore
from hydra_node.ipfs.errors import StorageError
from hydra_node.ipfs.ipld.cid import Cid
from hydra_node.ipfs.kubo.client import IpfsClient
from hydra_node.protocol.campaigns.documents import FETCH_TIMEOUT
from hydra_node.protocol.campaigns.policy import CampaignPolicy
from hydra_node.protocol.campaigns.view import RowView, written_texts
from hydra_node.web.cache import DocumentCache

MAX_EXAMPLES = 12
MAX_REFERENCE_BYTES = 64 << 20
THUMBNAIL_SIDE = 192
MAX_CHARACTERS = 300

_log = logging.getLogger(__name__)


class Example(NamedTuple):
    """The index of an item's class, and the item as a small JPEG file or as a short text."""

    label: int
    image: bytes = b""
    text: str = ""


def examples_of(cache: DocumentCache, store: BlockStore, policy: CampaignPolicy) -> list[Example]:
    """Return a campaign's examples, which are fetched in the background. Until then there are none.

    A sealed campaign never has any: its reference is likely to be as sensitive as the data that it collects.
    """
    view = policy.view
    if policy.sealed:
        return []
    return cache.load(_read_and_discard, store, policy.reference, view).value or []


def _read_and_discard(ipfs: IpfsClient, store: BlockStore, reference: str, view: RowView) -> list[Example]:
    """Leave no reference on disk, because anybody can open campaigns and no budget covers them."""
    cid = Cid.parse(reference)
    was_stored = store.has(cid)
    try:
        return _read(ipfs, reference, view)
    except StorageError as error:
        if not store.has(cid):
            raise  # nothing has arrived, so a retry is cheap
        _log.warning("no examples from the reference %s: %s", reference, error)
        return []
    finally:
        if not was_stored and store.has(cid) and cid not in store.pins():
            store.discard(cid)


def _read(ipfs: IpfsClient, reference: str, view: RowView) -> list[Example]:
    data = ipfs.cat(Cid.parse(reference), MAX_REFERENCE_BYTES, timeout=FETCH_TIMEOUT)
    try:
        payload = items.unpack(data)
        items.check(view.columns, payload)
    except MalformedSubmissionError as error:  # the cache would retry a failure, but these bytes never change
        _log.warning("no examples from the reference %s: %s", reference, error)
        return []
    classes: dict[int, list[items.Item]] = defaultdict(list)
    for item in payload:
        classes[view.label(item)].append(item)
    in_turns = chain.from_iterable(zip_longest(*(each[:MAX_EXAMPLES] for each in classes.values())))
    chosen = [item for item in in_turns if item is not None][:MAX_EXAMPLES]
    return [_example(item, view) for item in chosen]


def _example(item: items.Item, view: RowView) -> Example:
    if view.is_picture:
        return Example(view.label(item), image=_thumbnail(item, view))
    columns = view.content_columns
    if view.modality == "tabular":
        cells = view.cells(item)
        filled = [column for column in columns if cells.get(column.name) is not None]
        text = "\n".join(f"{column.name}: {_format_cell(column, cells[column.name])}" for column in filled)
    else:
        text = "\n".join(written_texts(columns, view.cells(item)))
    return Example(view.label(item), text=text if len(text) <= MAX_CHARACTERS else text[:MAX_CHARACTERS] + "…")


def _format_cell(column: Column, cell: object) -> str:
    if not isinstance(cell, float):
        return str(cell)
    return str(np.datetime64(int(cell), "s")) if column.date else f"{cell:g}"


def _thumbnail(item: items.Item, view: RowView) -> bytes:
    image = Image.fromarray(view.cells(item)[view.content_columns[0].name])
    image.thumbnail((THUMBNAIL_SIDE, THUMBNAIL_SIDE))
    file = io.BytesIO()
    image.save(file, "JPEG", quality=90)
    return file.getvalue()
