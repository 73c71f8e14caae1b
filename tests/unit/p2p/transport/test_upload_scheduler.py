"""Round-robin upload scheduling under a shared rate limit."""

import asyncio

import pytest
from hypothesis import given
from hypothesis import strategies as st

from hydra_node.p2p.errors import PeerBusyError
from hydra_node.p2p.identity import PeerId
from hydra_node.p2p.transport.upload_scheduler import BULK, BURST_SECONDS, MAX_QUEUE_DELAY, FairQueue, UploadScheduler

A, B, C = (PeerId(name) for name in "abc")


def test_round_robin_ignores_backlog_size() -> None:
    queue = FairQueue(None)
    for number in range(5):
        queue.add(A, 1000, f"a{number}")
    queue.add(B, 1000, "b0")
    queue.add(C, 1000, "c0")
    assert [queue.next(0.0) for _ in range(8)] == ["a0", "b0", "c0", "a1", "a2", "a3", "a4", None]


@pytest.mark.parametrize("block", [100, 4000])
def test_bulk_transfers_and_blocks_get_half_of_the_rate_each(block: int) -> None:
    queue = FairQueue(1000.0)
    for number in range(1000):
        queue.add(PeerId(str(number)), block, "block")
        queue.add(BULK, 1000, number)
    served = [queue.next(10.0 * turn) for turn in range(500)]
    assert 1000 * (len(served) - served.count("block")) == pytest.approx(block * served.count("block"), rel=0.05)


def test_rate_limit_is_shared_by_all_peers() -> None:
    queue = FairQueue(1000.0)
    for number in range(4):
        queue.add((A, B)[number % 2], 500, number)
    served = {}
    now = 0.0
    while queue:
        ticket = queue.next(now)
        if ticket is None:
            assert queue.delay(now) > 0
            now += queue.delay(now)
        else:
            served[ticket] = now
    assert list(served) == [0, 1, 2, 3]
    assert served[3] == pytest.approx(1.5 - BURST_SECONDS)


def test_only_the_peer_with_excess_backlog_is_rejected() -> None:
    queue = FairQueue(1000.0)
    with pytest.raises(PeerBusyError):
        for number in range(1000):
            queue.add(A, 500, number)
    assert len(queue) == pytest.approx(MAX_QUEUE_DELAY * 1000 / 500, abs=1)
    queue.add(B, 500, "newcomer")
    assert "newcomer" in [queue.next(100.0 + turn) for turn in range(2)]


def test_first_request_is_accepted_at_any_rate() -> None:
    queue = FairQueue(1.0)
    queue.add(A, 10**6, "large")
    assert queue.next(0.0) == "large"


@given(
    st.lists(st.tuples(st.sampled_from([A, B, C]), st.integers(0, 100), st.booleans()), max_size=40),
    st.sampled_from([None, 50.0]),
)
def test_every_request_is_served_once_unless_it_was_removed(
    requests: list[tuple[PeerId, int, bool]], rate: float | None
) -> None:
    queue = FairQueue(rate)
    wanted = []
    for number, (peer, size, removed) in enumerate(requests):
        try:
            queue.add(peer, size, number)
        except PeerBusyError:
            continue
        if removed:
            queue.remove(peer, number)
        else:
            wanted.append(number)
    assert len(queue) == len(wanted)
    now, served = 0.0, []
    while queue:
        now += queue.delay(now)
        served.append(queue.next(now))
    assert sorted(map(str, served)) == sorted(map(str, wanted))


async def test_canceled_request_yields_to_the_next() -> None:
    uploads = UploadScheduler(10_000.0)
    await uploads.acquire(A, 1000)
    gone = asyncio.create_task(uploads.acquire(A, 10_000))
    next_one = asyncio.create_task(uploads.acquire(B, 100))
    await asyncio.sleep(0)
    gone.cancel()
    async with asyncio.timeout(10):
        await next_one
    assert uploads.sent == 1100
