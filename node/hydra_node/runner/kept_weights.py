"""Keep the frozen weights of a trainer's last large job, so that the next job on the same model need not download them.

A program stores its frozen weights in a fixed order, so two jobs on one base model share nearly all of those blocks.
"""

import contextlib

from hydra_node.compute.engine.manifest import FROZEN_PREFIX
from hydra_node.compute.inputs import MAX_PROGRAM_FILES
from hydra_node.ipfs.blockstore import tags
from hydra_node.ipfs.blockstore.offline import StoreClient
from hydra_node.ipfs.blockstore.store import BlockStore
from hydra_node.ipfs.errors import NotPinnedError, StorageError
from hydra_node.ipfs.ipld.cid import Cid

MIN_BYTES = 16 * 10**6
"""The size below which a job's frozen weights are not worth keeping, and do not replace those that are kept."""
_TAG = "training/weights"


def keep(store: BlockStore, job_id: int) -> None:
    """Pin the frozen weights of a job whose program is still pinned, in place of any earlier ones. Blocking."""
    ipfs = StoreClient(store)
    release_if_damaged(store)
    programs = [
        content
        for name, content in (tags.read(store, pin) for pin in store.pins())
        if name == f"training/{job_id}/program"
    ]
    with contextlib.suppress(StorageError):  # they are damaged, or the quota is used up; the next job downloads them
        entries = [each for program in programs for each in ipfs.ls(program, MAX_PROGRAM_FILES)]
        frozen = [each for each in entries if each.name.startswith(FROZEN_PREFIX)]
        if sum(each.size for each in frozen) >= MIN_BYTES:
            new = ipfs.put_node(tags.node(_TAG, ipfs.put_node([each.cid for each in frozen], pin=False)))
            store.discard(*(pin for pin in _pins(store) if pin != new))


def stored_bytes(store: BlockStore) -> int:
    """Return the size of the kept weights. Blocking."""
    return sum(store.present_sizes(_pins(store)))


def release(store: BlockStore) -> None:
    """Delete the kept weights, apart from the blocks that something else pins. Blocking."""
    store.discard(*_pins(store))


def release_if_damaged(store: BlockStore) -> None:
    """Unpin kept weights that lack a block, since an incomplete pin prevents the deletion of any other. Blocking."""
    for pin in store.incomplete_pins(among=_pins(store)):
        with contextlib.suppress(NotPinnedError):  # removed concurrently
            store.unpin(pin)


def _pins(store: BlockStore) -> list[Cid]:
    return [pin for pin in store.pins() if tags.read(store, pin)[0] == _TAG]
