"""Whatever the members report, the owners are valid and bounded, and no report buys most of the vector."""

from hypothesis import given
from hypothesis import strategies as st

from hydra_node.allreduce.core.context import ShardUpload
from hydra_node.allreduce.core.record import are_valid_owners
from hydra_node.allreduce.tensor.sharding import MAX_OWNERS, LinkSpeeds, ShardAssignment


def measured(*paces: float) -> LinkSpeeds:
    speeds = LinkSpeeds()
    for index, pace in enumerate(paces):
        speeds.report(str(index), pace)
    return speeds


def assign(speeds: LinkSpeeds, count: int) -> ShardAssignment:
    return speeds.assign([str(index) for index in range(count)], count)


@given(st.lists(st.floats(0, 86_400), min_size=1, max_size=80), st.sets(st.integers(0, 80)))
def test_owners_are_valid_and_bounded(paces: list[float], late: set[int]) -> None:
    speeds = measured(*paces)
    for index in late:
        speeds.observe(str(index))
    made = assign(speeds, len(paces))
    assert are_valid_owners(made.owners, made.shares, [str(index) for index in range(len(paces))])
    assert len(made.owners) <= MAX_OWNERS


def test_noise_on_fast_links_moves_no_shard() -> None:
    assert assign(measured(0.001, 0.2, 0.03), 3).shares == (2, 2, 2)


def test_a_false_report_buys_at_most_four_times_the_median_share() -> None:
    assert assign(measured(1e-9, 10, 10, 10), 4).shares == (8, 2, 2, 2)


def test_an_owner_that_missed_a_deadline_gets_another_chance() -> None:
    speeds, owners = measured(1, 1, 1), []
    speeds.observe("0")
    for _ in range(20):
        owners.append("0" in assign(speeds, 3).owners)
        speeds.on_step({"0", "1", "2"})
    assert owners == [False] * 17 + [True] * 3


def test_one_owner_cannot_make_a_member_look_slow() -> None:
    upload = ShardUpload()
    for index, owner in enumerate("abc"):
        upload.start((owner, 1), (100 * index, 100 * index + 100), 5.0)
    upload.acknowledge(("a", 1), (0, 100), 6.0)
    upload.acknowledge(("b", 1), (100, 200), 6.0)
    assert upload.measure("me", 60.0, 0.0) == (1.0, 300)
