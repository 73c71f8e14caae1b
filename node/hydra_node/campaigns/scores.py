"""What the validators' published report says of each submission, as far as contributors and sponsors need it."""

from __future__ import annotations

from collections import Counter
from typing import Annotated

from pydantic import BaseModel, ConfigDict, Field, ValidationError

from hydra_node.errors import HydraError

MAX_SUBMISSIONS = 4096
MAX_ITEMS = 100_000
MAX_REASONS = 64


class InvalidScoresError(HydraError):
    """The document behind a scoring root is no scoring report."""


class ScoredSubmission(BaseModel):
    """One submission: a bucket 0..64 an item, 0 for a rejected one; its reward in wei; a fault of the whole.

    `reasons` has one byte an item: the place of its reason in the report's list.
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
        """The indices of the accepted items, rising."""
        return tuple(index for index, bucket in enumerate(self.buckets) if bucket)


class Scores(BaseModel):
    """All submissions of a round; `rule` names the rule that accepted them, `reasons` why an item can be rejected."""

    model_config = ConfigDict(frozen=True, extra="ignore")

    rule: str = Field(max_length=64)
    reasons: tuple[Annotated[str, Field(max_length=100)], ...] = Field(default=(), max_length=MAX_REASONS)
    submissions: tuple[ScoredSubmission, ...] = Field(max_length=MAX_SUBMISSIONS)

    def why(self, entry: ScoredSubmission) -> str:
        """Why a submission earned less than it could: its fault, or how many items were rejected for what."""
        counts = Counter(self.reasons[place] for place in entry.reasons if 0 < place < len(self.reasons))
        return entry.fault or ", ".join(f"{count} {reason.replace('-', ' ')}" for reason, count in counts.most_common())

    def of(self, submission: int) -> ScoredSubmission:
        """The entry of one submission. Raises InvalidScoresError when there is none."""
        for entry in self.submissions:
            if entry.id == submission:
                return entry
        raise InvalidScoresError(f"the scoring report does not speak of submission {submission}")


def read_scores(document: object) -> Scores:
    """Check a document's form. Raises InvalidScoresError."""
    try:
        return Scores.model_validate(document)
    except ValidationError as error:
        first = error.errors(include_url=False, include_input=False)[0]
        where = ".".join(str(part) for part in first["loc"]) or "its start"
        raise InvalidScoresError(f"the scoring report is malformed at {where}: {first['msg']}") from None
