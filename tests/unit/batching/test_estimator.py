"""The estimator finds periodic load, fixed costs and memory limits."""

import numpy as np
import pytest

from hydra_node.batching.estimator import CostEstimator


def report(costs: CostEstimator, size: int, seconds: float) -> None:
    """Report a step of one of four workers that share 400 samples."""
    delay = np.array([0.01])
    costs.observe(np.array([size]), np.array([seconds]), delay, delay, total=400, workers=np.array([4]))


def test_forecast_predicts_periodic_load() -> None:
    costs = CostEstimator((1,))
    for step in range(90):
        per_sample = 3.0 if step % 15 < 4 else 1.0
        if step > 40:
            assert np.exp(costs.forecast[0]) == pytest.approx(per_sample, rel=0.1)
        report(costs, 100, 100 * per_sample)


@pytest.mark.parametrize("fixed", [0.0, 0.5, 0.9])
def test_a_fixed_cost_does_not_make_a_small_batch_look_slow(fixed: float) -> None:
    costs = CostEstimator((1,))
    for size in (100, 100, 100, 50, 100, 50, 25, 25):
        report(costs, size, fixed + (1 - fixed) * size / 100)
    assert np.exp(costs.log_cost[0]) == pytest.approx(0.01, rel=0.2)


def test_batch_that_exceeds_memory_is_not_repeated() -> None:
    costs = CostEstimator((1,))
    size = 40
    tried = []
    for _ in range(40):
        tried.append(size)
        report(costs, size, 0.002 * size * (5 if size > 100 else 1))
        size = int(min(150, 2 * size, costs.memory.samples()[0]))
    assert sum(size > 100 for size in tried) <= 4
    assert all(90 <= size <= 100 for size in tried[-20:])


def test_memory_limit_from_a_transient_slowdown_expires() -> None:
    costs = CostEstimator((1,))
    sizes = []
    for step in range(40):
        size = int(min(100 + step, costs.memory.samples()[0]))
        report(costs, size, 0.002 * size * (6 if step == 5 else 1))
        sizes.append(size)
    assert sizes[6] < 105
    assert sizes[-1] == 139


def test_a_pause_of_several_steps_does_not_look_like_a_lasting_memory_limit() -> None:
    costs = CostEstimator((1,))
    for size, pause in [(1, 0), (2, 17), (2, 17), (1, 0), (1, 0)]:
        report(costs, size, 0.8 + pause)
    assert costs.memory.samples()[0] == np.inf
