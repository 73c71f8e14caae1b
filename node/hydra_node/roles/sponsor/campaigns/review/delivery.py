"""What a campaign has bought, read from a node's data directory. This needs no peer and no wallet."""

from dataclasses import dataclass
from functools import cached_property
from pathlib import Path

from hydra_node.datasets import dates, images, items
from hydra_node.datasets.campaign_manifest import Manifest, ManifestEntry
from hydra_node.datasets.columns import Column, Row
from hydra_node.datasets.errors import InvalidDataError
from hydra_node.datasets.items import Item
from hydra_node.errors import HydraError
from hydra_node.ipfs.blockstore.store import BlockStore
from hydra_node.ipfs.errors import ContentNotFoundError
from hydra_node.ipfs.ipld import large_nodes
from hydra_node.ipfs.ipld.cid import Cid
from hydra_node.ipfs.ipld.unixfs import FileWalk
from hydra_node.protocol.campaigns.scores import Scores
from hydra_node.protocol.campaigns.view import written_texts


def submission_number(submission_id: int) -> int:
    """Return a submission's place in its campaign, from 1. The upper bits of its ID name the campaign."""
    return submission_id % 2**32


@dataclass(frozen=True)
class Delivery:
    """A finished campaign whose accepted items and scores are pinned in the data directory `folder`."""

    campaign: int
    sponsor: str
    folder: str
    manifest_cid: str
    scores_cid: str

    @cached_property
    def manifest(self) -> Manifest:
        """Everything that the validators accepted."""
        return Manifest.from_node(large_nodes.read(Cid.parse(self.manifest_cid), self._block).value)

    @cached_property
    def scores(self) -> Scores:
        return Scores.read(large_nodes.read(Cid.parse(self.scores_cid), self._block).value)

    @cached_property
    def entries(self) -> dict[int, ManifestEntry]:
        """The submissions that have accepted items, by number."""
        return {submission_number(entry.submission): entry for entry in self.manifest.entries}

    @cached_property
    def columns(self) -> tuple[Column, ...]:
        return self.manifest.columns

    @cached_property
    def contributed_columns(self) -> list[Column]:
        """The columns to screen. The sponsor knows what its own prompts say."""
        return [column for column in self.columns if column.name not in self.manifest.prompted]

    @property
    def has_texts(self) -> bool:
        return any(column.kind in ("text", "messages") for column in self.contributed_columns)

    def read(self, submission: int) -> dict[int, Item]:
        """Return a submission's items by index. Rejected ones are missing if it is wholly rejected."""
        entry = self.entries.get(submission)
        if entry is None:
            return {}
        return dict(enumerate(items.unpack(self._file(entry.payload))))

    def decode(self, item: Item) -> Row | None:
        """Return an item's cells with its class by name, or None if it is malformed, as a rejected one may be."""
        try:
            row = items.decode(self.columns, item)
        except InvalidDataError:
            return None
        for column in self.columns:
            if column.date and row[column.name] is not None:
                row[column.name] = dates.to_datetime(row[column.name])
            elif column.kind == "image":
                row[column.name] = images.encode(row[column.name])
        return row

    def texts(self, item: Item) -> list[str]:
        """Return all that a contributor has written into an accepted item: texts, messages and categories."""
        return written_texts(self.contributed_columns, items.parse(self.columns, item))

    @cached_property
    def _store(self) -> BlockStore:
        return BlockStore(Path(self.folder, "store"))

    def _block(self, cid: Cid) -> bytes:
        try:
            return self._store.get(cid)
        except ContentNotFoundError as error:
            raise self._missing(f"the data of campaign {self.campaign}") from error

    def _file(self, cid: Cid) -> bytes:
        walk = FileWalk(cid, items.MAX_PAYLOAD_BYTES)
        chunks = []
        while walk.wanted is not None:
            chunks.append(walk.feed(self._block(walk.wanted)))
        return b"".join(chunks)

    def _missing(self, what: str) -> HydraError:
        return HydraError(
            f"this machine no longer has {what}", remedy=f"run: hydra-node campaign review {self.campaign}"
        )
