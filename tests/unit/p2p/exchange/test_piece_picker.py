"""The choice of blocks and peers in a download, simulated: everything comes, the rarest first, no peer is flooded."""

import itertools

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from hydra_node.p2p.exchange.piece_picker import COPIES, HEDGE_SECONDS, MAX_FAILURES, WINDOW, PiecePicker, Request
from hydra_node.p2p.identity import PeerId

A, B, C = (PeerId(name) for name in "abc")


def swarm(count: int, held: tuple[int, ...] = (), seed: int = 0, **holdings: tuple[int, ...]) -> PiecePicker:
    """A download in which the peers named by `holdings` take part."""
    made = PiecePicker(count, held, np.random.default_rng(seed))
    for name, blocks in holdings.items():
        made.joined(PeerId(name))
        made.holds(PeerId(name), blocks)
    return made


def test_the_rarest_block_goes_first() -> None:
    everything = tuple(range(20))
    common = tuple(number for number in everything if number != 13)
    for seed in range(10):
        made = swarm(20, seed=seed, a=everything, b=common, c=common)
        assert Request(A, 13) == next(r for r in made.requests(0.0, 100) if r.peer == A)


def test_peers_choose_different_blocks_among_equally_rare_ones() -> None:
    firsts = {swarm(100, seed=seed, a=tuple(range(100))).requests(0.0, 1)[0].block for seed in range(20)}
    assert len(firsts) > 10


def test_a_peer_is_asked_for_a_window_of_blocks_and_for_more_as_they_come() -> None:
    made = swarm(20, a=tuple(range(20)))
    first = made.requests(0.0, 100)
    assert len(first) == len({r.block for r in first}) == WINDOW
    assert made.requests(0.1, 100) == []
    assert made.arrived(first[0].block, A, 0.0)
    assert len(made.requests(0.2, 100)) == 1


def test_no_more_than_the_room_that_is_left_is_asked_for() -> None:
    made = swarm(20, a=tuple(range(20)), b=tuple(range(20)))
    assert {r.peer for r in made.requests(0.0, 2)} == {A, B}
    assert made.requests(0.0, 0) == []


def test_what_stays_away_is_asked_of_another_peer_too_but_of_no_third() -> None:
    made = swarm(1, a=(0,), b=(0,), c=(0,))
    assert len(made.requests(0.0, 100)) == 1
    assert made.requests(HEDGE_SECONDS - 0.1, 100) == []
    assert len(made.requests(HEDGE_SECONDS, 100)) == 1
    assert made.requests(10 * HEDGE_SECONDS, 100) == []
    assert COPIES == 2


def test_where_every_block_is_slow_none_is_asked_for_twice_too_soon() -> None:
    made = swarm(40, a=tuple(range(40)), b=(39,))
    now = 0.0
    for _ in range(39):
        (request,) = made.requests(now, 1)
        now += 10.0
        made.arrived(request.block, request.peer, now)
    assert len(made.requests(now, 100)) == 1
    assert made.requests(now + 2 * HEDGE_SECONDS, 100) == []
    assert len(made.requests(now + 20.0, 100)) == 1


def test_a_peer_that_leaves_frees_what_it_was_asked_for() -> None:
    made = swarm(2, a=(0, 1), b=(0, 1))
    made.requests(0.0, 1)
    made.left(A)
    made.left(B)
    assert made.sources == frozenset()
    made.joined(C)
    made.holds(C, (0, 1))
    assert {r.block for r in made.requests(0.0, 100)} == {0, 1}


@pytest.mark.parametrize("fate", ["absent", "unanswered"])
def test_a_peer_that_fails_in_a_row_is_asked_nothing_more(fate: str) -> None:
    made = swarm(10, a=tuple(range(10)))
    for _ in range(MAX_FAILURES):
        (request,) = made.requests(0.0, 1)
        getattr(made, fate)(request.block, A)
    assert made.requests(0.0, 100) == []
    assert made.sources == frozenset()


def test_an_answer_in_between_starts_the_count_anew() -> None:
    made = swarm(10, a=tuple(range(10)))
    for _ in range(3):
        for _ in range(MAX_FAILURES - 1):
            (request,) = made.requests(0.0, 1)
            made.unanswered(request.block, A)
        (request,) = made.requests(0.0, 1)
        assert made.arrived(request.block, A, 0.0)
    assert made.sources == {A}


def test_a_block_that_a_peer_has_not_is_not_asked_of_it_again() -> None:
    made = swarm(1, a=(0,))
    (request,) = made.requests(0.0, 1)
    made.absent(request.block, A)
    assert made.requests(100.0, 1) == []
    made.holds(A, (0,))
    assert made.requests(100.0, 1) == [Request(A, 0)]


def test_a_busy_peer_is_left_alone_for_a_while() -> None:
    made = swarm(1, a=(0,))
    made.requests(0.0, 1)
    made.busy(0, A, until=5.0)
    assert made.requests(4.9, 1) == []
    assert made.requests(5.0, 1) == [Request(A, 0)]


def test_what_is_here_already_is_not_asked_for() -> None:
    made = swarm(3, held=(0, 2), a=(0, 1, 2))
    assert made.missing == 1
    assert made.requests(0.0, 100) == [Request(A, 1)]
    assert made.arrived(1, A, 0.0)
    assert not made.arrived(1, B, 0.0)
    assert made.missing == 0


@given(data=st.data(), count=st.integers(1, 30), seed=st.integers(0, 2**16))
def test_whatever_happens_all_blocks_come_as_long_as_one_peer_that_answers_holds_each(
    data: st.DataObject, count: int, seed: int
) -> None:
    """Peer `a` answers always; the others do what they like. Counts are kept: they must fit the events."""
    made = swarm(count, seed=seed, a=tuple(range(count)))
    names = itertools.cycle((B, C))
    pending: list[Request] = []
    for now in range(1000):
        peer = next(names)
        made.joined(peer)
        made.holds(peer, data.draw(st.sets(st.integers(0, count - 1), max_size=4)))
        if data.draw(st.integers(0, 9)) == 0:
            made.left(peer)
            pending = [r for r in pending if r.peer != peer]
        pending += made.requests(float(now), 16)
        assert made.under_way == len(pending)
        assert len(set(pending)) == len(pending)
        for request in list(pending):
            fate = "arrived" if request.peer == A else data.draw(st.sampled_from(["arrived", "lost", "late"]))
            if request not in pending or fate == "late":
                continue
            if fate == "arrived":
                made.arrived(request.block, request.peer, float(now))
                pending = [r for r in pending if r.block != request.block]
            else:
                made.unanswered(request.block, request.peer)
                pending.remove(request)
                if request.peer not in made.sources:
                    pending = [r for r in pending if r.peer != request.peer]
        if not made.missing:
            return
    pytest.fail(f"{made.missing} blocks never came")
