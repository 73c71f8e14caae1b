"""What the learned policy knows beyond water-filling, and that it can be trusted with it."""

import numpy as np
import pytest

from hydra_node.batching import network
from hydra_node.batching.estimator import CostEstimator
from hydra_node.batching.features import FEATURES
from hydra_node.batching.forecast import Forecast
from hydra_node.batching.policy import SharePolicy, WaterFill
from hydra_node.batching.residual import Residual, shipped_weights
from hydra_node.testing.batching.cluster import SCENARIOS, Cluster

WORKERS, BATCH = 8, 512
EVERYBODY = np.ones(WORKERS, dtype=bool)


def mean_seconds(policy: SharePolicy, scenario: str, seeds: range, steps: int) -> np.ndarray:
    cluster = Cluster([SCENARIOS[scenario] for _ in seeds], [*seeds], WORKERS, BATCH)
    total = np.zeros(len(seeds))
    for step in range(steps):
        shares = policy.plan(BATCH, cluster.costs.present)
        assert (shares.sum(axis=-1) == BATCH).all()
        seconds, seen = cluster.work(shares)
        policy.observe(shares, seen.compute_seconds, seen.overhead_seconds)
        total += seconds if step >= 20 else 0.0
    return total


@pytest.mark.parametrize(("scenario", "bar"), [("periodic", 0.85), ("jitter", 0.95), ("mix", 0.96), ("static", 1.01)])
def test_the_shipped_policy_is_faster_where_something_can_be_known(scenario: str, bar: float) -> None:
    seeds = range(500, 510)
    learned = mean_seconds(Residual((len(seeds), WORKERS)), scenario, seeds, 150)
    plain = mean_seconds(WaterFill((len(seeds), WORKERS)), scenario, seeds, 150)
    assert float((learned / plain).mean()) <= bar


def test_weights_of_zero_are_water_filling() -> None:
    seeds = range(5)
    zero = mean_seconds(Residual((len(seeds), WORKERS), network.zeros()), "mix", seeds, 100)
    plain = mean_seconds(WaterFill((len(seeds), WORKERS)), "mix", seeds, 100)
    assert zero == pytest.approx(plain, rel=0.01)


def test_the_order_of_the_workers_does_not_matter() -> None:
    luck = np.random.default_rng(1)
    features, present = luck.normal(size=(12, FEATURES)), np.ones(12)
    order = luck.permutation(12)
    change, leave_out = network.corrections(shipped_weights(), features, present)
    again, again_out = network.corrections(shipped_weights(), features[order], present)
    assert np.abs(change).max() > 0.01
    assert again == pytest.approx(change[order])
    assert again_out == pytest.approx(leave_out[order])


def test_a_few_thousand_weights_are_enough() -> None:
    assert sum(value.size for value in shipped_weights().values()) < 5000


def test_the_guard_drops_a_bad_policy_and_only_that() -> None:
    bad = dict(network.zeros())
    # Gives most to whoever has little.
    bad["direct"][12, 0] = -2.0
    seeds = range(5)
    policy = Residual((len(seeds), WORKERS), bad)
    mean_seconds(policy, "static", seeds, 100)
    assert policy.guard.fallen.all()
    good = Residual((len(seeds), WORKERS))
    mean_seconds(good, "static", seeds, 100)
    assert not good.guard.fallen.any()


def test_what_comes_back_regularly_is_foreseen() -> None:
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


def test_a_share_that_does_not_fit_into_memory_is_not_given_again() -> None:
    costs = CostEstimator((1,))
    overhead = np.array([0.01])
    share = 40
    tried = []
    for _ in range(40):
        samples = np.array([share])
        tried.append(share)
        costs.observe(samples, np.array([0.002 * share * (5 if share > 100 else 1)]), overhead)
        share = int(min(150, 2 * share, costs.limit[0]))
    assert sum(share > 100 for share in tried) <= 4
    assert all(90 <= share <= 100 for share in tried[-20:])


def test_a_hiccup_is_not_taken_for_a_full_memory_for_long() -> None:
    costs = CostEstimator((1,))
    shares = []
    for step in range(40):
        share = int(min(100 + step, costs.limit[0]))
        slow = 6 if step == 5 else 1
        costs.observe(np.array([share]), np.array([0.002 * share * slow]), np.array([0.01]))
        shares.append(share)
    assert shares[6] < 105
    assert shares[-1] == 139


def test_luck_depends_on_the_seed_alone() -> None:
    alone = Cluster([SCENARIOS["mix"]], [7], WORKERS, BATCH)
    together = Cluster([SCENARIOS["static"], SCENARIOS["mix"]], [3, 7], WORKERS, BATCH)
    for _ in range(60):
        assert alone.costs.overhead[0].tolist() == together.costs.overhead[1].tolist()
        assert alone.costs.per_sample[0].tolist() == together.costs.per_sample[1].tolist()
        alone.work(np.full((1, WORKERS), 64))
        together.work(np.full((2, WORKERS), 64))


def test_nobody_is_faster_than_the_oracle() -> None:
    luck = np.random.default_rng(2)
    cluster = Cluster(list(SCENARIOS.values()), [*range(len(SCENARIOS))], WORKERS, BATCH)
    for _ in range(30):
        shares = luck.multinomial(BATCH, luck.dirichlet(np.ones(WORKERS), len(SCENARIOS))) * cluster.costs.present
        missing = BATCH - shares.sum(axis=-1)
        shares[np.arange(len(shares)), cluster.costs.present.argmax(axis=-1)] += missing
        assert (cluster.costs.step_seconds(shares) >= cluster.costs.best_seconds(BATCH) * 0.999).all()
        cluster.work(shares)
