"""Piece picker: rarest-first order, request windows, hedging and completion."""

import itertools

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from hydra_node.p2p.exchange.piece_picker import HEDGE_SECONDS, MAX_COPIES, MAX_FAILURES, WINDOW, PiecePicker, Request
from hydra_node.p2p.identity import PeerId

A, B, C = (PeerId(name) for name in "abc")


def make_picker(count: int, held: tuple[int, ...] = (), seed: int = 0, **holdings: tuple[int, ...]) -> PiecePicker:
    """Return a picker whose peers have the blocks in `holdings`."""
    picker = PiecePicker(count, held, np.random.default_rng(seed))
    for name, blocks in holdings.items():
        picker.add_peer(PeerId(name))
        picker.on_have(PeerId(name), blocks)
    return picker


def test_the_rarest_block_goes_first() -> None:
    everything = tuple(range(20))
    common = tuple(number for number in everything if number != 13)
    for seed in range(10):
        picker = make_picker(20, seed=seed, a=everything, b=common, c=common)
        assert Request(A, 13) == next(r for r in picker.requests(0.0, 100) if r.peer == A)


def test_peers_choose_different_blocks_among_equally_rare_ones() -> None:
    firsts = {make_picker(100, seed=seed, a=tuple(range(100))).requests(0.0, 1)[0].block for seed in range(20)}
    assert len(firsts) > 10


def test_request_window_refills_as_blocks_arrive() -> None:
    picker = make_picker(20, a=tuple(range(20)))
    first = picker.requests(0.0, 100)
    assert len(first) == len({r.block for r in first}) == WINDOW
    assert picker.requests(0.1, 100) == []
    assert picker.on_block(first[0].block, A, 0.0)
    assert len(picker.requests(0.2, 100)) == 1


def test_requests_respect_the_limit() -> None:
    picker = make_picker(20, a=tuple(range(20)), b=tuple(range(20)))
    assert {r.peer for r in picker.requests(0.0, 2)} == {A, B}
    assert picker.requests(0.0, 0) == []


def test_overdue_block_is_hedged_to_one_more_peer() -> None:
    picker = make_picker(1, a=(0,), b=(0,), c=(0,))
    assert len(picker.requests(0.0, 100)) == 1
    assert picker.requests(HEDGE_SECONDS - 0.1, 100) == []
    assert len(picker.requests(HEDGE_SECONDS, 100)) == 1
    assert picker.requests(10 * HEDGE_SECONDS, 100) == []
    assert MAX_COPIES == 2


def test_hedge_delay_adapts_to_latency() -> None:
    picker = make_picker(40, a=tuple(range(40)), b=(39,))
    now = 0.0
    for _ in range(39):
        (request,) = picker.requests(now, 1)
        now += 10.0
        picker.on_block(request.block, request.peer, now)
    assert len(picker.requests(now, 100)) == 1
    assert picker.requests(now + 2 * HEDGE_SECONDS, 100) == []
    assert len(picker.requests(now + 20.0, 100)) == 1


def test_removing_a_peer_releases_its_requests() -> None:
    picker = make_picker(2, a=(0, 1), b=(0, 1))
    picker.requests(0.0, 1)
    picker.remove_peer(A)
    picker.remove_peer(B)
    assert picker.sources == frozenset()
    picker.add_peer(C)
    picker.on_have(C, (0, 1))
    assert {r.block for r in picker.requests(0.0, 100)} == {0, 1}


@pytest.mark.parametrize("fate", ["on_absent", "on_timeout"])
def test_consecutive_failures_drop_a_peer(fate: str) -> None:
    picker = make_picker(10, a=tuple(range(10)))
    for _ in range(MAX_FAILURES):
        (request,) = picker.requests(0.0, 1)
        getattr(picker, fate)(request.block, A)
    assert picker.requests(0.0, 100) == []
    assert picker.sources == frozenset()


def test_success_resets_failure_count() -> None:
    picker = make_picker(10, a=tuple(range(10)))
    for _ in range(3):
        for _ in range(MAX_FAILURES - 1):
            (request,) = picker.requests(0.0, 1)
            picker.on_timeout(request.block, A)
        (request,) = picker.requests(0.0, 1)
        assert picker.on_block(request.block, A, 0.0)
    assert picker.sources == {A}


def test_absent_block_is_not_requested_from_the_same_peer() -> None:
    picker = make_picker(1, a=(0,))
    (request,) = picker.requests(0.0, 1)
    picker.on_absent(request.block, A)
    assert picker.requests(100.0, 1) == []
    picker.on_have(A, (0,))
    assert picker.requests(100.0, 1) == [Request(A, 0)]


def test_busy_peer_gets_backoff() -> None:
    picker = make_picker(1, a=(0,))
    picker.requests(0.0, 1)
    picker.on_busy(0, A, until=5.0)
    assert picker.requests(4.9, 1) == []
    assert picker.requests(5.0, 1) == [Request(A, 0)]


def test_stored_blocks_are_not_requested() -> None:
    picker = make_picker(3, held=(0, 2), a=(0, 1, 2))
    assert picker.missing == 1
    assert picker.requests(0.0, 100) == [Request(A, 1)]
    assert picker.on_block(1, A, 0.0)
    assert not picker.on_block(1, B, 0.0)
    assert picker.missing == 0


@given(data=st.data(), count=st.integers(1, 30), seed=st.integers(0, 2**16))
def test_download_completes_with_one_reliable_source(data: st.DataObject, count: int, seed: int) -> None:
    """Peer `a` always responds and the others behave arbitrarily. Counters must stay consistent with the events."""
    picker = make_picker(count, seed=seed, a=tuple(range(count)))
    names = itertools.cycle((B, C))
    pending: list[Request] = []
    for now in range(1000):
        peer = next(names)
        picker.add_peer(peer)
        picker.on_have(peer, data.draw(st.sets(st.integers(0, count - 1), max_size=4)))
        if data.draw(st.integers(0, 9)) == 0:
            picker.remove_peer(peer)
            pending = [r for r in pending if r.peer != peer]
        pending += picker.requests(float(now), 16)
        assert picker.in_flight == len(pending)
        assert len(set(pending)) == len(pending)
        for request in list(pending):
            fate = "arrived" if request.peer == A else data.draw(st.sampled_from(["arrived", "lost", "late"]))
            if request not in pending or fate == "late":
                continue
            if fate == "arrived":
                picker.on_block(request.block, request.peer, float(now))
                pending = [r for r in pending if r.block != request.block]
            else:
                picker.on_timeout(request.block, request.peer)
                pending.remove(request)
                if request.peer not in picker.sources:
                    pending = [r for r in pending if r.peer != request.peer]
        if not picker.missing:
            return
    pytest.fail(f"{picker.missing} blocks never came")
