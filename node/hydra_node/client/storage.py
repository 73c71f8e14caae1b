"""What a wallet's node keeps on disk."""

from collections.abc import Callable
from dataclasses import dataclass
from enum import StrEnum, auto

from hydra_node.ipfs.blockstore import tags
from hydra_node.ipfs.blockstore.store import BlockStore
from hydra_node.ipfs.ipld.cid import Cid


class ContentState(StrEnum):
    """How much of some content the node has."""

    INCOMPLETE = auto()
    WHOLE = auto()


@dataclass(frozen=True, order=True)
class Content:
    """Content that the node keeps. Its `tag` says why, and is empty if the user asked for it."""

    cid: str
    state: ContentState
    tag: str


class Storage:
    """The block store of a wallet's node, whether or not that is running. A `cid` may also be "campaign:N"."""

    def __init__(self, store: BlockStore, resolve: Callable[[str], str]) -> None:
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
        removable = ("model/", "base-model/")
        models = [pin for pin, (tag, target) in self._pins().items() if tag.startswith(removable) and target == root]
        return self._store.discard(root, *models)

    def _pins(self) -> dict[Cid, tuple[str, Cid]]:
        return {pin: tags.read(self._store, pin) for pin in self._store.pins()}
