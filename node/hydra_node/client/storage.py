"""List and remove the content that a wallet's node keeps on disk, and copy it to and from the public IPFS network.

Hydra's peers use the CIDs of IPFS, but not its Bitswap protocol, so the two networks cannot exchange blocks directly.
Nothing crosses unless the user asks for it. A Kubo daemon announces every block that it has, which would disclose a
submission before its reveal. And if peers' requests reached Kubo, anybody could make this node distribute anything.
"""

from collections.abc import Callable
from dataclasses import dataclass, replace
from enum import StrEnum, auto

from hydra_node.errors import HydraError
from hydra_node.ipfs.blockstore import tags
from hydra_node.ipfs.blockstore.store import BlockStore
from hydra_node.ipfs.ipld.cid import Cid
from hydra_node.ipfs.kubo.client import IpfsClient


class ContentState(StrEnum):
    """Whether the node has all blocks of some pinned content, or only a part."""

    INCOMPLETE = auto()
    WHOLE = auto()


@dataclass(frozen=True, order=True)
class Content:
    """A dataset, model or other content that a node has pinned, which means that it keeps the content on disk.

    Attributes:
        cid: The content's identifier in IPFS.
        state: Whether the node has all of the content, or only a part.
        tag: What the content is kept for, such as "training/3/dataset". It is empty if the user asked for the content.
    """

    cid: str
    state: ContentState
    tag: str


class Storage:
    """The content that a wallet's node keeps on disk, which can be managed whether or not the node is running.

    Get it from `Client.storage`. Wherever a method takes a `cid`, "campaign:N" names that campaign's dataset.
    """

    def __init__(self, store: BlockStore, resolve: Callable[[str], str], kubo_api: str) -> None:
        self._kubo_api = kubo_api
        self._resolve = resolve
        self._store = store

    def contents(self) -> list[Content]:
        """List the pinned content."""
        incomplete = set(self._store.incomplete_pins())
        return sorted(
            Content(str(cid), ContentState.INCOMPLETE if pin in incomplete else ContentState.WHOLE, tag)
            for pin, (tag, cid) in self._pins().items()
        )

    def used_bytes(self) -> int:
        """Return the disk space that counts against the setting `disk_limit`, including a trainer's files."""
        from hydra_node.runner.disk import usage

        return usage(self._store)

    def remove(self, cid: str) -> int:
        """Delete content, and return the bytes freed. Blocks shared with other content stay."""
        root = Cid.parse(self._resolve(cid))
        # A running job's evidence is not the user's to delete: its loss would cost pay or stake.
        models = [pin for pin, (tag, target) in self._pins().items() if tag.startswith("model/") and target == root]
        return self._store.discard(root, *models)

    def publish(self, cid: str) -> None:
        """Copy content to the Kubo daemon of the setting `ipfs_api`, and pin it there, so that anybody can fetch it.

        Raises:
            HydraError: No daemon is set, the network is a hosted one, this node lacks the content, or Kubo fails.
        """
        root = Cid.parse(self._resolve(cid))
        with self._connect_to_kubo() as kubo:
            # Send every block first, or Kubo would search its network for the missing ones.
            for block in self._store.walk(root):
                kubo.put_block(replace(block, version=1), self._store.get(block))
            kubo.pin(root)

    def fetch(self, cid: str) -> None:
        """Download content from IPFS through the Kubo daemon of the setting `ipfs_api`, and pin it in this node.

        Raises:
            HydraError: No daemon is set, the network is a hosted one, or the content is not found.
        """
        root = Cid.parse(self._resolve(cid))
        with self._connect_to_kubo() as kubo:
            for block in self._store.walk(root):  # which reads the links of a block only after it has yielded the block
                if not self._store.has(block):
                    self._store.put(block, kubo.block(block))  # which verifies the block against its CID
        self._store.pin(root)

    def _connect_to_kubo(self) -> IpfsClient:
        if not self._kubo_api:
            remedy = "on a public network, start `ipfs daemon` and run: hydra-node config set ipfs_api ADDRESS"
            raise HydraError("this node uses no Kubo daemon", remedy=remedy)
        return IpfsClient(self._kubo_api)

    def _pins(self) -> dict[Cid, tuple[str, Cid]]:
        return {pin: tags.read(self._store, pin) for pin in self._store.pins()}
