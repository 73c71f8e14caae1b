"""Example photos, which show contributors what a campaign wants.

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
from hydra_node.datasets.errors import MalformedSubmissionError
from hydra_node.ipfs.blockstore.store import BlockStore
from hydra_node.ipfs.errors import StorageError
from hydra_node.ipfs.ipld.cid import Cid
from hydra_node.ipfs.kubo.client import IpfsClient
from hydra_node.protocol.campaigns.documents import FETCH_TIMEOUT
from hydra_node.protocol.campaigns.policy import CampaignPolicy
from hydra_node.web.cache import DocumentCache

MAX_EXAMPLES = 12
MAX_REFERENCE_BYTES = 64 << 20
THUMBNAIL_SIDE = 192

_log = logging.getLogger(__name__)


class Thumbnail(NamedTuple):
    """A small JPEG file and the index of its class."""

    label: int
    image: bytes


def examples_of(cache: DocumentCache, store: BlockStore, policy: CampaignPolicy) -> list[Thumbnail]:
    """Return a campaign's example photos, which are fetched in the background. Until then there are none.

    A sealed campaign never has any: its reference is likely to be as sensitive as the data that it collects.
    """
    schema = policy.item_schema
    if policy.sealed or not schema.is_picture or schema.dtype != "u1":
        return []
    return cache.load(_read_and_discard, store, policy.reference, items.Schema.of(schema)).value or []


def _read_and_discard(ipfs: IpfsClient, store: BlockStore, reference: str, schema: items.Schema) -> list[Thumbnail]:
    """Leave no reference on disk, because anybody can open campaigns and no budget covers them."""
    cid = Cid.parse(reference)
    was_stored = store.has(cid)
    try:
        return _read(ipfs, reference, schema)
    except StorageError as error:
        if not store.has(cid):
            raise  # nothing has arrived, so a retry is cheap
        _log.warning("no examples from the reference %s: %s", reference, error)
        return []
    finally:
        if not was_stored and store.has(cid) and cid not in store.pins():
            store.discard(cid)


def _read(ipfs: IpfsClient, reference: str, schema: items.Schema) -> list[Thumbnail]:
    data = ipfs.cat(Cid.parse(reference), MAX_REFERENCE_BYTES, timeout=FETCH_TIMEOUT)
    try:
        payload = items.unpack(data, schema=schema)
    except MalformedSubmissionError as error:  # the cache would retry a failure, but these bytes never change
        _log.warning("no examples from the reference %s: %s", reference, error)
        return []
    classes: dict[int, list[items.Item]] = defaultdict(list)
    for item in payload.items:
        classes[item.label].append(item)
    in_turns = chain.from_iterable(zip_longest(*(each[:MAX_EXAMPLES] for each in classes.values())))
    chosen = [item for item in in_turns if item is not None][:MAX_EXAMPLES]
    return [Thumbnail(item.label, _thumbnail(item, schema)) for item in chosen]


def _thumbnail(item: items.Item, schema: items.Schema) -> bytes:
    image = Image.fromarray(np.frombuffer(item.features, np.uint8).reshape(schema.shape))
    image.thumbnail((THUMBNAIL_SIDE, THUMBNAIL_SIDE))
    file = io.BytesIO()
    image.save(file, "JPEG", quality=90)
    return file.getvalue()
