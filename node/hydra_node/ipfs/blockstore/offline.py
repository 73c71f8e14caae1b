"""An IPFS client for a block store on this machine's disk, which needs no running node and asks no peer."""

from hydra_node.ipfs.blocks import Blocks
from hydra_node.ipfs.blockstore.store import BlockStore
from hydra_node.ipfs.ipld.cid import Cid, Multicodec


class StoreClient(Blocks):
    """Reads and writes the block `store` directly. A missing block raises BlockNotFoundError at once."""

    def __init__(self, store: BlockStore) -> None:
        self._blocks = store

    def block(self, cid: Cid, *, timeout: float | None = None) -> bytes:
        """Return a verified block."""
        return self._blocks.get(cid)

    def put_blocks(self, codec: Multicodec, blocks: dict[Cid, bytes]) -> None:
        """Store several blocks, without pinning them."""
        self._blocks.put_all(blocks)

    def pin(self, cid: Cid, *, max_bytes: int = 0, timeout: float | None = None) -> None:
        """Protect stored content from garbage collection."""
        self._blocks.pin(cid)

    def unpin(self, cid: Cid) -> None:
        """Remove a pin, allowing garbage collection."""
        self._blocks.unpin(cid)
