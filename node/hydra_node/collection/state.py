"""What a collection's entries add up to. This module reads and writes nothing."""

from collections import Counter
from collections.abc import Collection, Sequence
from dataclasses import dataclass, field

from msgspec import Struct, json
from msgspec.structs import replace

from hydra_node.collection.entries import (
    Archived,
    ArchiveRemoved,
    Arrived,
    Assessed,
    AuthorsIgnored,
    Closed,
    ConsentSpoken,
    Decided,
    Drafted,
    Entry,
    Examples,
    Items,
    NextRound,
    PromptsChanged,
    Round,
    StoredRow,
    Submitted,
    Terms,
    TextEntry,
    UploadWithdrawn,
    Voted,
    Written,
)
from hydra_node.collection.texts import TextBook

FIRST_OWN_NUMBER = 100_000
"""Where the submission numbers of uploads that no chain has begin. The contract's numbers stay far below."""


class Upload(Struct, frozen=True):
    """The items that one person has sent at once, with the latest entry of each kind about them.

    Attributes:
        rows: The items. There are none once the upload is withdrawn.
        first_commitment: The hash under which it was first announced, in hexadecimal.
        is_carried_over: Whether it is from before the campaign that takes it, or a part of an earlier upload. It has
            been in the collection's dataset, and so stays there while it waits for its new check.
    """

    received: Arrived
    rows: tuple[StoredRow, ...]
    first_commitment: str
    submitted: Submitted | None = None
    assessed: Assessed | None = None
    decided: Decided | None = None
    voted: Voted | None = None
    withdrawn: UploadWithdrawn | None = None
    is_carried_over: bool = False

    @property
    def number(self) -> int:
        """The upload's place in its collection, from 1."""
        return self.received.upload

    def own_id(self, campaign: int) -> int:
        """Return the submission ID that stands for this upload in reviews and datasets while no chain has it."""
        return campaign << 32 | FIRST_OWN_NUMBER + self.number

    @property
    def needs_campaign(self) -> bool:
        """Whether the upload has yet to reach a campaign, which would score and pay for it."""
        return not (self.submitted or self.withdrawn or (self.assessed and self.assessed.paid_wei))

    @property
    def origins(self) -> tuple[tuple[str, int], ...]:
        """What identifies each item, whichever upload it has moved to since its arrival; see `Arrived.origins`."""
        return self.received.origins or tuple((self.first_commitment, each) for each in range(self.received.items))

    def awaits_result(self, running: Collection[int]) -> bool:
        """Return whether one of the `running` campaigns of its collection, given by ID, may still score the upload."""
        return self.submitted.submission >> 32 in running if self.submitted else bool(running) and self.needs_campaign

    def part(self, indices: Sequence[int], number: int, payload: str, commitment: str, undos: int) -> list[Entry]:
        """Return the entries of a new upload that has some of this one's items, and all that is known about those."""
        places, origins = {old: new for new, old in enumerate(indices)}, tuple(self.origins[each] for each in indices)
        changes = {"payload": payload, "commitment": commitment, "origins": origins, "undos": undos}
        arrived = replace(self.received, upload=number, items=len(indices), **changes)
        entries: list[Entry] = [Items(upload=number, rows=tuple(self.rows[each] for each in indices)), arrived]
        if found := self.assessed:
            kept = tuple(found.items[each] for each in indices)
            is_paid = bool(found.paid_wei)  # and so it is not paid again; otherwise, it is checked anew
            entries.append(
                replace(found, upload=number, items=kept, is_checked=is_paid, paid_wei="0" if is_paid else None)
            )
        if decided := self.decided:
            decisions = tuple(replace(each, item=places[each.item]) for each in decided.items if each.item in places)
            entries.append(replace(decided, upload=number, items=decisions))
        if self.voted:
            votes = tuple(replace(each, item=places[each.item]) for each in self.voted.votes if each.item in places)
            entries.append(Voted(upload=number, votes=votes))
        return entries


@dataclass
class CollectionState:
    """A collection's terms and uploads, as of the entries that `apply` has been given.

    Attributes:
        rounds: The campaigns that have served the collection, oldest first. One of an earlier release may lack its own.
        planned: The campaign that is about to be opened, if any.
        prompts: All prompts that were ever offered, by their index.
        retired: The indices of those that no longer are.
        prompt_changes: How often the prompts have changed.
        uploads: The uploads by their number, including the withdrawn ones.
        unerased: The rows of the withdrawn uploads of which the record still has texts, by the upload's number. Those
            of replaced examples are under 0.
        commitments: The number of each upload by its contributor and every hash under which it was announced.
        spoken_consent: The files in which somebody says what people agree to.
        texts: The organizer's archive, and the drafts and texts of all recordings that came without one.
        entries: How many entries have been applied, apart from those that `texts` counts.
    """

    terms: Terms | None = None
    examples: Examples | None = None
    is_closed: bool = False
    rounds: tuple[Round, ...] = ()
    planned: NextRound | None = None
    prompts: tuple[StoredRow, ...] = ()
    retired: frozenset[int] = frozenset()
    prompt_changes: int = 0
    uploads: dict[int, Upload] = field(default_factory=dict)
    unerased: dict[int, tuple[StoredRow, ...]] = field(default_factory=dict)
    commitments: dict[tuple[str, str], int] = field(default_factory=dict)
    spoken_consent: tuple[str, ...] = ()
    texts: TextBook = field(default_factory=TextBook)
    entries: int = 0
    _contents: dict[int, Items] = field(default_factory=dict)
    _by_payload: dict[str, tuple[int, ...]] = field(default_factory=dict)
    _by_prompt: dict[bytes, int] = field(default_factory=dict)
    _answers: dict[bytes, tuple[str, ...]] = field(default_factory=dict)  # who has given each, by the prompt's key
    _by_submission: dict[int, int] = field(default_factory=dict)

    def apply(self, entry: Entry) -> None:
        """Take the next entry of the record into account."""
        self.entries += not isinstance(entry, TextEntry)
        match entry:
            case Archived() | ArchiveRemoved() | Drafted() | Written() | AuthorsIgnored():
                self.texts.apply(entry)
            case ConsentSpoken():
                self.spoken_consent = entry.clips
            case Terms():
                self.terms = entry
            case Examples():
                self._replace_examples(entry)
            case Closed() | NextRound() | Round():
                self._schedule(entry)
            case PromptsChanged():
                self._change_prompts(entry)
            case Items():
                self._contents[entry.upload] = entry
            case Arrived():
                self._receive(entry)
            case _ if upload := self.uploads.get(entry.upload):
                self._update(upload, entry)

    @property
    def campaigns(self) -> tuple[int, ...]:
        """The IDs of the campaigns that have served the collection, oldest first."""
        first = [self.terms.campaign] if self.terms else []
        return tuple(dict.fromkeys([*first, *(each.campaign for each in self.rounds)]))

    @property
    def items_wanted(self) -> int:
        """How many items the collection should keep, or 0 if that is unknown."""
        latest = self.planned or next(reversed(self.rounds), None)
        return latest.items_wanted if latest else 0

    @property
    def withdrawals(self) -> int:
        """How many uploads have been withdrawn, and how many of the organizer's recordings removed, together."""
        return sum(each.withdrawn is not None for each in list(self.uploads.values())) + len(self.texts.removed_at)

    def withdrawn_at(self, submission: int) -> int | None:
        """Return the Unix time at which a submission or an archived recording in a dataset's lineage was withdrawn.

        The result is 0 if the collection still has it, and None if the collection has never had it.
        """
        if upload := self.with_submission(submission):
            return max(1, upload.withdrawn.time) if upload.withdrawn else 0
        key = submission % 2**32
        return 0 if key in self.texts.recordings else self.texts.removed_at.get(key)

    def given_clips(self) -> dict[str, tuple[Upload, int]]:
        """Return the upload and the index of each item that is not withdrawn, by the file of its speech."""
        column = self.terms.recording_column if self.terms else None
        rows = ((upload, *each) for upload in list(self.uploads.values()) for each in enumerate(upload.rows))
        return {row[column.name]: (upload, index) for upload, index, row in rows if row} if column else {}

    def clips(self) -> set[str]:
        """Return the files of all speech that can have a draft or a text: that of the items, and of the archive."""
        return {*self.given_clips(), *self.texts.archive_clips()}

    def prompt_of(self, row: StoredRow) -> int | None:
        """Return the index of the prompt that a row is or answers, or None if the collection has no such prompt."""
        return self._by_prompt.get(self._prompt_key(row))

    def answers(self) -> dict[int, tuple[str, ...]]:
        """Return the contributor of each item that is not withdrawn, by the index of the prompt that it answers."""
        return {self._by_prompt[key]: people for key, people in list(self._answers.items()) if key in self._by_prompt}

    def with_payload(self, payload: str) -> list[Upload]:
        """Return the uploads that are not withdrawn and have this CID. Several people may give the same answers."""
        uploads = (self.uploads[number] for number in self._by_payload.get(payload, ()))
        return [each for each in uploads if not each.withdrawn]

    def with_commitment(self, contributor: str, commitment: bytes) -> Upload | None:
        """Return the upload that the account `contributor` has announced under this hash, if there is one."""
        return self.uploads.get(self.commitments.get((contributor, commitment.hex()), 0))

    def with_submission(self, submission: int) -> Upload | None:
        """Return the upload with this submission ID, which may be the chain's or the upload's `own_id`."""
        own_number = submission % 2**32 - FIRST_OWN_NUMBER
        return self.uploads.get(self._by_submission.get(submission, own_number))

    def _prompt_key(self, row: StoredRow) -> bytes:
        return json.encode([row[name] for name in self.terms.prompted] if row and self.terms else None)

    def _answered_by(self, upload: Upload) -> list[bytes]:
        return [self._prompt_key(row) for row in upload.rows if row] if self.terms and self.terms.prompted else []

    def _replace_examples(self, entry: Examples) -> None:
        if self.examples:
            self.unerased[0] = (*self.unerased.get(0, ()), *self.examples.rows)
        self.examples = entry

    def _change_prompts(self, entry: PromptsChanged) -> None:
        for index, row in enumerate(entry.added, len(self.prompts)):
            self._by_prompt[self._prompt_key(row)] = index
        self.prompts += entry.added
        self.retired = self.retired.union(entry.retired).difference(entry.restored)
        self.prompt_changes += 1

    def _schedule(self, entry: Closed | NextRound | Round) -> None:
        if isinstance(entry, Round):
            if self.terms and entry.campaign != self.terms.campaign:
                waiting = [each for each in self.uploads.values() if each.needs_campaign]
                self.uploads |= {each.number: replace(each, is_carried_over=True) for each in waiting}
            self.rounds = (*self.rounds, entry)
        else:
            self.is_closed = isinstance(entry, Closed)
        if not isinstance(entry, Closed):
            self.planned = entry if isinstance(entry, NextRound) else None

    def _update(self, upload: Upload, entry: Submitted | Assessed | Decided | Voted | UploadWithdrawn) -> None:
        self.uploads[entry.upload] = _updated(upload, entry)
        if isinstance(entry, Submitted):
            self._by_submission[entry.submission] = entry.upload
        if isinstance(entry, UploadWithdrawn) and upload.rows:
            self.unerased[entry.upload] = upload.rows
            giver = Counter([upload.received.contributor])
            for key in self._answered_by(upload):
                self._answers[key] = tuple((Counter(self._answers.get(key)) - giver).elements())

    def _receive(self, entry: Arrived) -> None:
        content = self._contents.pop(entry.upload, None)
        if earlier := self.uploads.get(entry.upload):  # it is announced again, to a campaign that can take it
            self.uploads[entry.upload] = replace(earlier, received=entry, submitted=None)
        else:
            self.uploads[entry.upload] = Upload(
                entry, content.rows if content else (), entry.commitment, is_carried_over=bool(entry.origins)
            )
            for key in self._answered_by(self.uploads[entry.upload]):
                self._answers[key] = (*self._answers.get(key, ()), entry.contributor)
        if entry.upload not in (same := self._by_payload.get(entry.payload, ())):
            self._by_payload[entry.payload] = (*same, entry.upload)
        self.commitments[entry.contributor, entry.commitment] = entry.upload


def _updated(upload: Upload, entry: Submitted | Assessed | Decided | Voted | UploadWithdrawn) -> Upload:
    match entry:
        case Submitted():
            return replace(upload, submitted=entry)
        case Assessed():
            return replace(upload, assessed=entry)
        case Decided():
            return upload if upload.withdrawn else replace(upload, decided=entry)
        case Voted():
            return replace(upload, voted=entry)
        case UploadWithdrawn():
            return replace(upload, withdrawn=entry, rows=(), decided=None)
