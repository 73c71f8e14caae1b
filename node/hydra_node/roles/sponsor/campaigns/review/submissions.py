"""Browse a campaign's submissions, and decide what its dataset holds."""

import hashlib
from collections import Counter
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from enum import StrEnum, auto

import msgspec
from msgspec.structs import replace

from hydra_node.chain.addresses import parse_address
from hydra_node.datasets.campaign_manifest import Manifest
from hydra_node.datasets.columns import Row
from hydra_node.errors import HydraError
from hydra_node.protocol.campaigns.scores import ScoredSubmission, Standing
from hydra_node.roles.sponsor.campaigns.review.delivery import Delivery, submission_number
from hydra_node.roles.sponsor.campaigns.review.ledger import (
    WHOLE_SUBMISSION,
    Decision,
    ItemPosition,
    ReviewStore,
    Screen,
)
from hydra_node.system.terminal import pluralize

PAGE_ITEMS = 24


class ItemState(StrEnum):
    """Whether an item is in the dataset, and why."""

    KEPT = auto()
    # The classifier errs most on harmless texts about some groups, so removing what it flags would bias the dataset.
    FLAGGED = auto()  # in the dataset, with a moderation flag that awaits a decision
    WITHHELD = auto()  # left out for personal data, until the sponsor restores it
    DROPPED = auto()  # by the sponsor
    REJECTED = auto()  # by the validators


@dataclass(frozen=True, kw_only=True)
class ReviewedSubmission:
    """One submission. `kept`, `flagged`, `withheld`, `dropped` and `rejected` count its items by state.

    Attributes:
        number: The submission's place in the campaign, from 1.
        unchecked: How many of its items validators accepted without the means to judge them.
        reasons: Why validators rejected it or some of its items.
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
    is_dropped: bool
    was_invited: bool


@dataclass(frozen=True, kw_only=True)
class ReviewedItem:
    """One item of a submission.

    Attributes:
        index: The item's place in the submission, from 0.
        state: "kept", "flagged", "withheld", "dropped" or "rejected". Kept and flagged items are in the dataset.
        reason: Why validators rejected it, or "unchecked" if they accepted it without the means to judge it.
        flags: What the advisory checks found, such as "hate speech". They do not read rejected items.
        row: The cells by column, with a photo as PNG bytes and a recording as 16 kHz int16 samples. A stranger wrote
            them, so print them with `repr`.
            None for a rejected item that is malformed, or whose whole submission was rejected.
    """

    index: int
    state: ItemState
    reason: str
    flags: tuple[str, ...]
    row: Row | None


@dataclass(frozen=True)
class _Verdicts:
    """A campaign's flags and decisions at one moment."""

    moderation: Mapping[ItemPosition, tuple[str, ...]]
    personal_data: Mapping[ItemPosition, tuple[str, ...]]
    decisions: Mapping[ItemPosition, Decision]

    def is_dropped(self, submission: int) -> bool:
        return self.decisions.get(ItemPosition(submission, WHOLE_SUBMISSION)) is Decision.DROP

    def state(self, submission: int, index: int) -> ItemState:
        """Return the state of an accepted item."""
        place = ItemPosition(submission, index)
        decision = self.decisions.get(place)
        if self.is_dropped(submission) or decision is Decision.DROP:
            return ItemState.DROPPED
        if decision is Decision.RESTORE:
            return ItemState.KEPT
        if place in self.personal_data:
            return ItemState.WITHHELD
        return ItemState.FLAGGED if place in self.moderation else ItemState.KEPT

    def flags(self, place: ItemPosition) -> tuple[str, ...]:
        return self.moderation.get(place, ()) + self.personal_data.get(place, ())

    def left_out(self) -> list[ItemPosition]:
        """Return the items and the whole submissions that are dropped or withheld, in order."""
        places = {*self.personal_data, *self.decisions}
        return sorted(place for place in places if self.decisions.get(place) is not Decision.RESTORE)

    def states(self, scored: ScoredSubmission) -> list[ItemState]:
        submission = submission_number(scored.id)
        return [
            self.state(submission, index) if score else ItemState.REJECTED for index, score in enumerate(scored.buckets)
        ]


@dataclass(frozen=True)
class Review:
    """The sponsor's review of a finished campaign. Get one from `Campaign.review`.

    A decision is saved at once, and holds whenever the campaign's dataset is built on this machine afterward. It
    changes nobody's pay. Every method raises HydraError for a submission or an item that does not exist.
    """

    _delivery: Delivery = field(repr=False)
    _ledger: ReviewStore = field(repr=False)

    def submissions(self) -> list[ReviewedSubmission]:
        """Return the submissions, except those that their contributors have withdrawn."""
        verdicts = _read_verdicts(self._delivery, self._ledger)
        return [self._summarize(scored, verdicts) for scored in self._all_scored().values()]

    def items(
        self, submission: int, *, state: str | None = None, start: int = 0, count: int = PAGE_ITEMS
    ) -> list[ReviewedItem]:
        """Return a submission's items, or those in one `state`: at most `count`, after skipping `start`."""
        if state not in (None, *ItemState):
            raise HydraError(f"there is no state {state!r}", expected=", ".join(ItemState))
        if min(start, count) < 0:
            raise HydraError("start and count must not be negative")
        scored = self._scored(submission)
        verdicts = _read_verdicts(self._delivery, self._ledger)
        states = verdicts.states(scored)
        matching = [index for index, each in enumerate(states) if state in (None, each)]
        contents = self._delivery.read(submission)
        reasons = self._reasons(scored)
        return [
            ReviewedItem(
                index=index,
                state=states[index],
                reason=reasons.get(index, ""),
                flags=verdicts.flags(ItemPosition(submission, index)),
                row=self._delivery.decode(contents[index]) if index in contents else None,
            )
            for index in matching[start : start + count]
        ]

    def drop(self, submission: int, items: Iterable[int] | None = None) -> None:
        """Leave a submission out of the dataset, or only its `items`, given by index."""
        self._ledger.decide(self._delivery.campaign, self._places(submission, items), Decision.DROP)

    def restore(self, submission: int, items: Iterable[int] | None = None) -> None:
        """Keep flagged, withheld or dropped `items`. Without `items`, only undo the drop of the submission."""
        if items is not None and _read_verdicts(self._delivery, self._ledger).is_dropped(submission):
            raise HydraError(f"all of submission {submission} is dropped", remedy="restore the submission first")
        self._ledger.decide(self._delivery.campaign, self._places(submission, items), Decision.RESTORE)

    def _all_scored(self) -> dict[int, ScoredSubmission]:
        scored = {submission_number(each.id): each for each in self._delivery.scores.submissions}
        return {
            submission: each
            for submission, each in sorted(scored.items())
            if submission in self._delivery.entries or not each.accepted
        }

    def _scored(self, submission: int) -> ScoredSubmission:
        scored = self._all_scored().get(submission)
        if scored is None:
            campaign = self._delivery.campaign
            raise HydraError(
                f"campaign {campaign} has no submission {submission!r}",
                remedy=f"see: hydra-node campaign review {campaign}",
            )
        return scored

    def _places(self, submission: int, items: Iterable[int] | None) -> list[ItemPosition]:
        accepted = set(self._scored(submission).accepted)
        if items is None:
            return [ItemPosition(int(submission), WHOLE_SUBMISSION)]
        places = []
        for index in items:
            if index not in accepted:
                raise HydraError(
                    f"submission {submission} has no accepted item {index!r}", expected="an item that was paid for"
                )
            places.append(ItemPosition(int(submission), int(index)))  # SQLite would store a NumPy integer as bytes
        return places

    def _reasons(self, scored: ScoredSubmission) -> dict[int, str]:
        names = dict(enumerate(self._delivery.scores.reasons))
        return {index: names.get(code, "").replace("-", " ") for index, code in enumerate(scored.reasons)}

    def _summarize(self, scored: ScoredSubmission, verdicts: _Verdicts) -> ReviewedSubmission:
        submission = submission_number(scored.id)
        counts = Counter(verdicts.states(scored))
        return ReviewedSubmission(
            number=submission,
            contributor=parse_address(scored.contributor),
            paid_wei=scored.amount,
            kept=counts[ItemState.KEPT],
            flagged=counts[ItemState.FLAGGED],
            withheld=counts[ItemState.WITHHELD],
            dropped=counts[ItemState.DROPPED],
            rejected=counts[ItemState.REJECTED],
            unchecked=len(scored.unchecked),
            reasons=self._delivery.scores.explain(scored),
            is_dropped=verdicts.is_dropped(submission),
            was_invited=scored.standing is not Standing.STRANGER,
        )


def apply_review(delivery: Delivery, ledger: ReviewStore) -> tuple[Manifest, Counter[str]]:
    """Return the manifest of the kept and the flagged items, and how many others were left out for each reason."""
    verdicts = _read_verdicts(delivery, ledger)
    left_out: Counter[str] = Counter()
    entries = []
    for submission, entry in delivery.entries.items():
        kept = {}
        flagged = 0
        for index, score in zip(entry.accepted, entry.scores, strict=True):
            match verdicts.state(submission, index):
                case ItemState.KEPT:
                    kept[index] = score
                case ItemState.FLAGGED:
                    kept[index] = score
                    flagged += 1
                case ItemState.WITHHELD:
                    left_out[f"withheld as {verdicts.personal_data[ItemPosition(submission, index)][0]}"] += 1
                case _:
                    left_out["dropped in review"] += 1
        if kept:
            entries.append(replace(entry, accepted=tuple(kept), scores=tuple(kept.values()), flagged=flagged))
    choice = [delivery.manifest.network, delivery.campaign, verdicts.left_out()]
    selection = hashlib.sha256(msgspec.json.encode(choice)).hexdigest()
    return replace(delivery.manifest, entries=tuple(entries), selection=selection), left_out


def describe_doubts(delivery: Delivery, ledger: ReviewStore) -> str:
    """Return why the sponsor should review the submissions about which it has decided nothing, or ""."""
    decided = {place.submission for place in ledger.decisions(delivery.campaign)}
    undecided = [entry for number, entry in delivery.entries.items() if number not in decided]
    unchecked = sum(len(delivery.scores.of(entry.submission).unchecked) for entry in undecided)
    return f"kept {pluralize(unchecked, 'item')} that validators could not check" if unchecked else ""


def _read_verdicts(delivery: Delivery, ledger: ReviewStore) -> _Verdicts:
    campaign = delivery.campaign
    return _Verdicts(
        moderation=ledger.flags(campaign, Screen.MODERATION),
        personal_data=ledger.flags(campaign, Screen.PERSONAL_DATA),
        decisions=ledger.decisions(campaign),
    )
