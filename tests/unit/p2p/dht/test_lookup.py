"""The Kademlia lookup without a network."""

import random

from hypothesis import given, settings
from hypothesis import strategies as st

from hydra_node.p2p.dht.messages import Contact
from hydra_node.p2p.dht.service import LookupState

ME = bytes(20)


def network(count: int, rng: random.Random) -> list[Contact]:
    return [Contact(rng.randbytes(20), "127.0.0.1", 1000 + n) for n in range(count)]


@given(seed=st.integers(0, 2**32), count=st.integers(1, 60), dead_share=st.floats(0, 0.5))
@settings(max_examples=50)
def test_closest_live_nodes_are_found(seed: int, count: int, dead_share: float) -> None:
    """Each node returns the 16 nodes closest to the target. The lookup starts from one live node."""
    rng = random.Random(seed)
    nodes = network(count, rng)
    target = rng.randbytes(20)
    dead = {node for node in nodes[1:] if rng.random() < dead_share}
    state = LookupState(target, ME, nodes[:1], width=8, alpha=3)
    underway: list[Contact] = []
    while (asked := state.next()) or underway:
        underway += asked
        assert len(underway) <= 3
        node = underway.pop(rng.randrange(len(underway)))
        if node in dead:
            state.on_failure(node)
        else:
            state.on_response(node, sorted(nodes, key=lambda n: n.distance(target))[:16])
    assert state.settled
    living = [n for n in sorted(nodes, key=lambda n: n.distance(target)) if n not in dead]
    reachable = [n for n in living if n in sorted(nodes, key=lambda n: n.distance(target))[:16] or n == nodes[0]]
    assert state.nearest() == reachable[:8]


def test_lookup_skips_self_and_queried_nodes() -> None:
    a = Contact(b"a" * 20, "127.0.0.1", 1)
    state = LookupState(bytes(20), ME, [a, a, Contact(ME, "127.0.0.1", 2)], width=8, alpha=3)
    assert state.next() == [a]
    state.on_response(a, [a, Contact(ME, "127.0.0.1", 2)])
    assert state.next() == []
    assert state.settled


def test_unresponsive_node_blocks_only_one_slot() -> None:
    nodes = network(10, random.Random(1))
    state = LookupState(bytes(20), ME, nodes, width=8, alpha=2)
    silent, other = state.next()
    for _ in range(3):
        state.on_response(other, [])
        (other,) = state.next()
        assert other != silent
