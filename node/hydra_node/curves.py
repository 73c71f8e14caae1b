"""Learning curves from the metrics that trainers report. No audit checks them, and they affect no payment.

Values are integers in millionths, so that all validators compute identical curves.
"""

import math
from collections.abc import Iterable, Mapping
from statistics import median_high, median_low
from typing import Annotated, Self

from msgspec import Meta, Struct

SCALE = 10**6
MAX_POINTS = 400
_MAX_VALUE = 10**12

_Count = Annotated[int, Meta(ge=0, le=2**32)]
_Value = Annotated[int, Meta(ge=0, le=_MAX_VALUE)]


class Evaluation(Struct, frozen=True, array_like=True):
    """The loss and accuracy on the validation split after `step` steps."""

    step: _Count
    loss: _Value | None
    accuracy: Annotated[int, Meta(ge=0, le=SCALE)] | None

    @classmethod
    def of(cls, step: int, loss: float, accuracy: float) -> Self:
        return cls(step, to_fixed(loss), to_fixed(accuracy, SCALE))


class StepMetrics(Struct, frozen=True, array_like=True):
    """The loss of a trainer's local batch in one step, and its latest evaluation."""

    loss: _Value | None = None
    evaluation: Evaluation | None = None


class Point(Struct, frozen=True, array_like=True):
    """The mean of `count` values, the last of which was measured after `step` steps."""

    step: _Count
    value: _Value
    count: _Count = 1


_Series = Annotated[tuple[Point, ...], Meta(max_length=MAX_POINTS)]


class Curves(Struct, frozen=True):
    """A job's curves, each in ascending order of steps."""

    loss: _Series = ()
    validation_loss: _Series = ()
    validation_accuracy: _Series = ()

    def extend(self, reports: Iterable[tuple[str, int, StepMetrics]], steps: int) -> "Curves":
        """Append the median over trainers of each later step.

        Args:
            reports: Each trainer's name, a zero-based step and its metrics. A trainer counts once per step.
            steps: The job's total, which is divided into `MAX_POINTS` intervals of one point each.
        """
        by_step = dict[int, dict[str, StepMetrics]]()
        for trainer, step, metrics in reports:
            if 0 <= step < steps:
                by_step.setdefault(step + 1, {}).setdefault(trainer, metrics)
        loss, validation_loss, accuracy = (dict[int, list[int | None]]() for _ in range(3))
        for done, votes in sorted(by_step.items()):
            loss[done] = [each.loss for each in votes.values()]
            # All of a step's trainers vote on where the point lies too, or one could add points of its own.
            latest = [found for each in votes.values() if (found := each.evaluation) and 0 < found.step <= done]
            if 2 * len(latest) >= len(votes):
                at = median_low(each.step for each in latest)
                validation_loss.setdefault(at, [each.loss for each in latest])
                accuracy.setdefault(at, [each.accuracy for each in latest])
        return Curves(
            _append(self.loss, loss, steps),
            _append(self.validation_loss, validation_loss, steps),
            _append(self.validation_accuracy, accuracy, steps),
        )


def to_fixed(value: float | None, limit: int = _MAX_VALUE) -> int | None:
    """Convert a metric to millionths within 0..`limit`, or to None if it is not finite."""
    return round(min(max(0.0, value * SCALE), limit)) if value is not None and math.isfinite(value) else None


def _append(series: tuple[Point, ...], values: Mapping[int, list[int | None]], steps: int) -> tuple[Point, ...]:
    points = list(series)
    for step in sorted(step for step in values if not series or step > series[-1].step):
        if not (known := [value for value in values[step] if value is not None]):
            continue
        total, count = (median_low(known) + median_high(known)) // 2, 1
        if points and (points[-1].step - 1) * MAX_POINTS // steps == (step - 1) * MAX_POINTS // steps:
            last = points.pop()
            total, count = total + last.value * last.count, count + last.count
        points.append(Point(step, (total + count // 2) // count, count))
    return tuple(points[:MAX_POINTS])
