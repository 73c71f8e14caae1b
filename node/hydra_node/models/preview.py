"""What a sponsor can have for nothing, measured before anybody pays: the untrained job, and a scikit-learn model."""

from enum import StrEnum
from typing import NamedTuple


class PreviewMetric(StrEnum):
    """How the predictions for held-out samples are scored. Higher is better, and 1 is perfect."""

    ACCURACY = "accuracy"
    R_SQUARED = "R squared"


class Preview(NamedTuple):
    """The scores of a job's initial model and of a simple baseline, on the same validation samples.

    Attributes:
        metric: What the scores measure.
        start: The score of the job's model before its first step.
        baseline: The score of the baseline.
        method: The baseline in a few words, such as "gradient boosting".
        fitted_samples: How many training samples the baseline was fitted on.
        scored_samples: How many validation samples were scored.
    """

    metric: PreviewMetric
    start: float
    baseline: float
    method: str
    fitted_samples: int
    scored_samples: int

    def describe(self) -> str:
        """Return the comparison as a line of a plan."""
        return (
            f"{self.metric} on {self.scored_samples:,} validation samples is {self.start:.3f} before training, and "
            f"{self.baseline:.3f} for scikit-learn's {self.method}, fitted on {self.fitted_samples:,} samples"
        )
