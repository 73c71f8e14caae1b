"""Erase from a block store the datasets and the jobs' samples that hold a withdrawn item. These functions block.

A job's samples go whole. A dataset may also have rows that exist nowhere else, and its owner knows it by its CID. So it
is first copied without the withdrawn rows, and its CID then stands for that copy, its *successor*. A manifest always
stays, since it has no rows and tells what was erased. A campaign's own dataset only links to the submissions' files,
which are erased one by one.
"""

import threading
import time
from collections.abc import Callable, Container, Mapping
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from cachetools import LRUCache, cached

from hydra_node.datasets import sharded
from hydra_node.datasets.lineage import Lineage, RowOrigin
from hydra_node.errors import HydraError, RefusedInputError
from hydra_node.ipfs.blockstore import tags
from hydra_node.ipfs.blockstore.erasure import documents_under
from hydra_node.ipfs.blockstore.offline import StoreClient
from hydra_node.ipfs.blockstore.store import BlockStore
from hydra_node.ipfs.errors import StorageError
from hydra_node.ipfs.ipld.cid import Cid, Multicodec
from hydra_node.storage.withdrawals import all_withdrawn, copy_without
from hydra_node.system import filesystem

GRACE_SECONDS = 60.0
"""How long a new pin is left alone, because a job's samples are stored shortly before the chain knows the job."""
_CACHED_SPANS = 200_000


class _Description(NamedTuple):
    """Who gave a dataset's rows, and whether it holds those itself. The defaults stand for anything but a dataset."""

    lineage: Lineage = Lineage()
    holds_rows: bool = False


def stored_lineage(store: BlockStore, cid: Cid) -> Lineage | None:
    """Return who gave the rows of the dataset `cid`, or None if that is not stored, or had no contributors."""
    lineage = _describe(store, cid).lineage
    return lineage if lineage.origins else None


def is_complete(store: BlockStore, cid: Cid) -> bool:
    """Return whether the store has all blocks of the dataset `cid`, as it does until an item of it is erased."""
    try:
        return not store.missing(store.walk(cid))
    except StorageError:
        return False


def successor_of(store: BlockStore, cid: Cid) -> Cid:
    """Return the dataset that has replaced `cid` after withdrawals, or else `cid` itself.

    Raises:
        InvalidDataError: All of its rows were withdrawn.
    """
    current = cid
    while (file := _successor_file(store, current)).exists():
        if not (name := filesystem.read_shared(file).decode(errors="replace")):
            raise all_withdrawn(cid)
        current = Cid.parse(name)
    return current


def erase_datasets(
    store: BlockStore,
    find_withdrawn: Callable[[Lineage], set[RowOrigin]],
    *,
    needed: Container[str],
    samples: Mapping[str, Lineage],
) -> None:
    """Erase the pinned datasets that hold a withdrawn item. Blocks that other pins share stay. Safe to repeat.

    Args:
        store: The block store.
        find_withdrawn: Returns the withdrawn submissions and items of a lineage.
        needed: The CIDs of the datasets and samples that must stay for now.
        samples: The lineage of jobs' samples, by their CIDs, for those that may lack one of their own.

    Raises:
        HydraError: A dataset could not be copied or erased. All others have been.
    """
    failure: HydraError | None = None
    for pin in store.pins():
        name, root = tags.read(store, pin)
        own_lineage, holds_rows = _describe(store, root)
        if str(root) in needed or not holds_rows:
            continue
        lineage = samples.get(str(root), own_lineage)
        withdrawn = find_withdrawn(lineage)
        if not withdrawn or (not name and time.time() - store.pinned_at(pin) < GRACE_SECONDS):
            continue
        try:
            if not name and str(root) not in samples and lineage.count(withdrawn):
                _replace(store, sharded.open_dataset(StoreClient(store), root), withdrawn)
            _erase(store, pin, name, root)
        except HydraError as error:
            failure = error
    if failure:
        raise failure


def _describe(store: BlockStore, cid: Cid) -> _Description:
    if cid.codec is Multicodec.DAG_CBOR:
        with suppress(StorageError):  # this store lacks it, which is not cached, since another may have it
            return _read_description(store, cid)
    return _Description()


# All pins are looked at again and again, and a CID's content never changes.
@cached(LRUCache(_CACHED_SPANS, lambda found: 1 + len(found.lineage.spans)), lambda _, cid: cid, threading.Lock())
def _read_description(store: BlockStore, cid: Cid) -> _Description:
    try:
        data = sharded.open_dataset(StoreClient(store), cid)
    except RefusedInputError:  # another kind of document
        return _Description()
    return _Description(data.lineage, holds_rows=not isinstance(data, sharded.CampaignDataset))


def _replace(store: BlockStore, data: sharded.DatasetReader, withdrawn: set[RowOrigin]) -> None:
    has_other_rows = data.lineage.count(withdrawn) < len(data)
    successor = str(copy_without(StoreClient(store), data, withdrawn)) if has_other_rows else ""
    file = _successor_file(store, data.cid)
    filesystem.private_directory(file.parent)
    filesystem.write_private(file, successor.encode())


def _erase(store: BlockStore, pin: Cid, name: str, root: Cid) -> None:
    ipfs = StoreClient(store)
    # A raw link keeps a document's own block, without what that links to. The new tag expires with the old one.
    manifest = [Cid(Multicodec.RAW, each.digest) for each in documents_under(store, root)[0]]
    ipfs.put_node(tags.node(f"{name or 'erased'}/manifest", ipfs.put_node([*manifest], pin=False)))
    store.discard(pin)


def _successor_file(store: BlockStore, cid: Cid) -> Path:
    return store.directory / "successors" / str(cid)
