"""Every sample is trained on exactly once or recorded as skipped, under arbitrary peer failures."""

import hypothesis.strategies as st
import msgspec
import pytest
from hypothesis import given, settings

from hydra_node.compute.data.sampler_state import (
    InvalidPlanError,
    RetryRange,
    SamplerState,
    count_positions,
    merge_ranges,
    subtract_ranges,
)
from tests.support.training.positions import trained_positions

PEERS = ("a", "b", "c", "d")
BATCH = 12

steps = st.lists(
    st.tuples(
        st.lists(st.integers(0, BATCH), min_size=4, max_size=4).filter(any),
        st.sets(st.sampled_from(PEERS)),
        st.sets(st.sampled_from(PEERS)),
    ),
    max_size=25,
)


def cut(weights: list[int]) -> dict[str, int]:
    """Return local batch sizes proportional to the weights; the first peer takes the remainder."""
    shares = [BATCH * weight // sum(weights) for weight in weights]
    shares[0] += BATCH - sum(shares)
    return dict(zip(PEERS, shares, strict=True))


def positions(ranges: object) -> list[int]:
    return [p for start, stop in ranges for p in range(start, stop)]  # type: ignore[attr-defined]  # any ranges


@settings(max_examples=150, deadline=None)
@given(steps)
def test_every_position_is_trained_once_pending_or_skipped(schedule: list) -> None:
    sampler_state = SamplerState()
    trained: list[int] = []
    for weights, absent, forgotten in schedule:
        planned = sampler_state.plan(cut(weights))
        assert sum(map(count_positions, planned.values())) <= BATCH
        recorded = {peer: ranges for peer, ranges in planned.items() if peer not in forgotten}
        contributors = set(recorded) - absent
        trained += [p for peer in contributors for p in positions(recorded[peer])]
        sampler_state = sampler_state.after(recorded, contributors, BATCH)

    assert len(trained) == len(set(trained)), "a sample was trained on twice"
    assert sorted(trained) == positions(trained_positions(sampler_state))
    assert sum(sampler_state.credited.values()) == len(trained)
    waiting = positions((r.start, r.stop) for r in sampler_state.retries)
    skipped = positions((s.start, s.stop) for s in sampler_state.skipped)
    assert sorted(trained + waiting + skipped) == list(range(sampler_state.cursor))
    assert all(skip.reason for skip in sampler_state.skipped)


@settings(max_examples=100, deadline=None)
@given(st.lists(st.integers(0, BATCH), min_size=4, max_size=4).filter(any), st.integers(1, 30))
def test_positions_are_consecutive_without_failures(weights: list[int], count: int) -> None:
    sampler_state = SamplerState()
    for step in range(count):
        planned = sampler_state.plan(cut(weights))
        assert sorted(p for ranges in planned.values() for p in positions(ranges)) == list(
            range(step * BATCH, (step + 1) * BATCH)
        )
        sampler_state = sampler_state.after(planned, set(planned), BATCH)
    assert trained_positions(sampler_state) == ((0, count * BATCH),)
    assert not sampler_state.retries
    assert not sampler_state.skipped


def test_missed_range_is_retried_once_by_another_peer() -> None:
    shares = {"a": 4, "b": 4}
    sampler_state = SamplerState()
    sampler_state = sampler_state.after(sampler_state.plan(shares), {"a"}, 8)
    assert sampler_state.retries == (RetryRange(4, 8, "b"),)
    planned = sampler_state.plan(shares)
    assert planned == {"a": ((4, 8),), "b": ((8, 12),)}
    again = sampler_state.after(planned, {"b"}, 8)
    assert [(skip.start, skip.stop) for skip in again.skipped] == [(4, 8)]
    assert "missed twice, the second time by a" in again.skipped[0].reason
    assert again.credited == {"a": 4, "b": 4}


def test_sole_member_retries_its_own_range() -> None:
    sampler_state = SamplerState(cursor=8, retries=(RetryRange(4, 8, "a"),))
    assert sampler_state.plan({"a": 6}) == {"a": ((4, 10),)}


def test_unassigned_gap_becomes_a_retry() -> None:
    sampler_state = SamplerState().after({"a": ((0, 4),), "b": ((8, 12),)}, {"a", "b"}, 12)
    assert sampler_state.retries == (RetryRange(4, 8, ""),)
    assert sampler_state.cursor == 12


@pytest.mark.parametrize(
    "ranges",
    [
        {"a": ((0, 4),), "b": ((3, 8),)},
        {"a": ((0, 13),)},
        {"a": ((100, 104),)},
        {"a": ((4, 4),)},
        {"a": ((-1, 2),)},
    ],
)
def test_rejects_plan_with_unavailable_ranges(ranges: dict) -> None:
    with pytest.raises(InvalidPlanError, match="not pending"):
        SamplerState().after(ranges, {"a"}, 12)


def test_trained_positions_are_never_reassigned() -> None:
    sampler_state = SamplerState().after({"a": ((0, 12),)}, {"a"}, 12)
    assert not sampler_state.is_pending([(4, 8)], 12)
    assert sampler_state.is_pending([(12, 24)], 12)


def test_json_round_trip() -> None:
    sampler_state = SamplerState().after({"a": ((0, 4),), "b": ((8, 12),)}, {"a"}, 12)
    assert msgspec.json.decode(msgspec.json.encode(sampler_state), type=SamplerState) == sampler_state


ranges = st.lists(st.tuples(st.integers(0, 30), st.integers(0, 30)), max_size=6)


@given(ranges, ranges)
def test_range_operations_match_set_operations(left: list, right: list) -> None:
    assert positions(merge_ranges(left)) == sorted(set(positions(left)))
    assert positions(subtract_ranges(left, right)) == sorted(set(positions(left)) - set(positions(right)))
