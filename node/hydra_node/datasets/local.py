"""A dataset made of one's own file, without a campaign: all of it is in, and nobody has scored it."""

import hashlib
import io
from collections.abc import Iterator, Sequence
from pathlib import Path

import numpy as np

from hydra_node.datasets import items
from hydra_node.datasets.dataset import HASH_BYTES, Entry, Manifest
from hydra_node.datasets.items import Item, Schema
from hydra_node.datasets.tables import Table
from hydra_node.storage.blockstore.batch import Batch
from hydra_node.storage.blockstore.store import BlockStore
from hydra_node.storage.errors import MalformedSubmissionError, TooLargeError, UnreadableFileError
from hydra_node.storage.ipld import dag, unixfs
from hydra_node.storage.ipld.cid import Cid, Codec

RULE = "unscored"
_FRAME_BYTES = 16
"""What a payload needs for an item besides its features, at most."""


def create(store: BlockStore, schema: Schema, made: Sequence[Item], owner: str, licence: str) -> Cid:
    """Keep these items as a dataset that the account `owner` gives under `licence`; the CID of its manifest.

    Raises TooLargeError for more items than a manifest can name, QuotaExceededError, MalformedManifestError.
    """
    with store.batch() as batch:
        entries = []
        for number, part in enumerate(_parts(schema, made)):
            payload = unixfs.import_file(io.BytesIO(items.pack(schema, part)), batch.put)
            entries.append(_entry(payload, number, len(part), owner, licence))
        manifest = Manifest(schema=schema, licence=licence, rule=RULE, entries=tuple(entries))
        return _keep(batch, manifest, len(made))


def read_items(table: Table, path: Path, *, scale: float, classes: int | None) -> tuple[Schema, tuple[Item, ...]]:
    """The items of the file at `path`, which `table` was read from, and the smallest form that holds them.

    There are as many classes as the labels need, unless they are told. Raises UnreadableFileError, which names the file.
    """
    try:
        schema = Schema(
            "u1" if _fits_bytes(table) else "f4",
            table.features.shape[1:],
            scale,
            max(1, int(table.labels.max()) + 1) if classes is None else classes,
        )
    except MalformedSubmissionError as error:
        raise UnreadableFileError(f"{path}: {error.what}", expected=error.expected) from error
    return schema, items.from_table(schema, table, path)


def _fits_bytes(table: Table) -> bool:
    values = table.features
    return values.dtype == np.uint8 or bool(((values >= 0) & (values <= 255) & (values == np.rint(values))).all())


def _parts(schema: Schema, made: Sequence[Item]) -> Iterator[Sequence[Item]]:
    """Pieces that fit into one payload each."""
    most = min(items.MAX_ITEMS, items.MAX_PAYLOAD_BYTES // (items.item_bytes(schema) + _FRAME_BYTES))
    for start in range(0, len(made), most):
        yield made[start : start + most]


def _entry(payload: Cid, number: int, count: int, owner: str, licence: str) -> Entry:
    """A part of the dataset; submissions to campaigns have numbers from 2**32 on, so none of them is meant."""
    return Entry(
        payload=payload,
        contributor=owner,
        submission=number,
        licence_hash=hashlib.sha256(licence.encode()).digest(),
        consent_hash=bytes(HASH_BYTES),
        accepted=tuple(range(count)),
        scores=(0,) * count,
    )


def _keep(batch: Batch, manifest: Manifest, count: int) -> Cid:
    data = dag.encode(manifest.to_node())
    cid = Cid.of(Codec.DAG_CBOR, data)
    try:
        batch.put(cid, data)
    except TooLargeError:
        raise TooLargeError(
            f"{count} items are more than one dataset can name", remedy="make several of them"
        ) from None
    batch.pin(cid)
    return cid
