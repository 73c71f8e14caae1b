"""Learning curves from untrusted reports."""

import math

import msgspec
import pytest

from hydra_node.curves import MAX_POINTS, Curves, Evaluation, Point, StepMetrics, to_fixed


def test_one_trainer_of_three_cannot_move_the_curve_by_repeating_itself() -> None:
    reports = [("ann", 0, StepMetrics(10)), ("ben", 0, StepMetrics(12)), *[("eve", 0, StepMetrics(10**12))] * 5]
    assert Curves().extend(reports, 8).loss == (Point(1, 12),)


def test_a_long_job_has_a_bounded_curve_that_ends_at_its_last_step() -> None:
    curves = Curves()
    for first in range(0, 5000, 100):
        curves = curves.extend([("ann", step, StepMetrics(7)) for step in range(first, first + 100)], 5000)
    assert (len(curves.loss), curves.loss[-1].step) == (MAX_POINTS, 5000)
    assert {point.value for point in curves.loss} == {7}


def test_an_evaluation_counts_once_and_never_before_its_step() -> None:
    reports = [("ann", step, StepMetrics(None, Evaluation(at, 1, 5))) for step, at in ((4, 4), (5, 4), (6, 8))]
    assert Curves().extend(reports, 8).extend(reports, 8).validation_accuracy == (Point(4, 5),)


@pytest.mark.parametrize("value", [math.nan, math.inf, 1e308, -1.0, 0.5])
def test_any_metric_of_an_honest_trainer_can_be_posted(value: float) -> None:
    metrics = StepMetrics(to_fixed(value), Evaluation.of(1, value, value))
    assert msgspec.msgpack.decode(msgspec.msgpack.encode(metrics), type=StepMetrics) == metrics


def test_one_trainer_cannot_add_evaluations_where_the_others_have_none() -> None:
    reports = [("eve", step, StepMetrics(1, Evaluation(step + 1, 0, 990_000))) for step in range(12)]
    for name in ("ann", "ben"):
        latest = (Evaluation(step // 4 * 4, 9, 100_000) if step >= 4 else None for step in range(12))
        reports += [(name, step, StepMetrics(1, evaluation)) for step, evaluation in enumerate(latest)]
    assert Curves().extend(reports, 12).validation_accuracy == (Point(4, 100_000), Point(8, 100_000))
