"""The learned policy: how it runs a short job, and the simulator that measures it."""

import numpy as np
import pytest

from harness.virtual_cluster import SCENARIOS, Cluster
from hydra_node.batching.arrays import FloatArray, IntArray
from hydra_node.batching.planner import BatchPlanner
from hydra_node.batching.telemetry import Telemetry
from hydra_node.batching.water_filling import GlobalBatch

WORKERS, BATCH = 8, 512
SHORT_JOBS = [GlobalBatch(48 * 20, 8), GlobalBatch(32 * 50, 4), GlobalBatch(36 * 30), GlobalBatch(32 * 50, 8)]


def short_job(batch: GlobalBatch, policy: str = "rl", newcomer: float = 0.0) -> tuple[IntArray, FloatArray]:
    """Return the sizes and step times of six equal trainers. One that is `newcomer` times slower joins in step 5."""
    rng = np.random.default_rng(0)
    planner, reports = BatchPlanner(policy), dict[str, Telemetry]()
    per_sample = 0.05 * np.array([1, 1, 1, 1, 1, 1, newcomer])
    sizes, seconds, waited = np.zeros((20, 7), dtype=np.int64), np.zeros(20), np.zeros(7)
    for step in range(20):
        members = "abcdefg" if newcomer and step >= 5 else "abcdef"
        sizes[step, : len(members)] = list(planner.plan(batch, members, reports).values())
        padded = batch.padded(sizes[step])
        compute = per_sample * padded * rng.lognormal(0, 0.04, 7)
        overhead = 0.5 + 4 * per_sample * (sizes[step] > 0)
        reports = {
            name: Telemetry(padded[at], compute[at], waited[at], overhead[at], 1.0) for at, name in enumerate(members)
        }
        seconds[step] = (compute + overhead).max() + 1.0
        waited = seconds[step] - compute - overhead
    return sizes, seconds


@pytest.mark.parametrize("batch", SHORT_JOBS, ids=str)
def test_equal_trainers_lose_neither_time_nor_pay_in_a_short_job(batch: GlobalBatch) -> None:
    sizes, seconds = short_job(batch)
    pay = sizes[:, :6].sum(axis=0)
    assert seconds.sum() <= 1.02 * short_job(batch, "equal")[1].sum()
    assert pay.max() <= 1.15 * pay.min()


@pytest.mark.parametrize("slowdown", [1, 3, 10])
@pytest.mark.parametrize("batch", SHORT_JOBS, ids=str)
def test_a_newcomer_works_at_once_and_does_not_slow_the_job(batch: GlobalBatch, slowdown: int) -> None:
    sizes, seconds = short_job(batch, newcomer=slowdown)
    assert sizes[5, 6] > 0
    assert seconds.sum() <= 1.02 * short_job(batch)[1].sum()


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
