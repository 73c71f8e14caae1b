"""`Review`, with which a sponsor browses a campaign's submissions, and decides what its dataset holds."""

import csv
from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import asdict, dataclass, field, fields
from functools import lru_cache
from pathlib import Path

from hydra_node.collection import judged
from hydra_node.collection.entries import Decided
from hydra_node.collection.index import IndexedItem, IndexedUpload, ItemIndex, Tally
from hydra_node.collection.review import decisions
from hydra_node.collection.review.marking import Comparisons, load_comparisons
from hydra_node.collection.selection import row_check
from hydra_node.collection.state import CollectionState, Upload, submission_id_of, submission_number
from hydra_node.collection.status import DROP_REASONS, ItemState
from hydra_node.datasets import audio, dates, images, judgments
from hydra_node.datasets import items as item_codec
from hydra_node.datasets.campaign_manifest import Correction, RowCheck, apply_corrections, correctable_columns
from hydra_node.datasets.columns import Column, Row
from hydra_node.datasets.errors import InvalidDataError
from hydra_node.datasets.exporting.provenance import pseudonym
from hydra_node.errors import HydraError
from hydra_node.ipfs.atomic_files import atomic_create
from hydra_node.ipfs.blocks import Blocks
from hydra_node.ipfs.errors import ContentNotFoundError
from hydra_node.ipfs.ipld.cid import Cid

PAGE_ITEMS = 24


@dataclass(frozen=True, kw_only=True)
class ReviewedSubmission:
    """A summary of one submission in a sponsor's review of a campaign.

    `kept`, `flagged`, `withheld`, `dropped` and `rejected` count its items by state; see `ReviewedItem.state`.

    Attributes:
        number: The submission's place in the campaign, from 1.
        contributor: The address of the account that has submitted it.
        paid_wei: The submission's pay, which is 0 until the campaign has ended.
        unchecked: How many of its items validators accepted without the means to judge them.
        reasons: Why validators rejected it or some of its items.
        contradicts: "the reference" or "other submissions" if its labels or answers differ from those unusually often.
        comparison: How many of its items were compared and differ, in words. Empty if none has been compared.
        is_dropped: Whether the sponsor dropped it as a whole.
        was_invited: Whether its contributor was invited to this campaign.
    """

    number: int
    contributor: str
    paid_wei: int
    kept: int
    flagged: int
    withheld: int
    dropped: int
    rejected: int
    unchecked: int
    reasons: str
    contradicts: str | None
    comparison: str
    is_dropped: bool
    was_invited: bool


@dataclass(frozen=True, kw_only=True)
class ReviewedItem:
    """One submitted item as a campaign's sponsor sees it in the review: its content, and the results of its checks.

    Attributes:
        submission: The number of the item's submission.
        index: The item's place in the submission, from 0.
        state: "kept", "flagged" (for hate speech or threats), "withheld" (until the sponsor decides, as for personal
            data), "dropped" (by the sponsor or by people who have listened to it) or "rejected" (by validators). Only
            kept and flagged items are in the dataset.
        reason: Why the item was left out, or "unchecked" if validators accepted it without the means to
            judge it.
        flags: What the searches for personal data and harmful text found, such as "hate speech". Rejected items are not
            searched.
        contradiction: What speaks against its label or answer, or "".
        anomaly: How unlike the sponsor's examples a validator found the item, or None if its check is missing.
        check: How likely a recording is to be faulty, the votes on it, and any corrections with their original values.
        row: The cells by column after any correction, with a photo as PNG bytes and a recording as 16 kHz int16
            samples. A stranger wrote them, so print them with `repr`. It is None if the item is malformed, or if its
            submission has not been downloaded. A submission that was rejected entirely is never downloaded.
    """

    submission: int
    index: int
    state: ItemState
    reason: str
    flags: tuple[str, ...]
    contradiction: str
    anomaly: int | None
    check: RowCheck
    row: Row | None


@dataclass(frozen=True)
class ReviewedPerson:
    """What one person has done for a campaign. Withdrawn submissions do not count.

    Attributes:
        name: The person's name, which only the owner of a hosted network learns.
        invitation: The key of the person's invitation, or "" for a stranger.
        contributor: The account that has submitted, or "" if the person has only listened.
        submitted: How many items the person has submitted.
        kept: How many of those items are in the dataset.
        kept_seconds: The length of the recordings among the kept items.
        votes: On how many of other people's clips the person has voted. Skipping a clip is no vote.
        contributor_id: The person's pseudonym in an exported dataset, or "" if the person has only listened.
    """

    name: str
    invitation: str
    contributor: str
    submitted: int
    kept: int
    kept_seconds: float
    votes: int
    contributor_id: str


@dataclass(frozen=True)
class Review:
    """The sponsor's review of a campaign, which may still be open. Get one from `Campaign.review`.

    It shows a submission once a validator has checked it. While the wallet's node runs, further submissions and votes
    appear by themselves. A decision is saved at once, and holds whenever the campaign's dataset is built on this
    machine afterward. It overrules the listeners, and changes nobody's pay. Every method raises HydraError for a
    submission or an item that does not exist.
    """

    _index: ItemIndex = field(repr=False)
    _names: Mapping[str, str] = field(default_factory=dict, repr=False)
    _is_hosted: bool = field(default=False, repr=False)
    _blocks: Blocks | None = field(default=None, repr=False)  # has the rejected items that a collection does not store

    def name_of(self, account: str) -> str:
        """Return the name of the person with this address, or "". Only a hosted network's owner learns names."""
        return self._names.get(account, "")

    def label_of(self, account: str) -> str:
        """Return a contributor's name if known, else a pseudonym on a hosted network, else the address."""
        return self.name_of(account) or (self._pseudonym(account) if self._is_hosted else account)

    def totals(self) -> dict[str, int]:
        """Return the number of items in each state and, under the key "submissions", the number of submissions."""
        states = self._index.tally(Tally.STATES)
        return {state.value: states[state] for state in ItemState} | {"submissions": self._index.count_listed()}

    def submissions(self, *, start: int = 0, count: int | None = None) -> list[ReviewedSubmission]:
        """Return summaries of the submissions that are not withdrawn: all or at most `count`, skipping `start`."""
        _check_page(start, count or 0)
        comparisons = load_comparisons(self._index.collection)
        return [self._summarize(each, comparisons) for each in self._index.listed(start, count)]

    def submission(self, number: int) -> ReviewedSubmission:
        """Return the summary of one submission, given its number within the campaign, which starts at 1."""
        return self._summarize(self._find(number), load_comparisons(self._index.collection))

    def items(
        self, submission: int | None = None, *, state: str | None = None, start: int = 0, count: int = PAGE_ITEMS
    ) -> list[ReviewedItem]:
        """Return a page of submitted items with their content and checks: at most `count`, after skipping `start`.

        With the number of a `submission`, its items come in their order. Without one, the most suspicious items of the
        whole campaign come first. A `state`, such as "flagged", selects only the items in that state.
        """
        if state not in (None, *ItemState):
            raise HydraError(f"there is no state {state!r}", expected=", ".join(ItemState))
        _check_page(start, count)
        if submission is None:
            found = self._index.suspicious(state, start, count)
        else:
            [every] = self._index.items_of([self._find(submission)])
            found = [each for each in every if each.status.state and state in (None, each.status.state)][start:][:count]
        comparisons, unstored = load_comparisons(self._index.collection), lru_cache(1)(self._read_payload)
        return [self._describe(each, comparisons, unstored) for each in found]

    def people(self) -> list[ReviewedPerson]:
        """Return how much each person has submitted and how many recordings each has checked.

        People are told apart by their invitation or, if they have none, by their account.
        """
        submitted, kept, length, votes = map(self._index.tally, _OF_PEOPLE)
        ignored = self._index.collection.state.texts.ignored
        accounts: dict[str, list[tuple[str, str]]] = {each: [] for each in votes if each not in ignored}
        for invitation, account in submitted:
            accounts.setdefault(invitation or account, []).append((invitation, account))

        def describe(key: str) -> ReviewedPerson:
            invitation, account = max(accounts[key], default=(key, ""))
            given, items, samples = (
                sum(each[person] for person in accounts[key]) for each in (submitted, kept, length)
            )
            own_votes = 0 if key in ignored else votes[key]
            name, contributor_id = self.name_of(account or invitation), self._pseudonym(account) if account else ""
            return ReviewedPerson(name, invitation, account, given, items, _seconds(samples), own_votes, contributor_id)

        return list(map(describe, sorted(accounts)))

    def groups(self) -> list[tuple[str, int, float]]:
        """Count the dataset's items so far by class and by other categories, such as the dialect, largest group first.

        Returns:
            For each group, its name such as "dialect: coast", its number of items, and the seconds of its recordings.
        """
        counts, length = self._index.tally(Tally.GROUPS), self._index.tally(Tally.GROUP_LENGTH)
        largest_first = sorted(counts, key=lambda group: (-counts[group], group))
        return [(group, counts[group], _seconds(length[group])) for group in largest_first]

    def pairs(self, groups: Mapping[str, str] | None = None) -> list[judged.JudgedPair]:
        """Return the pairs of answers that people have judged, with their votes. Other campaigns have none.

        Args:
            groups: A further group for some contributors, by address, besides those that they have named themselves.
        """
        return self._add_up(groups).pairs

    def disagreements(self, groups: Mapping[str, str] | None = None) -> list[judged.JudgedPair]:
        """Return the `pairs` of which each answer has a vote. Those on which groups differ come first."""
        return judged.find_disagreements(self.pairs(groups))

    def model_shares(self) -> list[judged.ModelShare]:
        """Return each model's share of the wins with its 95% interval, if people have compared different models."""
        return judged.share_wins(self.pairs())

    def guessers(self) -> dict[str, int]:
        """Return the number of judgments that are left out as guesses although validators have not rejected them.

        The keys are the judges' addresses. Validators reject such judgments only when a campaign has closed.
        """
        return dict(self._add_up(None).guesses)

    def _add_up(self, groups: Mapping[str, str] | None) -> judged.JudgedPairs:
        state = self._index.collection.state
        version = self._index.digest(), state.texts.ignored, len(state.answer_models)
        return _add_up(self._index, version, tuple((groups or {}).items()))

    def write_sheet(self, out: str | Path) -> None:
        """Write a new CSV file that says what each person has submitted and checked. See `people`.

        The file undoes the dataset's pseudonyms, so do not publish it. On a hosted network, where nobody is paid at an
        address, it has no `invitation` and no `contributor`.
        """
        omitted = ("invitation", "contributor") if self._is_hosted else ()
        columns = [column.name for column in fields(ReviewedPerson) if column.name not in omitted]
        with atomic_create(Path(out)) as temporary, temporary.open("w", encoding="utf-8", newline="") as file:
            writer = csv.DictWriter(file, columns, extrasaction="ignore")
            writer.writeheader()
            writer.writerows(map(asdict, self.people()))

    def drop(self, submission: int, items: Iterable[int] | None = None, *, reason: str = "other") -> None:
        """Leave a submission out of the dataset, or only its `items`, given by index.

        On a hosted network, the page tells a speaker the `reason`: "wrong_words", "cut_off", "hard_to_hear" or "other".
        """
        if reason not in DROP_REASONS:
            raise HydraError(f"there is no reason {reason!r}", expected=", ".join(DROP_REASONS))
        if items is None:
            self._decide(submission, lambda _, upload: decisions.drop_upload(upload, str(reason)))
        elif places := self._accepted(submission, items):
            self._decide(submission, lambda _, upload: decisions.drop_items(upload, places, str(reason)))

    def restore(self, submission: int, items: Iterable[int] | None = None) -> None:
        """Keep flagged, withheld or dropped `items` of a submission in the dataset, given by index.

        Without `items`, this only undoes a `drop` of the whole submission.
        """
        if items is None:
            self._decide(submission, lambda _, upload: decisions.drop_upload(upload, None))
        elif self.submission(submission).is_dropped:
            raise HydraError(f"all of submission {submission} is dropped", remedy="restore the submission first")
        elif places := self._accepted(submission, items):
            self._decide(submission, lambda state, upload: decisions.restore_items(state, upload, places))

    def correct(self, submission: int, item: int, value: str, *, column: str | None = None) -> None:
        """Replace a text of an item, such as its transcript, or its class label. The dataset also keeps the original.

        A corrected recording returns to the dataset if listeners have dropped it. The original `value` undoes a
        correction. Without a `column`, the value replaces the label or, if there is none, the item's only text.
        """
        correctable = correctable_columns(self._index.collection.terms.columns)
        candidates = [column] if column else [name for name in correctable if correctable[name].role == "label"]
        name, *others = candidates or [*correctable] or [""]
        if others or name not in correctable:
            raise HydraError(
                "name a column that can be corrected", expected=", ".join(correctable) or "a text or label"
            )
        if not value.strip():
            raise HydraError("the correction is empty", remedy="to leave the item out, drop it")
        [place] = self._accepted(submission, [item])
        check_correction(correctable[name], value)

        def decide(state: CollectionState, upload: Upload) -> Decided:
            if not (upload.rows and upload.rows[place]):
                remedy = f"run: hydra-node campaign review {self._index.collection.number}"
                raise HydraError(f"this machine does not have the data of submission {submission} yet", remedy=remedy)
            return decisions.correct_items(state, upload, name, {place: value})

        self._decide(submission, decide)

    def _pseudonym(self, account: str) -> str:
        # A collection keeps the name of its first network, also once the chain is replaced.
        return pseudonym(self._index.collection.terms.network, account)

    def _find(self, number: int) -> IndexedUpload:
        collection = self._index.collection
        campaign = collection.number
        identifier = submission_id_of(int(number), campaign) if 0 < number < 2**32 else 0
        upload = collection.state.with_submission(identifier)
        found = upload and self._index.get(upload.number)
        if not (found and found.is_listed and identifier in (found.submission, found.upload.own_id(campaign))):
            raise self._no_such(number)
        return found

    def _no_such(self, number: int) -> HydraError:
        campaign = self._index.collection.number
        remedy = f"see: hydra-node campaign review {campaign}"
        return HydraError(f"campaign {campaign} has no submission {number!r}", remedy=remedy)

    def _accepted(self, submission: int, items: Iterable[int]) -> list[int]:
        found = self._find(submission).items
        accepted = {place: place for place, each in enumerate(found) if each.state not in (None, ItemState.REJECTED)}
        try:
            return [accepted[index] for index in items]
        except KeyError as error:
            what = f"submission {submission} has no accepted item {error}"
            raise HydraError(what, expected="an item that validators have not rejected") from None

    def _decide(self, submission: int, decide: Callable[[CollectionState, Upload], Decided]) -> None:
        number = self._find(submission).upload.number

        def entries(state: CollectionState) -> list[Decided]:
            if state.uploads[number].withdrawn:  # just now
                raise self._no_such(submission)
            return [decide(state, state.uploads[number])]

        self._index.collection.record(entries)

    def _summarize(self, indexed: IndexedUpload, comparisons: Comparisons) -> ReviewedSubmission:
        upload = indexed.upload
        states, findings = Counter(each.state for each in indexed.items), [each.findings for each in indexed.items]
        by_validators = (each.advice if each.score_reason is None else each.score_reason for each in findings)
        reasons = Counter(filter(None, by_validators))
        unchecked = reasons.pop("unchecked", 0)
        explained = ", ".join(f"{count} {reason.replace('-', ' ')}" for reason, count in reasons.most_common())
        comparison = comparisons.of(upload)
        return ReviewedSubmission(
            number=submission_number(indexed.submission, self._index.collection.number),
            contributor=upload.received.contributor,
            paid_wei=int(upload.findings.paid_wei or 0),
            **{state.value: states[state] for state in ItemState},
            unchecked=unchecked,
            reasons=upload.findings.rejection or explained,
            contradicts=comparison.contradicts,
            comparison=comparison.description,
            is_dropped=bool(upload.decided and upload.decided.drop_all),
            was_invited=not upload.submitted or upload.submitted.invitation != "",
        )

    def _describe(
        self, item: IndexedItem, comparisons: Comparisons, unstored: Callable[[str], Sequence[item_codec.Item]]
    ) -> ReviewedItem:
        collection, upload, found = self._index.collection, item.within.upload, item.status
        if found.row is not None:
            [content] = collection.read_intact([upload.rows[item.place]])
        else:
            content = next(iter(unstored(upload.received.payload)[item.place : item.place + 1]), b"")
        assert found.state is not None
        return ReviewedItem(
            submission=submission_number(item.within.submission, collection.number),
            index=item.place,
            state=found.state,
            reason=found.reason.replace("-", " ").replace("_", " "),
            flags=found.flags,
            contradiction=comparisons.of(upload).notes.get(item.place, ""),
            anomaly=found.findings.anomaly,
            check=row_check(item),
            row=_decode(collection.terms.columns, content, found.corrections) if content else None,
        )

    def _read_payload(self, payload: str) -> Sequence[item_codec.Item]:
        if not (payload and self._blocks):
            return ()
        try:
            return item_codec.unpack(self._blocks.cat(Cid.parse(payload), item_codec.MAX_PAYLOAD_BYTES))
        except ContentNotFoundError:  # another wallet's node has fetched it, or the user has removed it
            return ()


_OF_PEOPLE = (Tally.SUBMITTED, Tally.KEPT, Tally.KEPT_LENGTH, Tally.VOTES)


@lru_cache(maxsize=4)
def _add_up(index: ItemIndex, _version: object, groups: tuple[tuple[str, str], ...]) -> judged.JudgedPairs:
    uploads = index.listed() if index.collection.terms.has_judgments else []
    return judged.add_up(index.collection.state, uploads, dict(groups))


def check_correction(column: Column, value: str) -> None:
    """Raise InvalidDataError unless a text or the name of a class fits into a column."""
    item_codec.encode([column], {column.name: value})


def _decode(columns: Sequence[Column], item: item_codec.Item, corrections: Sequence[Correction]) -> Row | None:
    """Return an item's corrected cells, with a class by its name and a photo as PNG bytes, unless it is malformed."""
    try:
        row = item_codec.decode(columns, apply_corrections(columns, item, corrections))
    except InvalidDataError:
        return None
    if judgments.are_sealed(columns):
        del row[judgments.SALT]
    for column in columns:
        if column.date and row[column.name] is not None:
            row[column.name] = dates.to_datetime(row[column.name])
        elif column.kind == "image":
            row[column.name] = images.encode(row[column.name])
    return row


def _seconds(samples: int) -> float:
    return round(samples / audio.SAMPLE_RATE, 1)


def _check_page(start: int, count: int) -> None:
    if not 0 <= min(start, count) <= max(start, count) < 2**63:
        raise HydraError("start and count must not be negative", expected="less than 2**63")
