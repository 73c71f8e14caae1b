"""The part of a scoring report that contributors and sponsors read. Validators extend it with what they verify."""

from bisect import bisect_left
from collections import Counter
from enum import IntEnum
from typing import Annotated, Self

from msgspec import Meta, ValidationError, field

from hydra_node.errors import RefusedInputError
from hydra_node.protocol.campaigns.coverage import GroupCounts
from hydra_node.protocol.campaigns.wanted_groups import MAX_GROUPS
from hydra_node.system.schema import Document

MIN_SUBMISSIONS, MAX_SUBMISSIONS = 64, 15_000  # as in SubmissionRegistry
MAX_ITEMS = 100_000
MAX_REASONS = 64
Account = Annotated[str, Meta(pattern=r"^0x[0-9a-f]{40}\Z")]
UNCHECKED = 1
"""The index of the one reason that does not reject an item: the scorer lacks the means to judge it."""


class Standing(IntEnum):
    """Whether the sponsor vouched for a submission before it was committed."""

    STRANGER = 0
    INVITED = 1


class InvalidScoresError(RefusedInputError):
    """A scoring report is malformed, or does not lead to the result that it is shown for."""


def submission_bit(submission: int) -> int:
    """Return a submission's bit in availability reports (little-endian) and in a result's penalties."""
    return 1 << (submission % 2**32 - 1)


WeiText = Annotated[str, Meta(pattern=r"^(0|[1-9][0-9]{0,38})\Z")]
"""An amount, which a report writes as a decimal string because dag-cbor's integers end at 64 bits."""


class ScoredSubmission(Document, frozen=True, kw_only=True, forbid_unknown_fields=False):
    """The scoring result of a submission: its reward in wei, and a `fault` if it was rejected entirely.

    `buckets` (score 0..64, 0 if rejected) and `reasons` (index into `Scores.reasons`) hold one byte per item.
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
        """The reward in wei."""
        return int(self.amount_text)

    @property
    def accepted(self) -> tuple[int, ...]:
        """Indices of the accepted items, in ascending order."""
        return tuple(index for index, bucket in enumerate(self.buckets) if bucket)

    @property
    def unchecked(self) -> tuple[int, ...]:
        """Indices of the items that were accepted although the scorer could not judge them, in ascending order."""
        return tuple(index for index, reason in enumerate(self.reasons) if reason == UNCHECKED)


class Scores(Document, frozen=True, kw_only=True, forbid_unknown_fields=False):
    """The results of a round, with the name of the scoring `rule` and the table of rejection `reasons`.

    The `submissions` are in the order of their IDs.
    """

    rule: Annotated[str, Meta(max_length=64)]
    reasons: Annotated[tuple[Annotated[str, Meta(max_length=100)], ...], Meta(max_length=MAX_REASONS)] = ()
    submissions: Annotated[tuple[ScoredSubmission, ...], Meta(max_length=MAX_SUBMISSIONS)]
    groups: Annotated[tuple[GroupCounts, ...], Meta(max_length=MAX_GROUPS)] = ()

    @classmethod
    def read(cls, document: object) -> Self:
        """Check the form of a decoded report. Raises InvalidScoresError."""
        try:
            return cls.from_decoded(document)
        except ValidationError as error:
            raise InvalidScoresError(f"the scoring report is malformed: {error}") from None

    def explain(self, entry: ScoredSubmission) -> str:
        """Return the submission's fault, or else its rejected item counts by reason."""
        counts = Counter(self.reasons[index] for index in entry.reasons if UNCHECKED < index < len(self.reasons))
        return entry.fault or ", ".join(f"{count} {reason.replace('-', ' ')}" for reason, count in counts.most_common())

    def summarize(self, entry: ScoredSubmission) -> str:
        """Tell a contributor how many of its items were accepted, and why the others were not."""
        text = f"{len(entry.accepted)} of {len(entry.buckets)} items accepted"
        if entry.unchecked:
            text += f", including {len(entry.unchecked)} that validators could not check"
        why = self.explain(entry)
        return f"{text} (rejected: {why})" if why else text

    def of(self, submission: int) -> ScoredSubmission:
        """Return the result of a submission, or raise InvalidScoresError if it is missing."""
        index = bisect_left(self.submissions, submission, key=lambda entry: entry.id)
        if index < len(self.submissions) and self.submissions[index].id == submission:
            return self.submissions[index]
        raise InvalidScoresError(f"the scoring report has no entry for submission {submission}")
