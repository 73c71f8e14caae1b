"""The results of a model on a test set, as plain data."""

from enum import StrEnum, auto

import msgspec

MIN_ROWS = 10
"""A smaller slice is listed, but never called the worst: one of many tiny ones would always be, by chance."""


class Metric(StrEnum):
    """What is averaged over the rows. The word error is averaged over their words."""

    ACCURACY = "accuracy"
    ERROR = "absolute error"
    LOSS = "loss per token"
    WORD_ERROR = "word error"

    @property
    def sign(self) -> int:
        """1 if more is better, and otherwise -1."""
        return 1 if self is Metric.ACCURACY else -1

    @property
    def is_percentage(self) -> bool:
        """Whether people read it in percent."""
        return self in (Metric.ACCURACY, Metric.WORD_ERROR)


class SliceKind(StrEnum):
    """What the rows of a slice share. A subgroup is a class within a group, or the intersection of groups."""

    ALL = auto()
    CLASS = auto()
    GROUP = auto()
    SUBGROUP = auto()


class BaselineComparison(StrEnum):
    """How a model compares with the baseline."""

    BETTER = auto()
    WORSE = auto()
    WITHIN_CHANCE = "within chance"


class Estimate(msgspec.Struct, frozen=True):
    """A mean and its 95% interval. The error or loss of a single row has no interval."""

    value: float
    low: float | None
    high: float | None


class Change(msgspec.Struct, frozen=True):
    """A comparison with the `baseline`'s score on the same rows. `p_value` is adjusted for the number of slices."""

    baseline: Estimate
    difference: float
    p_value: float
    verdict: BaselineComparison


class Slice(msgspec.Struct, frozen=True):
    """The score on the test rows that meet some conditions, such as "sex=Female, income=high"."""

    name: str
    kind: SliceKind
    rows: int
    score: Estimate
    change: Change | None = None


class Confusion(msgspec.Struct, frozen=True):
    """`counts[i][j]` rows of `classes[i]` were predicted as `classes[j]`."""

    classes: list[str]
    counts: list[list[int]]


class Outcome(msgspec.Struct, frozen=True, kw_only=True):
    """How a job's model did on a test set.

    Attributes:
        job: The job's number, or None for a local run.
        baseline: The number of the job with which it was compared, if any.
        test: The name of the test set, without its folder.
        metric: "accuracy", "absolute error", "loss per token" or "word error".
        overall: The score on all rows.
        slices: The score of each class, group and subgroup, the weakest first. Each has a `name`, a `kind`, its number
            of `rows`, a `score` with `value`, `low` and `high`, and any `change` with `difference` and `verdict`.
        worst: The weakest slice that has at least 10 rows.
        confusion: For a classifier, which classes it mistakes for which.
        balance_by: Values for `TrainingOptions.balance_by` that would let the weakest slice count as much as the
            others. Empty if the job has used them.
        wants: Values for `CampaignRequest.wants` that ask for what the model is weakest at.
        uncheckable: Conditions of the weakest slice on columns that the training data lacks.
        warnings: What limits these results, such as test rows that were also trained on.
    """

    job: int | None
    baseline: int | None = None
    test: str
    metric: Metric
    overall: Slice
    slices: list[Slice]
    worst: Slice | None = None
    confusion: Confusion | None = None
    balance_by: list[str] = []
    wants: list[str] = []
    uncheckable: list[str] = []
    warnings: list[str] = []
