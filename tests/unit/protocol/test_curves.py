"""Learning curves from signed losses and the committee's evaluations."""

import math

import msgspec
import pytest

from hydra_node.protocol.curves import MAX_POINTS, Curves, Evaluation, Point, StepMetrics, to_fixed


def test_a_long_job_has_a_bounded_curve_that_ends_at_its_last_step() -> None:
    curves = Curves()
    for first in range(0, 5000, 100):
        curves = curves.extend([StepMetrics(step, 7) for step in range(first, first + 100)], 5000)
    assert (len(curves.loss), curves.loss[-1].step) == (MAX_POINTS, 5000)
    assert {point.value for point in curves.loss} == {7}


def test_a_point_is_the_mean_of_its_interval_even_across_rounds() -> None:
    steps = 3 * MAX_POINTS
    curves = Curves().extend([StepMetrics(0, 10), StepMetrics(1, 20)], steps).extend([StepMetrics(2, 60)], steps)
    assert curves.loss == (Point(3, 30, count=3),)


def test_missing_values_leave_gaps() -> None:
    metrics = [StepMetrics(0, None), StepMetrics(1, 5, Evaluation(2, loss=9, accuracy=None))]
    assert Curves().extend(metrics, 8) == Curves(loss=(Point(2, 5),), validation_loss=(Point(2, 9),))


@pytest.mark.parametrize("value", [math.nan, math.inf, 1e308, -1.0, 0.5])
def test_any_metric_can_be_published(value: float) -> None:
    curves = Curves().extend([StepMetrics(0, to_fixed(value), Evaluation.of(1, value, value))], 8)
    assert msgspec.msgpack.decode(msgspec.msgpack.encode(curves), type=Curves) == curves
