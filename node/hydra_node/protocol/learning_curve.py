"""The curve of a job's training loss, built from the losses that trainers sign together with their gradients.

Losses are stored as integers in millionths, so that all validators compute exactly the same curve.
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
    """The mean training `loss` of one zero-based `step`, in millionths, or None if the loss was not finite."""

    step: int
    loss: int | None


class Point(Struct, frozen=True, array_like=True):
    """One point of a loss curve: the mean loss `value`, in millionths, of `count` steps that end after `step` steps."""

    step: _Count
    value: _Value
    count: _Count = 1


Curve = Annotated[tuple[Point, ...], Meta(max_length=MAX_POINTS)]
"""A job's loss curve: at most `MAX_POINTS` points, in ascending order of steps."""


def to_fixed(value: float | None) -> int | None:
    """Convert a loss to integer millionths, clamped to the valid range. Return None unless it is finite."""
    return round(min(max(0.0, value * SCALE), _MAX_VALUE)) if value is not None and math.isfinite(value) else None


def extend(curve: Curve, metrics: Sequence[StepMetrics], steps: int) -> Curve:
    """Return a loss curve with further training steps appended, averaging the steps that fall on the same point.

    Args:
        curve: The points so far.
        metrics: The loss of each new step, in ascending order of steps.
        steps: The job's total number of steps, which is divided into `MAX_POINTS` intervals of one point each.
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
        # The mean is rounded in integers, since validators must agree on every digit.
        points.append(Point(step, (total + count // 2) // count, count))
    return tuple(points[:MAX_POINTS])
