"""The subset of the validators' scoring report that contributors and sponsors read."""

from __future__ import annotations

from collections import Counter
from typing import Annotated

from pydantic import BaseModel, ConfigDict, Field, ValidationError

from hydra_node.errors import HydraError
from hydra_node.protocol.campaigns.coverage import Group
from hydra_node.protocol.campaigns.wants import MAX_GROUPS

MAX_SUBMISSIONS = 4096
MAX_ITEMS = 100_000
MAX_REASONS = 64


class InvalidScoresError(HydraError):
    """An evidence document is not a valid scoring report."""


def submission_bit(submission: int) -> int:
    """Return a submission's bit in availability reports (little-endian) and in a result's penalties."""
    return 1 << (submission % 2**32 - 1)


class ScoredSubmission(BaseModel):
    """The scoring result of a submission: its reward in wei, and a `fault` if it was rejected entirely.

    `buckets` (score 0..64, 0 if rejected) and `reasons` (index into `Scores.reasons`) hold one byte per item.
    """

    model_config = ConfigDict(frozen=True, extra="ignore")

    id: int = Field(ge=0)
    contributor: str = Field(pattern="^0x[0-9a-fA-F]{40}$")
    fault: str = Field(max_length=200)
    buckets: bytes = Field(max_length=MAX_ITEMS)
    reasons: bytes = Field(default=b"", max_length=MAX_ITEMS)
    amount: int = Field(ge=0)

    @property
    def accepted(self) -> tuple[int, ...]:
        """Indices of the accepted items, in ascending order."""
        return tuple(index for index, bucket in enumerate(self.buckets) if bucket)


class Scores(BaseModel):
    """The results of a round, with the name of the scoring `rule` and the table of rejection `reasons`."""

    model_config = ConfigDict(frozen=True, extra="ignore")

    rule: str = Field(max_length=64)
    reasons: tuple[Annotated[str, Field(max_length=100)], ...] = Field(
        default=(), max_length=MAX_REASONS, fail_fast=True
    )
    submissions: tuple[ScoredSubmission, ...] = Field(max_length=MAX_SUBMISSIONS, fail_fast=True)
    groups: tuple[Group, ...] = Field(default=(), max_length=MAX_GROUPS, fail_fast=True)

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


def read_scores(document: object) -> Scores:
    """Validate a decoded scoring report. Raises InvalidScoresError."""
    try:
        return Scores.model_validate(document)
    except ValidationError as error:
        first = error.errors(include_url=False, include_input=False)[0]
        where = ".".join(str(part) for part in first["loc"]) or "the top level"
        raise InvalidScoresError(f"the scoring report is malformed at {where}: {first['msg']}") from None
