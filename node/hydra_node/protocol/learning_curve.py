"""The learning curve: the losses that trainers sign with their contributions.

Values are integers in millionths, so that all validators compute the same curve.
"""

import math
from collections.abc import Sequence
from typing import Annotated

from msgspec import Meta, Struct

SCALE = 10**6
MAX_POINTS = 400
_MAX_VALUE = 10**12

_Count = Annotated[int, Meta(ge=0, le=2**32)]
_Value = Annotated[int, Meta(ge=0, le=_MAX_VALUE)]


class StepMetrics(Struct, frozen=True):
    """The mean `loss` of the samples of the zero-based `step`."""

    step: int
    loss: int | None


class Point(Struct, frozen=True, array_like=True):
    """The mean of `count` values, the last of which was measured after `step` steps."""

    step: _Count
    value: _Value
    count: _Count = 1


Curve = Annotated[tuple[Point, ...], Meta(max_length=MAX_POINTS)]
"""Points in ascending order of steps."""


def to_fixed(value: float | None) -> int | None:
    """Convert a loss to millionths within bounds, or to None if it is not finite."""
    return round(min(max(0.0, value * SCALE), _MAX_VALUE)) if value is not None and math.isfinite(value) else None


def extend(curve: Curve, metrics: Sequence[StepMetrics], steps: int) -> Curve:
    """Append later steps to a curve.

    Args:
        curve: The points so far.
        metrics: The metrics of each new step, in ascending order.
        steps: The job's total steps, which are divided into `MAX_POINTS` intervals of one point each.
    """

    def interval(step: int) -> int:
        return (step - 1) * MAX_POINTS // steps

    points = list(curve)
    for each in metrics:
        if each.loss is None:
            continue
        step = each.step + 1
        total = each.loss
        count = 1
        if points and interval(points[-1].step) == interval(step):
            last = points.pop()
            total += last.value * last.count
            count += last.count
        points.append(Point(step, (total + count // 2) // count, count))
    return tuple(points[:MAX_POINTS])
