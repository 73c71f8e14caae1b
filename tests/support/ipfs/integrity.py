"""An independent check of a block store's files."""

import hashlib

from hydra_node.ipfs.blockstore.store import BlockStore


def corrupt_blocks(store: BlockStore) -> list[str]:
    """Return the names of the block files whose content does not have that hash."""
    files = store.directory.glob("blocks/*/[0-9a-f]*")
    return [path.name for path in files if hashlib.sha256(path.read_bytes()).hexdigest() != path.name]


def count_blocks(store: BlockStore) -> int:
    """Return the number of blocks in a store."""
    return len(list(store.directory.glob("blocks/[0-9a-f][0-9a-f]/" + "[0-9a-f]" * 64)))
