"""Read the submissions that a campaign has received from a node's data directory. This needs no peer and no wallet."""

from dataclasses import dataclass
from functools import cached_property
from pathlib import Path

from hydra_node.datasets import dates, images, items
from hydra_node.datasets.columns import Column, Row
from hydra_node.datasets.errors import InvalidDataError
from hydra_node.datasets.items import Item
from hydra_node.errors import HydraError
from hydra_node.ipfs.blockstore.store import BlockStore
from hydra_node.ipfs.errors import ContentNotFoundError
from hydra_node.ipfs.ipld.cid import Cid
from hydra_node.ipfs.ipld.unixfs import FileWalk
from hydra_node.protocol.campaigns.row_view import written_texts


def submission_number(submission_id: int) -> int:
    """Convert a submission's ID on chain into its number within its campaign, which starts at 1."""
    return submission_id % 2**32


@dataclass(frozen=True)
class Delivery:
    """Reads and decodes the submissions to one campaign that a node has downloaded.

    Attributes:
        campaign: The campaign's ID.
        sponsor: The address of its sponsor.
        folder: The node's data directory, in whose block store the submissions are pinned.
        columns: The columns of the campaign's items.
        prompted: The names of the columns that the sponsor supplies, such as the sentence to read.
    """

    campaign: int
    sponsor: str
    folder: str
    columns: tuple[Column, ...]
    prompted: tuple[str, ...]

    @cached_property
    def contributed_columns(self) -> list[Column]:
        """The columns that contributors fill in, as opposed to those that the sponsor supplies as prompts."""
        return [column for column in self.columns if column.name not in self.prompted]

    @property
    def has_texts(self) -> bool:
        """Whether contributors write texts or chat messages, which then need checking for hate speech."""
        return any(column.kind in ("text", "messages") for column in self.contributed_columns)

    @property
    def has_recordings(self) -> bool:
        """Whether contributors record clips, which listeners can then check."""
        return any(column.kind == "audio" for column in self.contributed_columns)

    def read(self, payload: str) -> tuple[Item, ...]:
        """Return all items of a stored submission, given the CID of its payload. Raises HydraError if it is gone."""
        walk = FileWalk(Cid.parse(payload), items.MAX_PAYLOAD_BYTES)
        chunks = []
        try:
            while walk.wanted is not None:
                chunks.append(walk.feed(self._store.get(walk.wanted)))
        except ContentNotFoundError as error:
            raise HydraError(
                f"this machine no longer has the data of campaign {self.campaign}",
                remedy=f"run: hydra-node campaign review {self.campaign}",
            ) from error
        return items.unpack(b"".join(chunks))

    def decode(self, item: Item) -> Row | None:
        """Decode an item into its cells by column, with a class by its name and a photo as PNG bytes.

        Returns None if the item is malformed, as a rejected one may be.
        """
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

    def groups(self, item: Item) -> list[str]:
        """Return the groups of an accepted item, such as "dialect: coast": its class, and its other categories.

        The categories that a model reads are left out, since a table can have hundreds of them.
        """
        names = [each.name for each in self.columns if each.kind == "category" and each.role in ("label", "unused")]
        row = items.parse(self.columns, item) if names else {}
        return [f"{name}: {row[name]}" for name in names if row[name] is not None]

    def texts(self, item: Item) -> list[str]:
        """Return all that a contributor has written into an accepted item: texts, messages and categories."""
        return written_texts(self.contributed_columns, items.parse(self.columns, item))

    @cached_property
    def _store(self) -> BlockStore:
        return BlockStore(Path(self.folder, "store"))
