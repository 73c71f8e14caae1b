"""List and remove the content that a wallet's node keeps on disk, and copy it to and from the public IPFS network."""

from dataclasses import dataclass
from enum import StrEnum, auto
from pathlib import Path

from hydra_node.errors import HydraError
from hydra_node.events import Busy
from hydra_node.ipfs.blockstore import tags
from hydra_node.ipfs.errors import InvalidCidError
from hydra_node.ipfs.ipld import unixfs
from hydra_node.ipfs.ipld.cid import Cid
from hydra_node.session.node import WalletNode
from hydra_node.session.own_host import HOST_FOLDER
from hydra_node.session.session import Session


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

    def __init__(self, session: Session) -> None:
        self._session = session
        self._store = WalletNode(session).block_store()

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
        root = self._resolve(cid)
        # A running job's evidence is not the user's to delete: its loss would cost pay or stake.
        models = [pin for pin, (tag, target) in self._pins().items() if tag.startswith("model/") and target == root]
        return self._store.discard(root, *models)

    def publish(self, content: str | Path) -> str:
        """Pin content in the Kubo daemon of the setting `ipfs_api`, so that anybody can fetch it, and return its CID.

        Args:
            content: A file or a folder, such as an exported model, whose hidden files are left out. Or the CID of
                something that this node keeps, unless the network is a hosted one, whose data is only for its members.

        Raises:
            HydraError: No daemon is set, the content is private or missing, or Kubo fails.
        """
        from hydra_node.ipfs.kubo import bridge
        from hydra_node.storage import kubo

        path = Path(content).expanduser()
        with kubo.connect(self._session) as daemon:
            self._session.report(Busy(f"copying {content} to Kubo"))
            # `ipfs get` names what it saves by its CID. Such a folder may have been changed since, so the CID wins.
            if content and path.exists() and not _is_cid(str(content)):
                unixfs.scan(path)  # which refuses a link, since that could lead to anything on this machine
                return str(daemon.add_by_daemon(path.resolve()))
            if self._is_hosted():
                raise HydraError(
                    f"{content} is no file or folder, and what a node keeps for a hosted network is only for members",
                    remedy="if they agree, save it with `job export` or `dataset pull`, and publish that folder",
                )
            root = self._resolve(str(content))
            bridge.copy_to_kubo(self._store, root, daemon)
        return str(root)

    def fetch(self, cid: str) -> None:
        """Download content from IPFS through the Kubo daemon of the setting `ipfs_api`, and pin it in this node.

        The dataset of "campaign:N" comes from Hydra's peers instead.

        Raises:
            HydraError: No daemon is set, or the content is not found.
        """
        from hydra_node.ipfs.kubo import bridge
        from hydra_node.storage import kubo

        root = self._resolve(cid)
        if not _is_cid(cid):  # Kubo would tell strangers a campaign's CID, with which they could get its examples
            self._store.pin(root)
            return
        with kubo.connect(self._session) as daemon:
            bridge.copy_from_kubo(self._store, root, daemon, kubo.show_progress(self._session, cid))

    def _is_hosted(self) -> bool:
        """Return whether the node's content is a hosted network's. A host's home reads that also without a network."""
        session = self._session
        return session.host_key is not None if session.has_network else (session.config.home / HOST_FOLDER).exists()

    def _resolve(self, name: str) -> Cid:
        from hydra_node.campaigns import data_sources

        return Cid.parse(data_sources.look_up(self._session, name))

    def _pins(self) -> dict[Cid, tuple[str, Cid]]:
        return {pin: tags.read(self._store, pin) for pin in self._store.pins()}


def _is_cid(name: str) -> bool:
    try:
        Cid.parse(name)
    except InvalidCidError:
        return False
    return True
