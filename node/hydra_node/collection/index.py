"""`ItemIndex`: the status of each item of a collection, with the sums and the sorted lists that pages show."""

import hashlib
from collections import Counter, defaultdict
from collections.abc import Callable, Container, Iterator, Sequence
from enum import StrEnum, auto
from functools import lru_cache
from typing import Any, NamedTuple

import msgspec
from msgspec.structs import replace

from hydra_node.collection import files, status
from hydra_node.collection.entries import ClipVote
from hydra_node.collection.folder import Collection
from hydra_node.collection.following import RecordFollower
from hydra_node.collection.ranking import Ranking
from hydra_node.collection.state import Upload
from hydra_node.collection.status import IN_DATASET, ItemState, ItemStatus
from hydra_node.datasets import audio
from hydra_node.protocol.campaigns.clip_quality import ClipAssessment, ClipMeasures, assess_clips

DOUBTFUL = 0.5
"""The doubt, on a scale from 0 to 1, from which a recording is given to listeners before the others."""
_UPLOADS_PER_DOUBT = 50
"""A clip's doubt depends on all others. All are assessed anew once one in so many uploads has changed."""


class Tally(StrEnum):
    """What an `ItemIndex` counts, apart from withdrawn items, and by what. Lengths are in samples."""

    STATES = auto()  # by `ItemState`, or None for an item that waits
    UNMODERATED = auto()  # by None
    STORED = auto()  # by None
    HELD = auto()  # the stored items that are neither dropped nor rejected, by account
    SUBMITTED = auto()  # by invitation and account, like the next two
    KEPT = auto()
    KEPT_LENGTH = auto()
    VOTES = auto()  # by account
    GROUPS = auto()  # the kept items, by a name such as "dialect: coast", like the next one
    GROUP_LENGTH = auto()
    PROMPTS = auto()  # by the text of the one prompted column, after the sponsor's correction


class IndexedUpload(NamedTuple):
    """An upload that is not withdrawn, with its submission ID and the status of each item."""

    upload: Upload
    submission: int
    items: tuple[ItemStatus, ...]

    @property
    def is_listed(self) -> bool:
        """Whether a review shows the upload, which it does once the items have stopped waiting for a check."""
        return any(each.state for each in self.items)


class IndexedItem(NamedTuple):
    """The item with this `place` in an upload, with the `doubt` about its recording if a validator has measured it."""

    within: IndexedUpload
    place: int
    doubt: ClipAssessment | None

    @property
    def status(self) -> ItemStatus:
        """All that the record says about the item."""
        return self.within.items[self.place]


type IndexOf = Callable[[Collection], ItemIndex]
"""A function that knows which of a collection's campaigns have ended, and so returns its current index."""


@lru_cache(maxsize=64)
def index_of(collection: Collection, ended: frozenset[int]) -> ItemIndex:
    """Return the index that this process shares for a collection whose campaigns with some IDs have `ended`."""
    return ItemIndex(collection, ended)


def final_index(collection: Collection) -> ItemIndex:
    """Return the index of a collection as it stands if no campaign scores anything more."""
    return index_of(collection, frozenset(collection.state.campaigns))


class ItemIndex(RecordFollower):
    """What `status.statuses` returns for the items of a collection. Get one from `index_of`.

    Every method goes by the record as it is on disk, and blocks. Threads may share an index.
    """

    def __init__(self, collection: Collection, ended: frozenset[int]) -> None:
        super().__init__(collection)
        self.ended = ended

    def get(self, number: int) -> IndexedUpload | None:
        """Return the upload with this number, or None if there is none or it is withdrawn."""
        with self._current():
            return self._uploads.get(number)

    def listed(self, start: int = 0, count: int | None = None) -> list[IndexedUpload]:
        """Return the uploads that a review shows, by their submission IDs: all or `count`, after skipping `start`."""
        with self._current():
            keys = self._by_submission.keys()[start : None if count is None else start + count]
            return [self._uploads[number] for _, number in keys]

    def count_listed(self) -> int:
        """Return how many uploads a review shows."""
        with self._current():
            return len(self._by_submission.keys())

    def tally(self, kind: Tally) -> Counter[Any]:
        """Return a copy of one of the sums."""
        with self._current():
            return +self._tallies[kind]

    def digest(self) -> int:
        """Return a number that changes whenever other items are in the dataset, or any has other corrections."""
        with self._current():
            return self._digest

    def items_of(self, uploads: Sequence[IndexedUpload], *, is_exact: bool = False) -> list[list[IndexedItem]]:
        """Return the items of some uploads with their doubts. Unless `is_exact`, those may be a little outdated."""
        with self._current():
            self._update_doubts(is_exact=is_exact)
            return [[self._item(each, place) for place in range(len(each.items))] for each in uploads]

    def suspicious(self, state: str | None, start: int, count: int) -> list[IndexedItem]:
        """Return `count` listed items after skipping `start`, the most suspicious first, in any or one `state`."""
        with self._current():
            self._update_doubts()
            if state not in self._by_suspicion:
                self._by_suspicion[state] = Ranking(lambda number: self._suspicion_keys(number, state))
                self._by_suspicion[state].touch(self._uploads)
            keys = self._by_suspicion[state].keys()[start : start + count]
            return [self._item(self._uploads[number], place) for *_, place, number in keys]

    def next_to_hear(self, is_wanted: Callable[[IndexedItem], bool], *, is_random: bool) -> IndexedItem | None:
        """Return the first wanted recording that needs votes: a doubtful one unless `is_random`, or else by lot."""
        with self._current():
            self._update_doubts()
            queues: list[Ranking[int, Any]] = [self._by_lot] if is_random else [self._by_doubt, self._by_lot]
            items = (self._item(self._uploads[number], place) for each in queues for _, number, place in each.keys())  # noqa: SIM118
            return next(filter(is_wanted, items), None)

    def votes_of(self, account: str) -> list[ClipVote]:
        """Return a person's votes and skips on the recordings that are not withdrawn."""
        with self._current():
            return [vote for votes in self._votes.get(account, {}).values() for vote in votes]

    def _reset(self) -> None:
        self._uploads: dict[int, IndexedUpload] = {}
        self._tallies = defaultdict[Tally, Counter[Any]](Counter)
        self._digest = 0
        self._votes = defaultdict[str, dict[int, list[ClipVote]]](dict)
        self._doubts: dict[int, dict[int, ClipAssessment]] = {}
        self._unassessed: set[int] = set()  # the uploads whose measures have changed since they were last assessed
        self._drift = 0  # how many have changed since all were
        self._by_submission = Ranking(self._submission_keys)
        self._by_suspicion: dict[str | None, Ranking[int, tuple[float, float, int, int, int]]] = {}
        self._by_doubt, self._by_lot = Ranking(self._doubt_keys), Ranking(self._lot_keys)

    def _follow(self, uploads: Sequence[int], _clips: Sequence[str]) -> None:
        for number in uploads:
            upload, before = self._state.uploads[number], self._uploads.pop(number, None)
            after = None if upload.withdrawn else self._describe(upload)
            if before:
                self._count(before, -1)
            if after:
                self._uploads[number] = after
                self._count(after, 1)
            if _measures(before) != _measures(after):
                self._unassessed.add(number)
        self._by_submission.touch(uploads)
        self._touch_lists(uploads)

    def _describe(self, upload: Upload) -> IndexedUpload:
        found = status.statuses(self._state, upload, self.ended)
        with_lengths = (each if each.seconds is not None else self._with_length(each) for each in found)
        assert self._state.terms is not None
        return IndexedUpload(upload, upload.id_in(self._state.terms.campaign), tuple(with_lengths))

    def _with_length(self, item: ItemStatus) -> ItemStatus:
        """Read the length of a recording that an earlier release has stored, and no validator has measured."""
        column = self._state.terms.recording_column if self._state.terms else None
        try:
            samples = len(files.read_clip(self.collection.path, item.row[column.name])) if item.row and column else 0
        except files.DamagedFileError:  # which a dataset or a backup reports
            samples = 0
        return replace(item, seconds=samples / audio.SAMPLE_RATE)

    def _count(self, indexed: IndexedUpload, sign: int) -> None:
        upload, terms, tallies = indexed.upload, self._state.terms, self._tallies
        assert terms is not None
        account = upload.received.contributor
        person = (upload.submitted.invitation if upload.submitted else account, account)
        # The categories that a model reads are left out, since a table can have hundreds of them.
        roles = ("unused",) if terms.has_judgments else ("label", "unused")
        groups = [each.name for each in terms.columns if each.kind == "category" and each.role in roles]
        prompted = [each.name for each in terms.columns if each.kind == "text" and terms.prompted == (each.name,)]
        tallies[Tally.STORED][None] += sign * len(upload.rows)
        for item, found in zip(indexed.items, upload.findings.items, strict=True):
            length = sign * round((item.seconds or 0) * audio.SAMPLE_RATE)
            tallies[Tally.STATES][item.state] += sign
            tallies[Tally.SUBMITTED][person] += sign * bool(item.state)
            tallies[Tally.HELD][account] += sign * bool(upload.rows and item.state not in _LEFT_OUT)
            tallies[Tally.UNMODERATED][None] += sign * (item.is_accepted and found.moderation is None)
            for name in prompted if item.row else ():
                tallies[Tally.PROMPTS][item.prompt_in(name)] += sign
            if item.state in IN_DATASET:
                tallies[Tally.KEPT][person] += sign
                tallies[Tally.KEPT_LENGTH][person] += length
                for group in (
                    f"{each}: {item.row[each]}" for each in groups if item.row and item.row[each] is not None
                ):
                    tallies[Tally.GROUPS][group] += sign
                    tallies[Tally.GROUP_LENGTH][group] += length
        self._count_votes(upload, sign)
        if selected := status.selected(indexed.items):
            hashed = msgspec.json.encode([indexed.submission, selected, [bool(each.row) for each in indexed.items]])
            self._digest ^= int.from_bytes(hashlib.sha256(hashed).digest())

    def _count_votes(self, upload: Upload, sign: int) -> None:
        for vote in upload.voted.votes if upload.voted else ():
            self._tallies[Tally.VOTES][vote.listener] += sign * (vote.verdict != status.ItemVerdict.SKIP)
            if sign > 0:
                self._votes[vote.listener].setdefault(upload.number, []).append(vote)
            else:
                self._votes[vote.listener].pop(upload.number, None)

    def _update_doubts(self, *, is_exact: bool = False) -> None:
        """Assess the new clips. Between two assessments of all clips, a speaker's own stand in for the rest."""
        self._drift += len(self._unassessed)
        if self._drift and (is_exact or self._drift * _UPLOADS_PER_DOUBT >= len(self._uploads)):
            self._drift, self._doubts = 0, {}
            self._assess(list(self._uploads.values()))
        elif self._unassessed:
            speakers = {self._state.uploads[number].received.contributor for number in self._unassessed}
            own = (self._uploads.get(each.number) for speaker in speakers for each in self._state.given_by(speaker))
            self._assess(list(filter(None, own)), only=self._unassessed)
        self._unassessed = set()

    def _assess(self, uploads: Sequence[IndexedUpload], only: Container[int] | None = None) -> None:
        clips = [(each.upload, *clip) for each in uploads for clip in _measures(each).items()]
        doubts = assess_clips([measures for *_, measures in clips], [each.received.contributor for each, *_ in clips])
        for (upload, place, _), doubt in zip(clips, doubts, strict=True):
            if only is None or upload.number in only:
                self._doubts.setdefault(upload.number, {})[place] = doubt._replace(score=round(doubt.score, 4))
        self._touch_lists([each.upload.number for each in uploads if only is None or each.upload.number in only])

    def _touch_lists(self, uploads: Sequence[int]) -> None:
        rankings: list[Ranking[int, Any]] = [*self._by_suspicion.values(), self._by_doubt, self._by_lot]
        for ranking in rankings:
            ranking.touch(uploads)

    def _item(self, indexed: IndexedUpload, place: int) -> IndexedItem:
        return IndexedItem(indexed, place, self._doubts.get(indexed.upload.number, {}).get(place))

    def _items(self, number: int) -> Iterator[IndexedItem]:
        if indexed := self._uploads.get(number):
            yield from (self._item(indexed, place) for place in range(len(indexed.items)))

    def _submission_keys(self, number: int) -> list[tuple[int, int]]:
        indexed = self._uploads.get(number)
        return [(indexed.submission, number)] if indexed and indexed.is_listed else []

    def _suspicion_keys(self, number: int, state: str | None) -> Iterator[tuple[float, float, int, int, int]]:
        for item in (each for each in self._items(number) if each.status.state and state in (None, each.status.state)):
            anomaly = item.status.findings.anomaly
            ranks = (-item.doubt.score if item.doubt else _LAST, _LAST if anomaly is None else -anomaly)
            yield *ranks, item.within.submission, item.place, number

    def _doubt_keys(self, number: int) -> Iterator[tuple[float, int, int]]:
        for item in (each for each in self._items(number) if each.status.needs_votes):
            if item.doubt and item.doubt.score >= DOUBTFUL:
                yield -item.doubt.score, number, item.place

    def _lot_keys(self, number: int) -> Iterator[tuple[bytes, int, int]]:
        """A commitment has a random salt, so its hash orders the clips in a way that no speaker can choose."""
        for item in (each for each in self._items(number) if each.status.needs_votes):
            yield (
                hashlib.sha256(f"{item.within.upload.first_commitment} {item.place}".encode()).digest(),
                number,
                item.place,
            )


_LEFT_OUT = (ItemState.DROPPED, ItemState.REJECTED)
_LAST = float("inf")


def _measures(indexed: IndexedUpload | None) -> dict[int, ClipMeasures]:
    return {place: each.measures for place, each in enumerate(indexed.items) if each.measures} if indexed else {}
