"""What a sponsor can have for nothing, measured before anybody pays: the untrained job, and a scikit-learn model."""

from collections.abc import Mapping
from enum import StrEnum
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from hydra_node.system.terminal import format_number

FEW_SAMPLES = 100  # on which an accuracy is uncertain by up to ten points


class PreviewMetric(StrEnum):
    """How the predictions for held-out samples are scored. The report on a trained model uses the same."""

    ACCURACY = "accuracy"
    RMSE = "root mean squared error"

    def show(self, score: float) -> str:
        """Return a score for people to read."""
        return f"{score:.1%}" if self is PreviewMetric.ACCURACY else format_number(score)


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
        text = (
            f"{self.metric} on {self.scored_samples:,} validation samples is {self.metric.show(self.start)} before "
            f"training, and {self._describe_baseline()}, fitted on {self.fitted_samples:,} samples"
        )
        if self.scored_samples < FEW_SAMPLES:
            text += "; scores on so few samples are largely chance"
        return text

    def compare(self, measured: Mapping[str, float]) -> str:
        """Return a line that sets the baseline beside a trained model's validation metrics."""
        text = f"baseline: {self.metric} {self._describe_baseline()}"
        if measured["samples"] != self.scored_samples:
            return f"{text}, on {self.scored_samples:,} samples"
        if self.metric is PreviewMetric.ACCURACY:
            trained = measured["accuracy"]
            is_worse = trained < self.baseline
        else:
            trained = measured["rmse"]
            is_worse = trained > self.baseline
        if is_worse and self.metric.show(trained) != self.metric.show(self.baseline):
            text += ", which beats this model on these samples"
        return text

    def _describe_baseline(self) -> str:
        return f"{self.metric.show(self.baseline)} for scikit-learn's {self.method}"


def score_preview(
    labels: NDArray[Any], outputs: NDArray[Any], baseline: NDArray[Any], method: str, fitted_samples: int
) -> Preview:
    """Score a job's initial model and a baseline on N validation samples.

    Args:
        labels: The true classes as integers, or numbers as floats, of shape (N,).
        outputs: The initial model's logits (N, classes) or numbers (N, 1).
        baseline: The labels that the baseline predicts, of shape (N,).
        method: The baseline in a few words.
        fitted_samples: How many training samples the baseline was fitted on.
    """
    if labels.dtype.kind == "f":
        metric = PreviewMetric.RMSE
        start, free = (np.square(each - labels, dtype=np.float64).mean() ** 0.5 for each in (outputs[:, 0], baseline))
    else:
        metric = PreviewMetric.ACCURACY
        start, free = (np.mean(each == labels) for each in (outputs.argmax(axis=1), baseline))
    return Preview(metric, float(start), float(free), method, fitted_samples, len(labels))
