"""The part of a scoring report that contributors and sponsors read. Validators extend it with what they verify."""

import re
from collections import Counter
from typing import Annotated, Self

from pydantic import BaseModel, BeforeValidator, ConfigDict, Field, PlainSerializer, ValidationError

from hydra_node.errors import HydraError, first_validation_error
from hydra_node.protocol.campaigns.coverage import GroupCounts
from hydra_node.protocol.campaigns.wants import MAX_GROUPS

MAX_SUBMISSIONS = 4096
MAX_ITEMS = 100_000
MAX_REASONS = 64
Account = Annotated[str, Field(pattern="^0x[0-9a-f]{40}$")]


class InvalidScoresError(HydraError):
    """A scoring report is malformed, or does not lead to the result that it is shown for."""


def submission_bit(submission: int) -> int:
    """Return a submission's bit in availability reports (little-endian) and in a result's penalties."""
    return 1 << (submission % 2**32 - 1)


def _parse_wei(text: object) -> int:
    if not isinstance(text, str) or not re.fullmatch("0|[1-9][0-9]{0,38}", text):
        raise ValueError("expected a whole number as a decimal string")
    return int(text)


Wei = Annotated[int, BeforeValidator(_parse_wei), PlainSerializer(str)]
"""An amount, which a report writes as a decimal string because dag-cbor's integers end at 64 bits."""


class ScoredSubmission(BaseModel):
    """The scoring result of a submission: its reward in wei, and a `fault` if it was rejected entirely.

    `buckets` (score 0..64, 0 if rejected) and `reasons` (index into `Scores.reasons`) hold one byte per item.
    """

    model_config = ConfigDict(frozen=True, extra="ignore")

    id: int = Field(ge=0, lt=2**64)
    contributor: Account
    fault: str = Field(max_length=200)
    buckets: bytes = Field(max_length=MAX_ITEMS)
    reasons: bytes = Field(default=b"", max_length=MAX_ITEMS)
    amount: Wei

    @property
    def accepted(self) -> tuple[int, ...]:
        """Indices of the accepted items, in ascending order."""
        return tuple(index for index, bucket in enumerate(self.buckets) if bucket)


class Scores(BaseModel):
    """The results of a round, with the name of the scoring `rule` and the table of rejection `reasons`."""

    model_config = ConfigDict(frozen=True, extra="ignore")

    rule: str = Field(max_length=64)
    # Without `fail_fast`, the errors of a hostile sequence take thousands of times its size in memory.
    reasons: tuple[Annotated[str, Field(max_length=100)], ...] = Field(
        default=(), max_length=MAX_REASONS, fail_fast=True
    )
    submissions: tuple[ScoredSubmission, ...] = Field(max_length=MAX_SUBMISSIONS, fail_fast=True)
    groups: tuple[GroupCounts, ...] = Field(default=(), max_length=MAX_GROUPS, fail_fast=True)

    @classmethod
    def read(cls, document: object) -> Self:
        """Check the form of a decoded report. Raises InvalidScoresError."""
        try:
            return cls.model_validate(document)
        except ValidationError as error:
            where, what = first_validation_error(error, cls.model_fields)
            raise InvalidScoresError(f"the scoring report is malformed at {where or 'its start'}: {what}") from None

    def explain(self, entry: ScoredSubmission) -> str:
        """Return the submission's fault, or else its rejected item counts by reason."""
        counts = Counter(self.reasons[index] for index in entry.reasons if 0 < index < len(self.reasons))
        return entry.fault or ", ".join(f"{count} {reason.replace('-', ' ')}" for reason, count in counts.most_common())

    def of(self, submission: int) -> ScoredSubmission:
        """Return the result of a submission, or raise InvalidScoresError if it is missing."""
        for entry in self.submissions:
            if entry.id == submission:
                return entry
        raise InvalidScoresError(f"the scoring report has no entry for submission {submission}")
