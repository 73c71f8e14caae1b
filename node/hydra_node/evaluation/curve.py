"""The validation curve of a training run, and what follows from it: the best checkpoint, and when to stop early.

The curve uses only the job's validation split. A test set plays no part in these decisions.
"""

import math
from collections.abc import Collection
from dataclasses import dataclass, replace
from enum import StrEnum
from typing import Self

from hydra_node.compute.spec import MILESTONES, EngineSpec, TrainingSpec, milestone_spacing
from hydra_node.evaluation.metrics import Estimate, Metric
from hydra_node.evaluation.results import Baseline

MAX_SAMPLES = 10_000
"""The most validation samples on which one checkpoint is scored."""
PATIENCE = 3
"""After how many checkpoints without an improvement early stopping ends a run."""
MIN_SCORED_LABELS, MIN_SCORED_TEXTS = 200, 24
"""The fewest validation samples on which a checkpoint is scored, for a model that predicts labels or writes text.

A text model needs fewer, because each token of a sample counts toward its loss. A job that has fewer samples uses all.
"""
MIN_SCORED_PAIRS = 100
"""That number for preference pairs. Each has one noisy verdict, but takes as long as two texts."""
CURVE_SHARE = 0.06
"""The share of a run's computation that scoring its checkpoints may take, unless too few samples would be scored."""
_SCORING_COST = 1 / 3  # of training on the same sample
_TRAINED_PER_MEASURED = 2  # samples, at least, in a run that cannot stop early

Metrics = dict[str, dict[str, float]]
"""A model's validation figures under the keys "before" and "after" training, each as `metrics_at` returns them."""


class Criterion(StrEnum):
    """The validation metric by which the best checkpoint of a training run is chosen."""

    ACCURACY = "accuracy"
    """For classifiers: the highest accuracy wins. The loss, which may rise as accuracy improves, breaks ties."""
    LOSS = "loss"
    """For every task but classification: the checkpoint with the lowest validation loss wins."""


@dataclass(frozen=True)
class CurvePoint:
    """The validation results of one checkpoint of a training run.

    Attributes:
        step: The number of optimizer steps that led to it.
        checkpoint: The CID of its parameters.
        loss: The mean loss per target, or None if that is not finite.
        accuracy: For a classifier, the fraction of correct targets.
        rmse: For a regression, the root mean squared error in the label's unit.
        low: The lower end of the 95% interval of the `accuracy` or the `rmse`, or else of the `loss`.
        high: The upper end of that interval.
    """

    step: int
    checkpoint: str
    loss: float | None
    accuracy: float | None = None
    rmse: float | None = None
    low: float | None = None
    high: float | None = None


@dataclass(frozen=True)
class ValidationCurve:
    """The results of a run's checkpoints on its held-out samples. `pandas.DataFrame(curve.points)` makes a table.

    Attributes:
        points: The checkpoints that were measured, by ascending step. Step 0 is the untrained model.
        samples: How many samples were run.
        criterion: What makes a checkpoint the `best`.
        baseline: The best baseline, if the task has one.
    """

    points: tuple[CurvePoint, ...] = ()
    samples: int = 0
    criterion: Criterion = Criterion.LOSS
    baseline: Baseline | None = None

    @property
    def best(self) -> CurvePoint | None:
        """The checkpoint with the best validation result, which is the one to export. None if the curve is empty.

        The untrained model at step 0 is chosen only if no later checkpoint has a finite loss.
        """
        # A continued model may know some held-out rows already, and would win without ever learning its new class.
        trained = [point for point in self.points if point.step and point.loss is not None]
        return min(trained or self.points, key=self._rank, default=None)

    @property
    def beats_start(self) -> bool:
        """Whether any trained checkpoint does at least as well on the validation samples as the untrained model."""
        return any(self._rank(point) < self._rank(self.points[0]) for point in self.points)

    @property
    def has_plateaued(self) -> bool:
        """Whether training should stop early: three checkpoints in a row improved neither criterion nor loss.

        A loss whose interval reaches down to zero comes from a row or two. It is no evidence, so training goes on.
        """
        # Step 0 does not count: a fitted start often gets worse at the peak learning rate before it gets better.
        trained = [point for point in self.points if point.step]
        earlier, recent = trained[:-PATIENCE], trained[-PATIENCE:]
        if not earlier:
            return False
        has_lower_loss = min(map(_loss, recent)) < min(map(_loss, earlier))
        has_fewer_errors = min(map(self._error_rate, recent)) < min(map(self._error_rate, earlier))
        is_chance = self.criterion is Criterion.LOSS and any(point.low == 0 for point in recent)
        return not (has_lower_loss or has_fewer_errors or is_chance)

    def with_point(self, new: CurvePoint) -> Self:
        """Return a copy of the curve with another checkpoint's results, which replace any at the same step."""
        by_step = {point.step: point for point in (*self.points, new)}
        return replace(self, points=tuple(by_step[step] for step in sorted(by_step)))

    def point_of(self, checkpoint: str) -> CurvePoint | None:
        """Return the validation results of the checkpoint with this CID, or None if it was not scored."""
        return next((point for point in self.points if point.checkpoint == checkpoint), None)

    def metrics_at(self, point: CurvePoint) -> dict[str, float]:
        """Return one checkpoint's step, validation scores and number of samples as a dict for JSON.

        A figure that is missing or not finite is left out.
        """
        figures = {"step": point.step, "loss": point.loss, "accuracy": point.accuracy, "rmse": point.rmse}
        figures |= {"low": point.low, "high": point.high}
        return {name: value for name, value in figures.items() if value is not None} | {"samples": self.samples}

    def score_at(self, point: CurvePoint) -> tuple[Metric, Estimate] | None:
        """Return the main metric of one checkpoint on the validation split, and its value with a 95% interval.

        The metric is the accuracy of a classifier, the root mean squared error of a regression, and otherwise the loss.
        The result is None if the checkpoint's loss is not finite.
        """
        figures = {Metric.ACCURACY: point.accuracy, Metric.RMSE: point.rmse, Metric.LOSS: point.loss}
        for metric, value in figures.items():
            if value is not None and point.loss is not None:
                return metric, Estimate(value, point.low, point.high, self.samples)
        return None

    def _rank(self, point: CurvePoint) -> tuple[float, ...]:
        return point.loss is None, self._error_rate(point), _loss(point), -point.step

    def _error_rate(self, point: CurvePoint) -> float:
        return 1 - (point.accuracy or 0.0) if self.criterion is Criterion.ACCURACY else 0.0


def _loss(point: CurvePoint) -> float:
    return math.inf if point.loss is None else point.loss


def scored_samples(spec: EngineSpec, *, writes_text: bool) -> int:
    """Return the most validation samples on which each checkpoint of a job is scored, so that scoring stays cheap.

    All checkpoints get the same samples, so a few suffice to rank them. The export is assessed on all held-out rows.
    `writes_text` says whether the model generates text, for which fewer samples suffice.
    """
    affordable = CURVE_SHARE * spec.steps * spec.global_batch / (_SCORING_COST * (1 + MILESTONES))
    fewest = MIN_SCORED_TEXTS if writes_text else MIN_SCORED_LABELS
    return min(max(fewest, int(affordable)), MAX_SAMPLES)


def checkpoint_spacing(spec: TrainingSpec, validation_samples: int, *, stops_early: bool) -> int:
    """Return the number of training steps from one checkpoint to the next.

    A run scores each of its milestones. A short one skips some, so that scoring does not outweigh training, unless it
    `stops_early` once validation no longer improves, and has enough steps for that.
    """
    intervals = MILESTONES
    if validation_samples and not (stops_early and spec.steps > PATIENCE + 1):
        measured = min(validation_samples, MAX_SAMPLES)
        affordable = spec.steps * spec.global_batch // (_TRAINED_PER_MEASURED * measured)
        intervals = max(1, min(MILESTONES, affordable))
    return milestone_spacing(spec) * math.ceil(MILESTONES / intervals)


def steps_to_drop(kept: Collection[int], protected: Collection[int], capacity: int) -> list[int]:
    """Choose which saved checkpoints to delete so that only `capacity` remain, evenly spread, and return their steps.

    `kept` has the steps of all saved checkpoints. The `protected` ones and the latest are never chosen.
    """
    remaining = sorted(kept)
    while len(remaining) > capacity:
        neighbors = zip([0, *remaining], remaining, remaining[1:], strict=False)
        gaps = {step: after - before for before, step, after in neighbors if step not in protected}
        if not gaps:
            break
        remaining.remove(min(gaps, key=gaps.__getitem__))
    return sorted(set(kept) - set(remaining))
