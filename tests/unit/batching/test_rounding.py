"""Local batches are rounded to whole micro-batches where that shortens the step."""

import math

import pytest
from hypothesis import given
from hypothesis import strategies as st

from hydra_node.batching.planner import BatchPlan, round_to_micro_batches


def rounded(sizes: list[int], micro_batch: int) -> list[int]:
    by_member = {f"member {index}": size for index, size in enumerate(sizes)}
    plan = BatchPlan(by_member, dict.fromkeys(by_member, 1.0))
    return list(round_to_micro_batches(plan, micro_batch).sizes.values())


@pytest.mark.parametrize(
    ("sizes", "expected"),
    [([17, 15], [16, 16]), ([9, 23], [8, 24]), ([12, 12], [12, 12]), ([2, 30], [2, 30]), ([257, 255], [257, 255])],
)
def test_only_a_shorter_step_moves_samples(sizes: list[int], expected: list[int]) -> None:
    assert rounded(sizes, 8) == expected


@given(st.lists(st.integers(0, 70), min_size=1, max_size=6), st.integers(1, 16))
def test_no_sample_is_lost_and_nobody_is_overloaded_or_left_out(sizes: list[int], micro_batch: int) -> None:
    result = rounded(sizes, micro_batch)
    assert sum(result) == sum(sizes)
    for before, after in zip(sizes, result, strict=True):
        assert min(before, 1) <= after <= micro_batch * math.ceil(before / micro_batch)
