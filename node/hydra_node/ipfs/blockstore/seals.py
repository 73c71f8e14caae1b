"""Mark files that a node must keep from most peers while a campaign is open. The functions block.

A seal is a small file beside the blocks, so it outlasts a restart. Only a file's root needs one, because nobody learns
the CIDs of its other blocks without the root.
"""

from pathlib import Path

from hydra_node.ipfs.blockstore.store import BlockStore
from hydra_node.ipfs.ipld.cid import Cid
from hydra_node.system import filesystem


def seal(store: BlockStore, root: Cid, campaign: int) -> None:
    """Seal the file `root` for a `campaign`, unless it has a seal already. Do this before the store gets the file."""
    if campaign_of(store, root) is None:
        file = _file(store, root)
        filesystem.private_directory(file.parent)
        filesystem.write_private(file, str(campaign).encode())


def unseal(store: BlockStore, root: Cid) -> None:
    """Remove the seal of a file, if it has one."""
    filesystem.remove(_file(store, root))


def campaign_of(store: BlockStore, block: Cid) -> int | None:
    """Return the ID of the campaign for which a block is sealed, or None if it has no seal."""
    try:
        return int(filesystem.read_shared(_file(store, block)))
    except FileNotFoundError:
        return None


def _file(store: BlockStore, root: Cid) -> Path:
    return store.directory / "seals" / root.digest.hex()  # a CID with another codec names the same block
