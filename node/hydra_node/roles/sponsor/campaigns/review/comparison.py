"""The result of comparing a submission with the reference and with the other submissions. See `comparing`."""

from dataclasses import dataclass
from enum import StrEnum


class Contradicted(StrEnum):
    """What a submission disagrees with far more often than is usual."""

    REFERENCE = "the reference"
    OTHERS = "other submissions"


@dataclass(frozen=True)
class SubmissionComparison:
    """How one submission's labels or answers agree with those of others.

    Attributes:
        compared: The number of its items for which others have given similar ones, or answered the same prompt.
        notes: What speaks against each of those items that differs, by its index. A note quotes no contributed text,
            since it is stored, and the text may be withdrawn.
        contradicts: None unless the submission stands out.
    """

    compared: int
    notes: dict[int, str]
    contradicts: Contradicted | None

    def describe(self) -> str:
        if not self.compared:
            return "nothing similar to compare"
        return f"{len(self.notes):,} of {self.compared:,} compared items differ"
