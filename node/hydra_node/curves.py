"""Learning curves from the metrics that trainers report. No audit checks them, and they affect no payment.

Values are integers in millionths, so that all validators compute identical curves.
"""

import math
from collections.abc import Iterable, Mapping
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
        loss, validation_loss, accuracy = (dict[int, dict[str, int]]() for _ in range(3))
        for trainer, step, metrics in reports:
            values = [(loss, step + 1, metrics.loss)]
            if (latest := metrics.evaluation) and latest.step <= step + 1:
                values += [(validation_loss, latest.step, latest.loss), (accuracy, latest.step, latest.accuracy)]
            for series, at, value in values:
                if value is not None and 0 < at <= steps:
                    series.setdefault(at, {}).setdefault(trainer, value)
        return Curves(
            _append(self.loss, loss, steps),
            _append(self.validation_loss, validation_loss, steps),
            _append(self.validation_accuracy, accuracy, steps),
        )


def to_fixed(value: float | None, limit: int = _MAX_VALUE) -> int | None:
    """Convert a metric to millionths within 0..`limit`, or to None if it is not finite."""
    return round(min(max(0.0, value * SCALE), limit)) if value is not None and math.isfinite(value) else None


def _append(series: tuple[Point, ...], values: Mapping[int, Mapping[str, int]], steps: int) -> tuple[Point, ...]:
    points = list(series)
    for step in sorted(step for step in values if not series or step > series[-1].step):
        ordered = sorted(values[step].values())
        total, count = (ordered[len(ordered) // 2] + ordered[(len(ordered) - 1) // 2]) // 2, 1
        if points and (points[-1].step - 1) * MAX_POINTS // steps == (step - 1) * MAX_POINTS // steps:
            last = points.pop()
            total, count = total + last.value * last.count, count + last.count
        points.append(Point(step, (total + count // 2) // count, count))
    return tuple(points[:MAX_POINTS])
