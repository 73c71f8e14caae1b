"""Copy content to and from a Kubo daemon, and so between Hydra and the public IPFS network. These functions block.

Hydra's peers use the CIDs of IPFS, but not its Bitswap protocol, so the two networks cannot exchange blocks directly.
Call these functions only for what the user has named. A Kubo daemon announces every block that it has, which would
disclose a submission before its reveal. And if a peer's request or a CID on the chain reached Kubo, anybody could make
this node fetch what a private daemon holds, and hand it on.
"""

import shutil
from collections.abc import Callable, Sequence
from dataclasses import replace
from pathlib import Path

from hydra_node.ipfs.atomic_files import atomic_create
from hydra_node.ipfs.blockstore.store import BlockStore
from hydra_node.ipfs.errors import StorageError
from hydra_node.ipfs.ipld.cid import Cid
from hydra_node.ipfs.ipld.directories import resolve, walk_tree
from hydra_node.ipfs.ipld.inlined import InlinedBlocks
from hydra_node.ipfs.ipld.links import decode_links, walk_dag
from hydra_node.ipfs.kubo.client import IpfsClient

Progress = Callable[[int], None]
"""Receives the bytes that have been copied so far."""


def copy_to_kubo(store: BlockStore, root: Cid, kubo: IpfsClient) -> None:
    """Copy `root` and its descendants from a block store to Kubo, and pin them there. Raises StorageError."""
    # Send every block first, or Kubo would search its network for the missing ones.
    for cid in store.walk(root):
        kubo.put_block(replace(cid, version=1), store.get(cid))
    kubo.pin(root)


def copy_from_kubo(store: BlockStore, root: Cid, kubo: IpfsClient, progress: Progress) -> None:
    """Copy `root` and its descendants from Kubo to a block store, verify them, and pin them. Raises StorageError.

    Kubo must supply every block, also one that the store has. Otherwise a stranger's manifest, which a peer has
    delivered, could link to what only Kubo holds. Or one from Kubo could link to what only the store holds.
    """
    # The root is stored last, so that an interrupted copy is not mistaken for content that peers have.
    first = kubo.block(root)
    copied = len(first)
    for cid in walk_dag(root, lambda each: decode_links(each, first if each == root else store.get(each))):
        if cid != root:
            block = kubo.block(cid)
            store.put(cid, block)
            copied += len(block)
            progress(copied)
    store.put(root, first)
    store.pin(root)


def download(kubo: IpfsClient, root: Cid, path: Path, progress: Progress, names: Sequence[str] = ()) -> list[Path]:
    """Save a file or folder from IPFS at the new `path`, verified and atomically. No block store gets a copy.

    The `names` lead from the folder `root` to what is wanted. Symbolic links are left out, and their paths returned.

    Raises:
        StorageError: The content is not found, is no file or folder, or takes over a third of the free disk space.
    """
    # Kubo's blocks, this copy and the dataset that is made of it may share one disk.
    room = shutil.disk_usage(path.parent).free // 3
    copied, get = 0, InlinedBlocks(kubo.block)
    symlinks: list[Path] = []
    try:
        with atomic_create(path) as temporary:
            for cid, target in walk_tree(resolve(root, names, get), get, temporary, symlinks.append):
                with target.open("xb") as file:
                    for chunk in kubo.chunks(cid, room - copied, get=get):
                        copied += file.write(chunk)
                        progress(copied)
    except OSError as error:
        raise StorageError(f"{root} cannot be saved in {path.parent} ({error.strerror})") from error
    return symlinks
