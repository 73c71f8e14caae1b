"""Copies content between a node's block store and a Kubo daemon, and so between Hydra and the public IPFS network.

Hydra's peers use the CIDs of IPFS, but not its Bitswap protocol, so the two networks cannot exchange blocks directly.
Nothing crosses unless the user asks for it. A daemon announces every block that it has, which would disclose a
submission before its reveal. And if peers' requests reached Kubo, anybody could make this node distribute anything.
"""

from dataclasses import replace

from hydra_node.ipfs.blockstore.store import BlockStore
from hydra_node.ipfs.ipld.cid import Cid
from hydra_node.ipfs.kubo.client import IpfsClient


def copy_to_kubo(store: BlockStore, root: Cid, api: str) -> None:
    """Copy a DAG from the block store to the Kubo daemon at `api`, and pin it there. Blocking.

    Raises:
        StorageError: The store lacks a block of the DAG, or Kubo fails or does not answer.
    """
    with IpfsClient(api) as kubo:
        # Send every block first, or Kubo would search its network for the missing ones.
        for cid in store.walk(root):
            kubo.put_block(replace(cid, version=1), store.get(cid))
        kubo.pin(root)


def copy_from_kubo(store: BlockStore, root: Cid, api: str) -> None:
    """Copy a DAG from the Kubo daemon at `api` to the block store, and pin it there. Blocking.

    The daemon searches the IPFS network for blocks that it lacks. Every block is verified against its CID, and
    repeating an interrupted call resumes it.

    Raises:
        StorageError: A block is not found or is false, the store's quota is exceeded, or Kubo does not answer.
    """
    with IpfsClient(api) as kubo:
        for cid in store.walk(root):  # which reads the links of a block only after it has yielded the block
            if not store.has(cid):
                store.put(cid, kubo.block(cid))
    store.pin(root)
