"""Unscored datasets created from a local file, without a campaign."""

import hashlib
import io
from collections.abc import Iterator, Sequence
from pathlib import Path

import numpy as np

from hydra_node.datasets import items
from hydra_node.datasets.dataset import HASH_BYTES, Entry, Manifest
from hydra_node.datasets.errors import MalformedSubmissionError
from hydra_node.datasets.items import Item, Schema
from hydra_node.datasets.tables import Table
from hydra_node.storage.blockstore.batch import Batch
from hydra_node.storage.blockstore.store import BlockStore
from hydra_node.storage.errors import TooLargeError, UnreadableFileError
from hydra_node.storage.ipld import dag, unixfs
from hydra_node.storage.ipld.cid import Cid, Codec

RULE = "unscored"
_FRAME_BYTES = 16
"""Upper bound on the encoding overhead per item."""


def create(store: BlockStore, schema: Schema, samples: Sequence[Item], owner: str, licence: str) -> Cid:
    """Store and pin items as a dataset contributed by the address `owner`, and return the manifest CID.

    Raises TooLargeError if the manifest exceeds one block, QuotaExceededError, or MalformedManifestError.
    """
    with store.batch() as batch:
        entries = []
        for number, part in enumerate(_shards(schema, samples)):
            payload = unixfs.import_file(io.BytesIO(items.pack(schema, part)), batch.put)
            entries.append(_entry(payload, number, len(part), owner, licence))
        manifest = Manifest(schema=schema, licence=licence, rule=RULE, entries=tuple(entries))
        return _store_manifest(batch, manifest, len(samples))


def read_items(table: Table, path: Path, *, scale: float, classes: int | None) -> tuple[Schema, tuple[Item, ...]]:
    """Infer the most compact schema for a table read from `path` and return it with the items.

    If `classes` is None, it is inferred from the labels. Raises UnreadableFileError.
    """
    try:
        schema = Schema(
            "u1" if _fits_uint8(table) else "f4",
            table.features.shape[1:],
            scale,
            max(1, int(table.labels.max()) + 1) if classes is None else classes,
        )
    except MalformedSubmissionError as error:
        raise UnreadableFileError(f"{path}: {error.what}", expected=error.expected) from error
    return schema, items.from_table(schema, table, path)


def _fits_uint8(table: Table) -> bool:
    values = table.features
    return values.dtype == np.uint8 or bool(((values >= 0) & (values <= 255) & (values == np.rint(values))).all())


def _shards(schema: Schema, samples: Sequence[Item]) -> Iterator[Sequence[Item]]:
    """Split items into shards that each fit in one payload."""
    shard_size = min(items.MAX_ITEMS, items.MAX_PAYLOAD_BYTES // (items.item_bytes(schema) + _FRAME_BYTES))
    for start in range(0, len(samples), shard_size):
        yield samples[start : start + shard_size]


def _entry(payload: Cid, number: int, count: int, owner: str, licence: str) -> Entry:
    """Build a shard's entry. Campaign submission IDs start at 2**32, so `number` cannot collide with one."""
    return Entry(
        payload=payload,
        contributor=owner,
        submission=number,
        licence_hash=hashlib.sha256(licence.encode()).digest(),
        consent_hash=bytes(HASH_BYTES),
        accepted=tuple(range(count)),
        scores=(0,) * count,
    )


def _store_manifest(batch: Batch, manifest: Manifest, count: int) -> Cid:
    data = dag.encode(manifest.to_node())
    cid = Cid.of(Codec.DAG_CBOR, data)
    try:
        batch.put(cid, data)
    except TooLargeError:
        raise TooLargeError(f"{count} items do not fit in one manifest", remedy="split the dataset") from None
    batch.pin(cid)
    return cid
