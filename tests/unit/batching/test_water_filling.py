"""Water-filling against brute force: sizes sum to the total, respect the caps and minimize the makespan."""

import itertools

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from hydra_node.batching.water_filling import GlobalBatch, water_fill
from tests.unit.batching.costs import CostModel, split

PRECISION = 2e-4  # of the water level

costs = st.builds(
    CostModel,
    overhead=st.floats(0, 10) | st.integers(0, 5).map(float),
    per_sample=st.floats(1e-3, 10) | st.integers(1, 3).map(float),
)


def slowest(models: list[CostModel], sizes: tuple[int, ...] | list[int]) -> float:
    return max(model.seconds(size) for model, size in zip(models, sizes, strict=True) if size)


@settings(max_examples=150, deadline=None)
@given(
    st.lists(st.tuples(costs, st.integers(0, 9)), min_size=1, max_size=4),
    st.integers(1, 10),
)
def test_makespan_is_optimal(workers: list[tuple[CostModel, int]], total: int) -> None:
    models, caps = [model for model, _ in workers], [cap for _, cap in workers]
    binding = caps if sum(caps) >= total else [total] * len(caps)
    choices = [sizes for sizes in itertools.product(*(range(cap + 1) for cap in binding)) if sum(sizes) == total]
    sizes = split(total, models, binding)
    assert tuple(sizes) in choices
    assert slowest(models, sizes) <= (1 + PRECISION) * min(slowest(models, choice) for choice in choices)


@settings(max_examples=100, deadline=None)
@given(st.lists(costs, min_size=1, max_size=12), st.integers(1, 100_000))
def test_large_batch_is_split_exactly(models: list[CostModel], total: int) -> None:
    sizes = split(total, models)
    assert sum(sizes) == total
    assert min(sizes) >= 0
    level = slowest(models, sizes)
    for model, size in zip(models, sizes, strict=True):
        assert model.seconds(size + 1) >= (1 - PRECISION) * level, "one more sample elsewhere would have ended sooner"


def test_equal_workers_differ_by_one_and_the_earlier_ones_take_more() -> None:
    assert split(11, [CostModel(0.1, 0.01)] * 3) == [4, 4, 3]


def test_a_machine_at_a_third_of_the_speed_takes_a_third_of_the_samples() -> None:
    models = [CostModel(0.0, 0.001)] * 3 + [CostModel(0.0, 0.003)]
    assert split(100, models) == [30, 30, 30, 10]


@pytest.mark.parametrize(
    ("batch", "per_sample", "expected"),
    [
        (GlobalBatch(32, 8), [1.0, 1.15], [16, 16]),
        (GlobalBatch(32, 8), [2.6, 1.0], [8, 24]),
        (GlobalBatch(24, 8), [1.0, 1.0], [12, 12]),
    ],
)
def test_nobody_starts_a_micro_batch_that_delays_the_step(
    batch: GlobalBatch, per_sample: list[float], expected: list[int]
) -> None:
    none = np.zeros(len(per_sample))
    assert water_fill(batch, none, np.array(per_sample), least=none, most=none + batch.total).tolist() == expected


@given(st.integers(0, 300), st.integers(1, 16))
def test_the_last_micro_batch_is_padded(size: int, micro_batch: int) -> None:
    assert GlobalBatch(size, micro_batch).padded(np.array(size)) == size + -size % micro_batch
