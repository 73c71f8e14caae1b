"""Learning curves from signed losses."""

import math

import msgspec
import pytest

from hydra_node.protocol.learning_curve import MAX_POINTS, Curve, Point, StepMetrics, extend, to_fixed


def test_a_long_job_has_a_bounded_curve_that_ends_at_its_last_step() -> None:
    curve: Curve = ()
    for first in range(0, 5000, 100):
        curve = extend(curve, [StepMetrics(step, 7) for step in range(first, first + 100)], 5000)
    assert (len(curve), curve[-1].step) == (MAX_POINTS, 5000)
    assert {point.value for point in curve} == {7}


def test_a_point_is_the_mean_of_its_interval_even_across_rounds() -> None:
    steps = 3 * MAX_POINTS
    curve = extend(extend((), [StepMetrics(0, 10), StepMetrics(1, 20)], steps), [StepMetrics(2, 60)], steps)
    assert curve == (Point(3, 30, count=3),)


def test_missing_values_leave_gaps() -> None:
    metrics = [StepMetrics(0, None), StepMetrics(1, 5)]
    assert extend((), metrics, 8) == (Point(2, 5),)


@pytest.mark.parametrize("value", [math.nan, math.inf, 1e308, -1.0, 0.5])
def test_any_metric_can_be_published(value: float) -> None:
    curve = extend((), [StepMetrics(0, to_fixed(value))], 8)
    assert msgspec.msgpack.decode(msgspec.msgpack.encode(curve), type=Curve) == curve
