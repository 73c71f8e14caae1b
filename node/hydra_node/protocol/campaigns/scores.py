"""The part of a campaign's scoring report that contributors and sponsors read: each submission's verdict and pay.

Validators extend these classes with the fields that they need to verify each other's reports.
"""

from bisect import bisect_left
from collections import Counter
from enum import IntEnum
from typing import Annotated, NamedTuple, Self

from msgspec import Meta, ValidationError, field

from hydra_node.chain.amounts import Currency
from hydra_node.errors import RefusedInputError
from hydra_node.protocol.campaigns.coverage import GroupCounts
from hydra_node.protocol.campaigns.wanted_groups import MAX_GROUPS
from hydra_node.system.schema import Document

MIN_SUBMISSIONS, MAX_SUBMISSIONS = 64, 15_000  # as in SubmissionRegistry
MAX_ITEMS = 100_000
MAX_REASONS = 64
Account = Annotated[str, Meta(pattern=r"^0x[0-9a-f]{40}\Z")]
FULL_SCORE = 32
"""The score with which an item earns exactly the campaign's price."""
UNCHECKED = 1
"""The index in `Scores.reasons` that marks an item as accepted although the scorer could not judge it."""


class Standing(IntEnum):
    """Whether a submission was made under an invitation from the campaign's sponsor, or by an uninvited stranger."""

    STRANGER = 0
    INVITED = 1


class InvalidScoresError(RefusedInputError):
    """A campaign's scoring report is malformed, lacks a submission, or does not match the result on chain."""


def submission_bit(submission: int) -> int:
    """Return the bit mask that stands for a submission in a campaign's bit sets, such as that of unavailable ones.

    The low 32 bits of a submission's ID number it within its campaign, from 1.
    """
    return 1 << (submission % 2**32 - 1)


WeiText = Annotated[str, Meta(pattern=r"^(0|[1-9][0-9]{0,38})\Z")]
"""An amount, which a report writes as a decimal string because dag-cbor's integers end at 64 bits."""


class PayBreakdown(NamedTuple):
    """How the pay for a submission follows from the campaign's price: it is `full - deducted + bonus`, all in wei.

    Attributes:
        full: The price of all accepted items.
        deducted: What the items that score below `FULL_SCORE` earn less. An item does if it resembles another or has a
            doubtful label, and all do if others of their submission are rejected.
        bonus: What an invited contributor earns beyond the price, for items that the campaign needs most.
    """

    full: int
    deducted: int
    bonus: int

    def describe(self, currency: Currency) -> str:
        """Return a clause that explains the pay, or "" if that is simply the price of the accepted items."""
        changes = []
        if self.deducted:
            changes.append(f"less {currency.format(self.deducted)} because some items were rejected, alike or doubtful")
        if self.bonus:
            changes.append(f"plus a bonus of {currency.format(self.bonus)}")
        return ", ".join([f"their price is {currency.format(self.full)}", *changes]) if changes else ""


class ScoredSubmission(Document, frozen=True, kw_only=True, forbid_unknown_fields=False):
    """The validators' verdict on one submission to a campaign: which items are accepted, and what they earn.

    Attributes:
        id: The submission's ID on chain.
        contributor: The contributor's address, in lowercase.
        fault: Why the whole submission was rejected, or "".
        buckets: One byte for each item: its score from 1 to 64, or 0 if it was rejected.
        reasons: One byte for each item: an index into `Scores.reasons`.
        standing: Whether the contributor was invited.
        amount_text: The reward in wei, as a decimal string.
    """

    id: Annotated[int, Meta(ge=0)]
    contributor: Account
    fault: Annotated[str, Meta(max_length=200)]
    buckets: Annotated[bytes, Meta(max_length=MAX_ITEMS)]
    reasons: Annotated[bytes, Meta(max_length=MAX_ITEMS)] = b""
    standing: Standing = Standing.STRANGER
    amount_text: WeiText = field(name="amount")

    def _validate(self) -> None:
        if self.id >= 2**64:  # `Meta` cannot express a bound this large
            raise ValueError("id: expected at most 64 bits")

    @property
    def amount(self) -> int:
        """The reward that the submission has earned, in wei."""
        return int(self.amount_text)

    def breakdown(self, price: int) -> PayBreakdown:
        """Explain the submission's reward, given the campaign's `price` of an item in wei."""
        full = price * len(self.accepted)
        without_bonus = min(self.amount, price * sum(min(each, FULL_SCORE) for each in self.buckets) // FULL_SCORE)
        return PayBreakdown(full, full - without_bonus, self.amount - without_bonus)

    @property
    def accepted(self) -> tuple[int, ...]:
        """The indices of the submission's items that validators accepted, in ascending order."""
        return tuple(index for index, bucket in enumerate(self.buckets) if bucket)

    @property
    def unchecked(self) -> tuple[int, ...]:
        """Indices of the items that were accepted although the scorer could not judge them, in ascending order."""
        return tuple(index for index, reason in enumerate(self.reasons) if reason == UNCHECKED)


class Scores(Document, frozen=True, kw_only=True, forbid_unknown_fields=False):
    """The validators' scoring report for a campaign, with their verdict on every submission.

    Attributes:
        rule: The name of the scoring rule that produced the report.
        reasons: The names of the reasons for rejecting an item, which the submissions refer to by index.
        submissions: The verdict on each submission, in the order of their IDs.
        groups: The number of items in each class and wanted group.
    """

    rule: Annotated[str, Meta(max_length=64)]
    reasons: Annotated[tuple[Annotated[str, Meta(max_length=100)], ...], Meta(max_length=MAX_REASONS)] = ()
    submissions: Annotated[tuple[ScoredSubmission, ...], Meta(max_length=MAX_SUBMISSIONS)]
    groups: Annotated[tuple[GroupCounts, ...], Meta(max_length=MAX_GROUPS)] = ()

    @classmethod
    def read(cls, document: object) -> Self:
        """Validate a scoring report decoded from DAG-CBOR. Raises InvalidScoresError if it is malformed."""
        try:
            return cls.from_decoded(document)
        except ValidationError as error:
            raise InvalidScoresError(f"the scoring report is malformed: {error}") from None

    def explain(self, entry: ScoredSubmission) -> str:
        """Say why items of a submission were rejected, such as "3 near duplicate", or return "" if none were.

        If the whole submission was rejected, this returns its fault.
        """
        counts = Counter(self.reasons[index] for index in entry.reasons if UNCHECKED < index < len(self.reasons))
        return entry.fault or ", ".join(f"{count} {reason.replace('-', ' ')}" for reason, count in counts.most_common())

    def summarize(self, entry: ScoredSubmission) -> str:
        """Return a line that tells a contributor how many of its items were accepted, and why the others were not."""
        text = f"{len(entry.accepted)} of {len(entry.buckets)} items accepted"
        if entry.unchecked:
            text += f", including {len(entry.unchecked)} that validators could not check"
        why = self.explain(entry)
        return f"{text} (rejected: {why})" if why else text

    def of(self, submission: int) -> ScoredSubmission:
        """Return the verdict on the submission with this ID. Raises InvalidScoresError if the report has none."""
        index = bisect_left(self.submissions, submission, key=lambda entry: entry.id)
        if index < len(self.submissions) and self.submissions[index].id == submission:
            return self.submissions[index]
        raise InvalidScoresError(f"the scoring report has no entry for submission {submission}")
