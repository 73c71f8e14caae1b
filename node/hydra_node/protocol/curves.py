"""Learning curves: the losses that trainers sign with their contributions, and the committee's evaluations.

Values are integers in millionths, so that all validators compute identical curves.
"""

import math
from collections.abc import Mapping, Sequence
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


class StepMetrics(Struct, frozen=True):
    """The mean `loss` of the samples of the zero-based `step`, and the `evaluation` that followed it, if any."""

    step: int
    loss: int | None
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

    def extend(self, metrics: Sequence[StepMetrics], steps: int) -> "Curves":
        """Append later steps, in ascending order.

        Args:
            metrics: One for each step.
            steps: The job's total, which is divided into `MAX_POINTS` intervals of one point each.
        """
        evaluations = [each.evaluation for each in metrics if each.evaluation is not None]
        return Curves(
            _append(self.loss, {each.step + 1: each.loss for each in metrics}, steps),
            _append(self.validation_loss, {each.step: each.loss for each in evaluations}, steps),
            _append(self.validation_accuracy, {each.step: each.accuracy for each in evaluations}, steps),
        )


def to_fixed(value: float | None, limit: int = _MAX_VALUE) -> int | None:
    """Convert a metric to millionths within 0..`limit`, or to None if it is not finite."""
    return round(min(max(0.0, value * SCALE), limit)) if value is not None and math.isfinite(value) else None


def _append(series: tuple[Point, ...], values: Mapping[int, int | None], steps: int) -> tuple[Point, ...]:
    def interval(step: int) -> int:
        return (step - 1) * MAX_POINTS // steps

    points = list(series)
    for step, value in values.items():
        if value is None:
            continue
        total = value
        count = 1
        if points and interval(points[-1].step) == interval(step):
            last = points.pop()
            total += last.value * last.count
            count += last.count
        points.append(Point(step, (total + count // 2) // count, count))
    return tuple(points[:MAX_POINTS])
