"""`HostedCollection`, with which the owner of a hosted network changes, reopens and reviews what it collects."""

from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from pathlib import Path

from hydra_node.collection.folder import Collection
from hydra_node.datasets.readers import ReadOptions
from hydra_node.errors import HydraError, InvalidOptionError
from hydra_node.roles.participant.own_host import readable_collections
from hydra_node.roles.sponsor import escrow, rounds
from hydra_node.roles.sponsor.campaigns import continuing, editing, follow
from hydra_node.roles.sponsor.campaigns.editing import Sentence
from hydra_node.roles.sponsor.campaigns.review.submissions import Review
from hydra_node.session.session import Session
from hydra_node.system.options import require_type


@dataclass(frozen=True, kw_only=True)
class CollectionSummary:
    """The state of a hosted network's collection.

    Attributes:
        number: The number of its first campaign, which `campaign:N` names.
        campaigns: The numbers of all campaigns that have scored and paid for it, oldest first.
        is_open: Whether it takes uploads.
        items: How many items it holds, including those that its review leaves out.
        items_wanted: How many it should keep.
        has_sentences: Whether it asks people to read or answer texts, which can be changed.
        withdrawn_items: How many withdrawn items are set aside, and not yet erased.
    """

    number: int
    title: str
    campaigns: tuple[int, ...]
    is_open: bool
    items: int
    items_wanted: int
    has_sentences: bool
    license: str
    withdrawn_items: int


@dataclass(frozen=True)
class HostedCollection:
    """What people have given to a hosted network for one purpose. Get one from `Client.collection`, on the host.

    A campaign is one round of scoring and pay for a collection, which outlives its campaigns and their chain. Only
    `reopen`, `close` and `review` need a running host.

    Attributes:
        number: The number of its first campaign.
    """

    _session: Session = field(repr=False)
    _collection: Collection = field(repr=False)
    number: int

    def summary(self) -> CollectionSummary:
        """Return the collection's title, size and state."""
        collection = self._collection
        state, uploads = collection.state, collection.uploads()
        set_aside = [(each, each.withdrawn) for each in uploads if each.withdrawn and collection.is_set_aside(each)]
        return CollectionSummary(
            number=self.number,
            title=collection.terms.title,
            campaigns=state.campaigns,
            is_open=not state.is_closed,
            items=sum(len(each.rows) for each in uploads),
            items_wanted=state.items_wanted,
            has_sentences=editing.has_sentences(collection),
            license=collection.terms.license,
            withdrawn_items=sum(each.received.items - len(withdrawn.stayed) for each, withdrawn in set_aside),
        )

    def sentences(self) -> list[Sentence]:
        """Return all sentences that the collection has ever offered, including the retired ones, by their index."""
        return editing.list_sentences(self._collection)

    def add_sentences(self, sentences: Sequence[str] | Path, *, columns: ReadOptions | None = None) -> int:
        """Offer further sentences at once, and return how many of them are new.

        Args:
            sentences: A list of texts, or the `Path` of a file such as `CampaignRequest.prompts` takes.
            columns: How to read that file.

        Raises:
            HydraError: None of them can be used, for example because all are too long for the collection's recordings.
        """
        if isinstance(sentences, str):
            raise InvalidOptionError("sentences is of type str", expected="a list of texts, or a Path")
        return editing.add_sentences(self._session, self._collection, sentences, columns or ReadOptions())

    def correct_sentence(self, index: int, text: str, *, apply_to_recordings: bool = False) -> int:
        """Retire the sentence with this index, offer `text` instead, and return the new index.

        A recording keeps the sentence that its speaker saw. With `apply_to_recordings`, those that have arrived get the
        new text as a correction, which suits a typing mistake that nobody has read aloud.
        """
        return editing.correct_sentence(self._collection, index, text, apply_to_recordings=apply_to_recordings)

    def retire_sentences(self, indices: Iterable[int]) -> None:
        """Stop offering the sentences with these indices. Their recordings stay, and phones can still send theirs."""
        editing.retire_sentences(self._collection, indices)

    def restore_sentences(self, indices: Iterable[int]) -> None:
        """Offer the retired sentences with these indices again."""
        editing.restore_sentences(self._collection, indices)

    def reopen(
        self, *, items: int | None = None, hours: float | None = None, days: int = continuing.DEFAULT_DAYS
    ) -> None:
        """Let the collection take uploads for `days` from now, whether it is closed or open.

        Args:
            items: How many items it should keep in all, including those that it has.
            hours: The same in hours of speech. Without either, the target stays or, if it is reached, grows by the
                first one.
            days: The days until it closes.

        Raises:
            HydraError: The collection already keeps that many items, or the host has no room for the rest.
        """
        continuing.reopen(self._session, self._collection, items, hours, days)

    def close(self) -> None:
        """Take no more uploads, and have those that have arrived scored. `reopen` undoes it."""
        history = self._session.signer.history
        history.refresh()
        campaign = rounds.current_campaign(history, self._collection)
        if campaign and not rounds.has_closed(history, campaign):
            escrow.cancel(self._session, campaign)
        self._collection.close()

    def review(self) -> Review:
        """Return a `Review` of the items of all of the collection's campaigns, in which to drop or correct them."""
        return follow.review(self._session, self.number)

    def erase_withdrawn(self) -> None:
        """Erase the withdrawn items now, and not after seven days. Their speakers can then no longer undo that."""
        self._session.confirm(f"Erase the withdrawn items of collection {self.number} for good?")
        self._collection.erase_withdrawn()

    def as_source(self) -> str:
        """Return the name of the collection's data on the command line, such as "campaign:1"."""
        return f"campaign:{self.number}"


def list_collections(session: Session) -> list[HostedCollection]:
    """Return a handle for each collection in the session's home, unless that uses another host's network."""
    collections = readable_collections(session)
    return [HostedCollection(session, each, each.number) for each in collections.all()] if collections else []


def find_collection(session: Session, number: int) -> HostedCollection:
    """Return a handle for the collection of the campaign `number`. Raises HydraError if the home has none."""
    require_type("number", number, int)
    collections = readable_collections(session)
    if collection := collections and collections.get(number):
        return HostedCollection(session, collection, collection.number)
    remedy = "on the network's host, see: hydra-node collection list"
    raise HydraError(f"this home has no collection {number}", remedy=remedy)
