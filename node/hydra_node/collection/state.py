"""What a collection's entries add up to. This module reads and writes nothing."""

from bisect import bisect_left
from collections import Counter
from collections.abc import Collection, Iterable, Sequence
from dataclasses import dataclass, field

from msgspec import Struct, json
from msgspec.structs import replace

from hydra_node.collection import files
from hydra_node.collection.entries import (
    AnswerModels,
    Archived,
    ArchiveRemoved,
    Arrived,
    Assessed,
    AuthorsIgnored,
    ClipVote,
    Closed,
    ConsentSpoken,
    Decided,
    Decision,
    Drafted,
    Entry,
    Erased,
    Examples,
    ItemFindings,
    Items,
    NextRound,
    PromptsChanged,
    Round,
    Screened,
    StoredRow,
    Submitted,
    Terms,
    TextEntry,
    UploadWithdrawn,
    VoteCast,
    Voted,
    Written,
)
from hydra_node.collection.texts import TextBook

FIRST_OWN_NUMBER = 100_000
"""Where the submission numbers of uploads that no chain has begin. The contract's numbers stay far below."""
_NUMBERS_PER_CAMPAIGN = 1_000_000
_Change = Submitted | Assessed | Screened | Decided | Voted | VoteCast | UploadWithdrawn


def submission_number(submission_id: int, collection: int) -> int:
    """Convert a submission's ID on chain into its number in the review of the `collection` with this number.

    The numbers start at 1. In a collection's later campaigns, they begin with the campaign's ID, as in 3000017.
    """
    campaign, number = divmod(submission_id, 2**32)
    return number if campaign == collection else campaign * _NUMBERS_PER_CAMPAIGN + number


def submission_id_of(number: int, collection: int) -> int:
    """Return the ID of the submission that has this number in a review. This is the inverse of `submission_number`."""
    campaign, within = divmod(number, _NUMBERS_PER_CAMPAIGN)
    return (campaign or collection) << 32 | within


class Upload(Struct, frozen=True):
    """The items that one person has sent at once, with the latest entry of each kind about them.

    Attributes:
        rows: The items. There are none once the upload is withdrawn, or while only a chain has it.
        first_commitment: The hash under which it was first announced, in hexadecimal.
        is_carried_over: Whether it is from before the campaign that takes it. It has been in the collection's dataset,
            and so stays there while it waits for its new check.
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

    def id_in(self, campaign: int) -> int:
        """Return the upload's submission ID, given the number of its collection: the chain's, or else its `own_id`."""
        return self.submitted.submission if self.submitted else self.own_id(campaign)

    @property
    def findings(self) -> Assessed:
        """What programs have found about the upload, which may be nothing yet."""
        return self.assessed or Assessed(upload=self.number, items=(ItemFindings(),) * self.received.items)

    @property
    def needs_campaign(self) -> bool:
        """Whether the upload has yet to reach a campaign, which would score and pay for it."""
        return not (self.submitted or self.withdrawn or (self.assessed and self.assessed.paid_wei))

    @property
    def origins(self) -> tuple[tuple[str, int], ...]:
        """What identifies each item, whichever upload it has moved to since its arrival; see `Arrived.origins`."""
        return self.received.origins or tuple((self.first_commitment, each) for each in range(self.received.items))

    def decision_on(self, place: int) -> Decision:
        """Return what the sponsor has decided about the item with this index, which may be nothing."""
        decisions = self.decided.items if self.decided else ()
        at = bisect_left(decisions, place, key=lambda each: each.item)
        return decisions[at] if at < len(decisions) and decisions[at].item == place else Decision(place)

    def with_votes(self, further: Iterable[ClipVote]) -> Voted:
        """Return the upload's votes with some `further` ones. Of one listener's votes on one item, the first holds."""
        cast = [*(self.voted.votes if self.voted else ()), *further]
        return Voted(
            upload=self.number, votes=tuple(sorted({(at.item, at.listener): at for at in cast[::-1]}.values()))
        )

    def awaits_result(self, running: Collection[int]) -> bool:
        """Return whether one of the `running` campaigns of its collection, given by ID, may still score the upload."""
        return self.submitted.submission >> 32 in running if self.submitted else bool(running) and self.needs_campaign

    def part(self, indices: Sequence[int], number: int, payload: str, commitment: str, undos: int) -> list[Entry]:
        """Return the entries of a new upload that has some of this one's items, and all that is known about those."""
        places, origins = {old: new for new, old in enumerate(indices)}, tuple(self.origins[each] for each in indices)
        changes = {"payload": payload, "commitment": commitment, "origins": origins, "undos": undos}
        seconds = tuple(self.received.seconds[each] for each in indices if self.received.seconds)
        arrived = replace(self.received, upload=number, items=len(indices), seconds=seconds, **changes)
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
        answer_models: The models behind the pairs that people judge; see `AnswerModels`.
        uploads: The uploads by their number, including the withdrawn ones.
        unerased: The rows of the withdrawn uploads of which the record still has texts, by the upload's number. Those
            of replaced examples are under 0.
        commitments: The number of each upload by its contributor and every hash under which it was announced.
        spoken_consent: The files in which somebody says what people agree to.
        texts: The organizer's archive, and the drafts and texts of all recordings that came without one.
        entries: How many entries have been applied, apart from those about `texts`.
        changes: The numbers of the uploads that entries have changed, in the order of the changes. Whoever keeps a
            position in this list learns what is new without looking at all uploads.
        unchecked: The numbers of the uploads that a chain has, and whose check or final scores are still missing.
        withdrawn_uploads: How many uploads have been withdrawn.
        has_stray_rows: Whether the record has items whose arrival a crash has cut off.
    """

    terms: Terms | None = None
    examples: Examples | None = None
    is_closed: bool = False
    rounds: tuple[Round, ...] = ()
    planned: NextRound | None = None
    prompts: tuple[StoredRow, ...] = ()
    retired: frozenset[int] = frozenset()
    prompt_changes: int = 0
    answer_models: dict[str, tuple[str, str]] = field(default_factory=dict)
    uploads: dict[int, Upload] = field(default_factory=dict)
    unerased: dict[int, tuple[StoredRow, ...]] = field(default_factory=dict)
    commitments: dict[tuple[str, str], int] = field(default_factory=dict)
    spoken_consent: tuple[str, ...] = ()
    texts: TextBook = field(default_factory=TextBook)
    entries: int = 0
    changes: list[int] = field(default_factory=list)
    unchecked: set[int] = field(default_factory=set)
    withdrawn_uploads: int = 0
    has_stray_rows: bool = False
    _last_number: int = 0
    _content: Items | None = None  # which waits for its `Arrived`
    _by_contributor: dict[str, tuple[int, ...]] = field(default_factory=dict)
    _by_file: dict[str, tuple[int, ...]] = field(default_factory=dict)
    _announcements: dict[int, tuple[str, ...]] = field(default_factory=dict)
    _by_payload: dict[str, tuple[int, ...]] = field(default_factory=dict)
    _by_prompt: dict[bytes, int] = field(default_factory=dict)
    _answers: dict[bytes, tuple[str, ...]] = field(default_factory=dict)  # who has given each, by the prompt's key
    _by_submission: dict[int, int] = field(default_factory=dict)

    def apply(self, entry: Entry | Erased) -> None:
        """Take the next entry of the record into account."""
        self.entries += not isinstance(entry, TextEntry | Erased)
        content, self._content = self._content, entry if isinstance(entry, Items) else None
        if content and not (isinstance(entry, Arrived) and entry.upload == content.upload):
            content, self.has_stray_rows = None, True
        match entry:
            case Archived() | ArchiveRemoved() | Drafted() | Written() | AuthorsIgnored() | Erased():
                self._change_texts(entry)
            case ConsentSpoken():
                self.spoken_consent = entry.clips
            case Terms():
                self.terms = entry
            case Examples():
                self._replace_examples(entry)
            case Closed() | NextRound() | Round():
                self._schedule(entry)
            case PromptsChanged() | AnswerModels():
                self._change_prompts(entry)
            case Arrived():
                self._receive(entry, content)
            case _ if not isinstance(entry, Items) and (upload := self.uploads.get(entry.upload)):
                self._update(upload, entry)

    @property
    def campaigns(self) -> tuple[int, ...]:
        """The IDs of the campaigns that have served the collection, oldest first."""
        first = [self.terms.campaign] if self.terms else []
        return tuple(dict.fromkeys([*first, *(each.campaign for each in self.rounds)]))

    @property
    def sponsor(self) -> str:
        """The account that has opened the collection's latest campaign, or "" if that is unknown."""
        latest = next(reversed(self.rounds), self.terms)
        return latest.sponsor if latest else ""

    @property
    def next_number(self) -> int:
        """The number that the next upload gets."""
        return self._last_number + 1

    @property
    def items_wanted(self) -> int:
        """How many items the collection should keep, or 0 if that is unknown."""
        latest = self.planned or next(reversed(self.rounds), None)
        return latest.items_wanted if latest else 0

    @property
    def withdrawals(self) -> int:
        """How many uploads have been withdrawn, and how many of the organizer's recordings removed, together."""
        return self.withdrawn_uploads + len(self.texts.removed_at)

    def withdrawn_at(self, submission: int) -> int | None:
        """Return the Unix time at which a submission or an archived recording in a dataset's lineage was withdrawn.

        The result is 0 if the collection still has it, and None if the collection has never had it.
        """
        if upload := self.with_submission(submission):
            return max(1, upload.withdrawn.time) if upload.withdrawn else 0
        key = submission % 2**32
        return 0 if key in self.texts.recordings else self.texts.removed_at.get(key)

    def given_by(self, contributor: str) -> list[Upload]:
        """Return all uploads of an account in the order of their arrival, including the withdrawn ones."""
        return [self.uploads[number] for number in self._by_contributor.get(contributor, ())]

    def count_given(self, contributor: str) -> int:
        """Return how many items an account has ever given. Each counts once, however often it was withdrawn."""
        return sum(each.received.items for each in self.given_by(contributor) if not each.received.origins)

    def count_present(self, contributor: str) -> int:
        """Return how many of the items that an account has given are not withdrawn."""
        return sum(each.received.items for each in self.given_by(contributor) if not each.withdrawn)

    def announcements(self, upload: Upload) -> tuple[str, ...]:
        """Return every hash under which an upload was announced, in hexadecimal."""
        return self._announcements.get(upload.number, ())

    def with_file(self, name: str) -> list[Upload]:
        """Return the uploads that have the file with this path, and are not withdrawn."""
        return [each for each in map(self.uploads.__getitem__, self._by_file.get(name, ())) if each.rows]

    def items_with(self, clip: str) -> list[tuple[Upload, int]]:
        """Return the upload and the index of each item that is not withdrawn, and whose speech is the file `clip`."""
        column = self.terms.recording_column if self.terms else None
        rows = ((upload, *each) for upload in self.with_file(clip) for each in enumerate(upload.rows))
        return [(upload, index) for upload, index, row in rows if column and row and row[column.name] == clip]

    def clips_of(self, upload: Upload) -> list[str]:
        """Return the files of the speech in an upload's items."""
        column = self.terms.recording_column if self.terms else None
        return [row[column.name] for row in upload.rows if row] if column else []

    def has_clip(self, clip: str) -> bool:
        """Return whether a file is speech that can have a draft or a text: that of an item, or of the archive."""
        return clip in self.texts.places or bool(self.items_with(clip))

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

    def submitted_as(self, submission: int) -> Upload | None:
        """Return the upload that a chain has under this submission ID now, or None."""
        upload = self.uploads.get(self._by_submission.get(submission, 0))
        return upload if upload and upload.submitted and upload.submitted.submission == submission else None

    def _prompt_key(self, row: StoredRow) -> bytes:
        return json.encode([row[name] for name in self.terms.prompted] if row and self.terms else None)

    def _answered_by(self, upload: Upload) -> list[bytes]:
        return [self._prompt_key(row) for row in upload.rows if row] if self.terms and self.terms.prompted else []

    def _change_texts(self, entry: TextEntry | Erased) -> None:
        if isinstance(entry, Erased):
            self.unerased = {number: rows for number, rows in self.unerased.items() if number not in entry.uploads}
            self.texts.forget(entry.clips)
            return
        self.texts.apply(entry)
        if isinstance(entry, AuthorsIgnored):
            self.changes += [each.number for each in self.uploads.values() if each.voted]

    def _replace_examples(self, entry: Examples) -> None:
        if self.examples:
            self.unerased[0] = (*self.unerased.get(0, ()), *self.examples.rows)
        self.examples = entry

    def _change_prompts(self, entry: PromptsChanged | AnswerModels) -> None:
        if isinstance(entry, AnswerModels):
            self.answer_models = entry.pairs
            return
        for index, row in enumerate(entry.added, len(self.prompts)):
            self._by_prompt[self._prompt_key(row)] = index
        self.prompts += entry.added
        self.retired = self.retired.union(entry.retired).difference(entry.restored)
        self.prompt_changes += 1

    def _schedule(self, entry: Closed | NextRound | Round) -> None:
        if isinstance(entry, Round):
            if self.terms and entry.campaign != self.terms.campaign:
                for upload in [each for each in self.uploads.values() if each.needs_campaign]:
                    self._set(replace(upload, is_carried_over=True))
            self.rounds = (*self.rounds, entry)
        else:
            self.is_closed = isinstance(entry, Closed)
        if not isinstance(entry, Closed):
            self.planned = entry if isinstance(entry, NextRound) else None

    def _set(self, upload: Upload) -> None:
        self.uploads[upload.number] = upload
        found = upload.assessed
        is_judged = upload.withdrawn or (found and (found.is_checked or found.paid_wei))
        (self.unchecked.add if upload.submitted and not is_judged else self.unchecked.discard)(upload.number)
        self.changes.append(upload.number)

    def _update(self, upload: Upload, entry: _Change) -> None:
        if isinstance(entry, Submitted):
            # A chain that is reorganized or restored gives an ID a second time.
            if (earlier := self.submitted_as(entry.submission)) and earlier is not upload:
                self._set(replace(earlier, submitted=None))
            self._by_submission[entry.submission] = entry.upload
        if isinstance(entry, UploadWithdrawn) and not upload.withdrawn:
            self.withdrawn_uploads += 1
            if upload.rows or upload.decided:
                self.unerased[entry.upload] = upload.rows
            giver = Counter([upload.received.contributor])
            for key in self._answered_by(upload):
                self._answers[key] = tuple((Counter(self._answers.get(key)) - giver).elements())
        self._set(_updated(upload, entry))
        if isinstance(entry, Assessed) and upload.withdrawn:  # its items may have moved to others
            self.changes += self._by_contributor[upload.received.contributor]

    def _receive(self, entry: Arrived, content: Items | None) -> None:
        number, earlier = entry.upload, self.uploads.get(entry.upload)
        upload = replace(earlier, received=entry) if earlier else Upload(entry, (), entry.commitment)
        if earlier and earlier.received.commitment != entry.commitment:  # it is announced to a campaign that takes it
            upload = replace(upload, submitted=None)
        if content and not upload.withdrawn:
            counted, upload = Counter(self._answered_by(upload)), replace(upload, rows=content.rows)
            for key in (Counter(self._answered_by(upload)) - counted).elements():
                self._answers[key] = (*self._answers.get(key, ()), entry.contributor)
        self._last_number = max(self._last_number, number)
        self._set(upload)  # first, since other threads look up what the indexes below name
        for name in files.paths_in(self.terms.columns if self.terms else (), upload.rows):
            _add(self._by_file, name, number)
        if entry.payload:
            _add(self._by_payload, entry.payload, number)
        _add(self._by_contributor, entry.contributor, number)
        _add(self._announcements, number, entry.commitment)
        self.commitments[entry.contributor, entry.commitment] = number
        self.changes.append(number)  # again, for a thread that has looked in between


def _add[Key, Value](index: dict[Key, tuple[Value, ...]], key: Key, value: Value) -> None:
    if value not in (known := index.get(key, ())):
        index[key] = (*known, value)


def _updated(upload: Upload, entry: _Change) -> Upload:
    match entry:
        case Submitted():
            return replace(upload, submitted=entry)
        case Assessed():
            return replace(upload, assessed=entry)
        case Screened():
            changes = {index: {str(entry.kind): flags} for index, flags in entry.flags.items()}
            found = (
                replace(each, **changes[at]) if at in changes else each for at, each in enumerate(upload.findings.items)
            )
            return replace(upload, assessed=replace(upload.findings, items=tuple(found)))
        case Decided():
            return upload if upload.withdrawn else replace(upload, decided=_sorted(entry))
        case Voted() | VoteCast():
            return replace(upload, voted=entry if isinstance(entry, Voted) else upload.with_votes([entry.vote]))
        case UploadWithdrawn():
            return replace(upload, withdrawn=entry, rows=(), decided=None)


def _sorted(entry: Decided) -> Decided:
    return replace(entry, items=tuple(sorted(entry.items, key=lambda each: each.item)))
