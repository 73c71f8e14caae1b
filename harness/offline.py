"""A block store that is read and written without peers."""

from pathlib import Path

from hydra_node.ipfs.blockstore.offline import StoreClient
from hydra_node.ipfs.blockstore.store import BlockStore


def offline_ipfs(data_dir: Path) -> StoreClient:
    """Return the blocks in a node's data directory."""
    return StoreClient(BlockStore(data_dir / "store"))
