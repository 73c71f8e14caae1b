"""Read what a campaign has received, from its collection or a node's data directory. This needs no peer or wallet."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path
from typing import Any, Self

from hydra_node.collection.entries import StoredRow
from hydra_node.collection.folder import Collection, Collections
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

_NUMBERS_PER_CAMPAIGN = 1_000_000


def submission_number(submission_id: int, reviewed: int) -> int:
    """Convert a submission's ID on chain into its number in the review of the campaign or collection `reviewed`.

    The numbers start at 1. In a collection's later campaigns, they begin with the campaign's ID, as in 3000017.
    """
    campaign, number = divmod(submission_id, 2**32)
    return number if campaign == reviewed else campaign * _NUMBERS_PER_CAMPAIGN + number


def submission_id_of(number: int, reviewed: int) -> int:
    """Return the ID of the submission that has this number in a review. This is the inverse of `submission_number`."""
    campaign, within = divmod(number, _NUMBERS_PER_CAMPAIGN)
    return (campaign or reviewed) << 32 | within


def groups_of(columns: Sequence[Column], cells: Mapping[str, Any]) -> list[str]:
    """Return the groups of an accepted item, such as "dialect: coast": its class, and its other categories.

    The categories that a model reads are left out, since a table can have hundreds of them.
    """
    names = [each.name for each in columns if each.kind == "category" and each.role in ("label", "unused")]
    return [f"{name}: {cells[name]}" for name in names if cells[name] is not None]


class _StoredItems(Sequence[Item]):
    """The items of an upload, each of which is read from its files only when it is needed."""

    def __init__(self, collection: Collection, rows: Sequence[StoredRow]) -> None:
        self._collection = collection
        self._rows = rows

    def __len__(self) -> int:
        return len(self._rows)

    def __getitem__(self, index: Any) -> Any:
        return self._collection.read_intact([self._rows[index]])[0]


@dataclass(frozen=True)
class Delivery:
    """Reads and decodes the submissions to one campaign that a node has downloaded.

    Attributes:
        campaign: The campaign's ID or, if it has a collection, that collection's number.
        sponsor: The address of its sponsor.
        folder: The node's data directory, in whose block store the submissions are pinned.
        columns: The columns of the campaign's items.
        prompted: The names of the columns that the sponsor supplies, such as the sentence to read.
        host_folder: The folder of the host that keeps the campaign's collection, or "" on any other machine.
    """

    campaign: int
    sponsor: str
    folder: str
    columns: tuple[Column, ...]
    prompted: tuple[str, ...]
    host_folder: str = ""

    @classmethod
    def of(cls, collection: Collection, sponsor: str, folder: Path) -> Self:
        """Return the reader of a collection for the account `sponsor`, whose node has the data directory `folder`."""
        terms, host_folder = collection.terms, str(collection.path.parent.parent)
        return cls(terms.campaign, sponsor, str(folder), terms.columns, terms.prompted, host_folder)

    @property
    def collection(self) -> Collection | None:
        """The campaign's collection, if this machine has it."""
        return Collections(Path(self.host_folder)).get(self.campaign) if self.host_folder else None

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

    def read(self, payload: str) -> Sequence[Item]:
        """Return all items of a stored submission, given the CID of its payload. Raises HydraError if it is gone.

        An item whose file in a collection is damaged has no bytes.
        """
        if (collection := self.collection) and (uploads := collection.state.with_payload(payload)):
            return _StoredItems(collection, uploads[0].rows)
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

    def texts(self, item: Item) -> list[str]:
        """Return all that a contributor has written into an accepted item: texts, messages and categories."""
        return written_texts(self.contributed_columns, items.parse(self.columns, item)) if item else []

    @cached_property
    def _store(self) -> BlockStore:
        return BlockStore(Path(self.folder, "store"))
