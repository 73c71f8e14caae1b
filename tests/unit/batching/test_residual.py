"""The learned policy: gains over water-filling, fallback, estimators and the simulator."""

import numpy as np
import pytest

from harness.virtual_cluster import SCENARIOS, Cluster
from hydra_node.batching.estimator import CostEstimator
from hydra_node.batching.hedge import Forecast, Hedge
from hydra_node.batching.policy import BatchPolicy, WaterFill
from hydra_node.batching.residual import FEATURES, Residual, corrections, pretrained_weights

WORKERS, BATCH = 8, 512
UNMEASURED = np.full(1, np.nan)


def zero_weights() -> dict[str, np.ndarray]:
    return {name: np.zeros_like(value) for name, value in pretrained_weights().items()}


def mean_seconds(policy: BatchPolicy, scenario: str, seeds: range, steps: int) -> np.ndarray:
    cluster = Cluster([SCENARIOS[scenario] for _ in seeds], [*seeds], WORKERS, BATCH)
    total = np.zeros(len(seeds))
    for step in range(steps):
        sizes = policy.plan(BATCH, cluster.costs.present)
        assert (sizes.sum(axis=-1) == BATCH).all()
        seconds, seen = cluster.step(sizes)
        policy.observe(sizes, seen.compute, seen.overhead, seen.send)
        total += seconds if step >= 20 else 0.0
    return total


@pytest.mark.slow
@pytest.mark.parametrize(("scenario", "bar"), [("periodic", 0.85), ("jitter", 0.95), ("mix", 0.96), ("static", 1.01)])
def test_pretrained_policy_beats_water_filling_on_predictable_load(scenario: str, bar: float) -> None:
    seeds = range(500, 510)
    learned = mean_seconds(Residual((len(seeds), WORKERS)), scenario, seeds, 150)
    plain = mean_seconds(WaterFill((len(seeds), WORKERS)), scenario, seeds, 150)
    assert float((learned / plain).mean()) <= bar


def test_zero_weights_reproduce_water_filling() -> None:
    seeds = range(5)
    zero = mean_seconds(Residual((len(seeds), WORKERS), zero_weights()), "mix", seeds, 100)
    plain = mean_seconds(WaterFill((len(seeds), WORKERS)), "mix", seeds, 100)
    assert zero == pytest.approx(plain, rel=0.01)


def test_network_is_permutation_equivariant() -> None:
    luck = np.random.default_rng(1)
    features, present = luck.normal(size=(12, FEATURES)), np.ones(12)
    order = luck.permutation(12)
    change, exclude = corrections(pretrained_weights(), features, present)
    again, again_out = corrections(pretrained_weights(), features[order], present)
    assert np.abs(change).max() > 0.01
    assert again == pytest.approx(change[order])
    assert again_out == pytest.approx(exclude[order])


def test_parameter_count_is_small() -> None:
    assert sum(value.size for value in pretrained_weights().values()) < 5000


def test_fallback_triggers_only_for_a_bad_policy() -> None:
    bad = zero_weights()
    # Invert the baseline: slow workers get the largest batches.
    bad["direct"][12, 0] = -2.0
    seeds = range(5)
    policy = Residual((len(seeds), WORKERS), bad)
    mean_seconds(policy, "static", seeds, 100)
    assert policy.fallback.active.all()
    good = Residual((len(seeds), WORKERS))
    mean_seconds(good, "static", seeds, 100)
    assert not good.fallback.active.any()


def test_forecast_predicts_periodic_load() -> None:
    forecast = Forecast((2,))
    costs = [np.array([1.0 if step % 15 < 4 else 0.0, 0.5]) for step in range(91)]
    steady = costs[0]
    errors = []
    for step, cost in enumerate(costs):
        expected, _ = forecast.next(steady)
        if step > 40:
            errors.append(np.abs(expected - cost).max())
        forecast.observe(cost, steady, np.ones(2, dtype=bool))
        steady = cost
    assert max(errors) < 0.1


def test_batch_that_exceeds_memory_is_not_repeated() -> None:
    costs = CostEstimator((1,))
    overhead = np.array([0.01])
    size = 40
    tried = []
    for _ in range(40):
        samples = np.array([size])
        tried.append(size)
        costs.observe(samples, np.array([0.002 * size * (5 if size > 100 else 1)]), overhead, UNMEASURED)
        size = int(min(150, 2 * size, costs.limit[0]))
    assert sum(size > 100 for size in tried) <= 4
    assert all(90 <= size <= 100 for size in tried[-20:])


def test_memory_limit_from_a_transient_slowdown_expires() -> None:
    costs = CostEstimator((1,))
    sizes = []
    for step in range(40):
        size = int(min(100 + step, costs.limit[0]))
        slow = 6 if step == 5 else 1
        costs.observe(np.array([size]), np.array([0.002 * size * slow]), np.array([0.01]), UNMEASURED)
        sizes.append(size)
    assert sizes[6] < 105
    assert sizes[-1] == 139


def test_a_pause_of_several_steps_does_not_look_like_a_lasting_memory_limit() -> None:
    costs = CostEstimator((1,))
    for size, pause in [(1, 0), (2, 17), (2, 17), (1, 0), (1, 0)]:
        costs.observe(np.array([size]), np.array([0.8 + pause]), np.array([0.01]), UNMEASURED)
    assert costs.limit[0] == np.inf


def test_hedging_margins_do_not_hand_the_batch_to_a_newcomer() -> None:
    """Equal workers tie for the last place, which raises all of their margins."""
    hedge = Hedge((2,))

    def plan(workers: int) -> np.ndarray:
        overheads = np.tile([[0.1], [0.9]], (1, workers))
        ones = np.ones(workers)
        return hedge.plan(90, ones > 0, overheads=overheads, mean=ones / 2, per_sample=ones / 45, limit=90 * ones).sizes

    for _ in range(50):
        plan(2)
    hedge.reindex(np.array([0, 1, -1]))
    assert plan(3) == pytest.approx([30, 30, 30], abs=3)


def test_episode_depends_only_on_its_seed() -> None:
    alone = Cluster([SCENARIOS["mix"]], [7], WORKERS, BATCH)
    together = Cluster([SCENARIOS["static"], SCENARIOS["mix"]], [3, 7], WORKERS, BATCH)
    for _ in range(60):
        assert alone.costs.overhead[0].tolist() == together.costs.overhead[1].tolist()
        assert alone.costs.per_sample[0].tolist() == together.costs.per_sample[1].tolist()
        alone.step(np.full((1, WORKERS), 64))
        together.step(np.full((2, WORKERS), 64))


def test_oracle_is_a_lower_bound() -> None:
    luck = np.random.default_rng(2)
    cluster = Cluster(list(SCENARIOS.values()), [*range(len(SCENARIOS))], WORKERS, BATCH)
    for _ in range(30):
        sizes = luck.multinomial(BATCH, luck.dirichlet(np.ones(WORKERS), len(SCENARIOS))) * cluster.costs.present
        missing = BATCH - sizes.sum(axis=-1)
        sizes[np.arange(len(sizes)), cluster.costs.present.argmax(axis=-1)] += missing
        assert (cluster.costs.step_seconds(sizes) >= cluster.costs.best_seconds(BATCH) * 0.999).all()
        cluster.step(sizes)
