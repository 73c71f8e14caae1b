"""With multiple groups, each contribution is summed once and each member receives each result once."""

from collections import Counter

import pytest
from hypothesis import given
from hypothesis import strategies as st

from hydra_node.collective.tensor.sharding import MAX_GROUP_SIZE, choose_owners, layout


@st.composite
def views(draw: st.DrawFn) -> tuple[tuple[str, ...], tuple[str, ...]]:
    members = tuple(f"p{index:03d}" for index in range(draw(st.integers(1, 200))))
    slow = draw(st.sets(st.sampled_from(members), max_size=len(members) - 1))
    return members, choose_owners(len(members), tuple(peer for peer in members if peer not in slow))


@given(views())
def test_groups_divide_the_members_in_order(view: tuple[tuple[str, ...], tuple[str, ...]]) -> None:
    members, owners = view
    made = layout(members, owners)
    assert tuple(peer for group in made.groups for peer in group.members) == members
    assert tuple(peer for group in made.groups for peer in group.owners) == owners
    assert len({len(group.owners) for group in made.groups}) == 1 and len(made.groups[0].owners) <= MAX_GROUP_SIZE


@given(views(), st.integers(1, 200_000))
def test_every_result_reaches_every_member_once(view: tuple[tuple[str, ...], tuple[str, ...]], size: int) -> None:
    members, owners = view
    made = layout(members, owners)
    for owner in made.results(size):
        for index, earlier in enumerate(made.column(owner)[:-1]):
            following = made.column(owner)[index + 1]
            assert made.receivers(earlier, earlier) == (following,) and made.predecessor(following) == earlier
            assert made.shard(earlier, size) == made.shard(owner, size)
        got = Counter(peer for sender in members for peer in made.receivers(sender, owner))
        assert got == Counter(peer for peer in members if peer != owner)


@pytest.mark.parametrize(("count", "groups"), [(1, 1), (32, 1), (33, 2), (64, 2), (128, 4)])
def test_a_swarm_is_one_group_up_to_32_members(count: int, groups: int) -> None:
    members = tuple(f"p{index:03d}" for index in range(count))
    made = layout(members, choose_owners(count, members))
    assert len(made.groups) == groups
    maximum = max(len(made.receivers(peer, owner)) for peer in members for owner in made.column(peer)[-1:])
    assert maximum <= 34, "fan-out must stay close to the group size"
