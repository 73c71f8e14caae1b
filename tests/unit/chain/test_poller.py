"""One poller serves all tasks, at a pace that leaves time for every window."""

import asyncio
import threading
from unittest.mock import Mock

import pytest
from hypothesis import given
from hypothesis import strategies as st

from hydra_node.chain.contracts.plan import Parameters, Profile
from hydra_node.chain.contracts.poller import FASTEST_SECONDS, Intervals, Poller, Urgency, intervals_of
from hydra_node.chain.deployment import Deployment, Origin
from hydra_node.chain.rpc.errors import RpcUnavailableError
from hydra_node.daemon.duties import HEAD_START
from hydra_validator.committee.agent import CHECK_SHARE, MARGIN

ADDRESS = "0x" + "11" * 20
NEVER = 3600.0
SOON = 0.001


def deployment(chain_id: int, profile: Profile, **overrides: int) -> Deployment:
    origin = Origin(factory=ADDRESS, parameters=Parameters(profile, **overrides).values(ADDRESS))
    return Deployment(chain_id=chain_id, block=0, addresses={"JobEscrow": ADDRESS}, origin=origin)


@given(
    window=st.integers(15, 172_800),
    appeal=st.integers(0, 86_400),
    appeal_windows=st.integers(1, 3),
    grace=st.integers(5, 86_400),
    is_hosted=st.booleans(),
)
def test_no_window_is_missed(window: int, appeal: int, appeal_windows: int, grace: int, is_hosted: bool) -> None:
    limits = {"min_window": window, "appeal_seconds": appeal, "appeal_windows": appeal_windows, "grace_seconds": grace}
    intervals = intervals_of(deployment(8453, Profile.PUBLIC, **limits), is_hosted=is_hosted)
    appeal_period = appeal + appeal_windows * window

    assert (1 - 2 * MARGIN) * appeal_period - intervals.idle >= CHECK_SHARE * window, "an idle validator can appeal"
    assert (1 - MARGIN) * window - intervals.idle >= CHECK_SHARE * window, "it can accept a seat, or report as a juror"
    assert HEAD_START * window + 2 * intervals.idle < window, "a contributor's node can reveal, even at its second poll"
    assert intervals.working <= MARGIN * window / 2, "a voter that stops work late can still send its transaction"
    assert intervals.working <= MARGIN * grace, "a quorum cannot close a phase unnoticed"


def test_each_kind_of_network_has_its_pace() -> None:
    assert intervals_of(deployment(1337, Profile.TESTNET), is_hosted=False) == Intervals(
        FASTEST_SECONDS, FASTEST_SECONDS
    )
    assert intervals_of(deployment(1337, Profile.TESTNET), is_hosted=True) == Intervals(2, 0.5)
    assert intervals_of(deployment(84532, Profile.TESTNET), is_hosted=False) == Intervals(60, 10)


async def test_many_tasks_share_one_poll_and_an_own_transaction_starts_the_next() -> None:
    poller = Poller(poll := Mock(), Intervals(NEVER, NEVER))
    subscriptions = [poller.subscribe() for _ in range(20)]
    async with asyncio.timeout(30):
        await asyncio.gather(*(each.next(Urgency.WORKING) for each in subscriptions))
        assert not await subscriptions[0].next(Urgency.WORKING, tick=0.01)
        assert poll.call_count == 1

        waiting = asyncio.create_task(subscriptions[0].next(Urgency.IDLE))
        poller.wake()
        assert await waiting
        assert await subscriptions[1].next(Urgency.IDLE), "a task that was busy meanwhile does not miss the poll"
    assert poll.call_count == 2


async def test_the_most_urgent_task_sets_the_pace() -> None:
    poller = Poller(Mock(), Intervals(idle=NEVER, working=SOON))
    idle, working = poller.subscribe(), poller.subscribe()
    async with asyncio.timeout(30):
        await idle.next(Urgency.IDLE)
        waiting = asyncio.create_task(idle.next(Urgency.IDLE))
        for _ in range(3):
            await working.next(Urgency.WORKING)
        assert await waiting


async def test_a_transaction_during_a_poll_starts_another() -> None:
    def poll() -> None:
        if not has_polled.is_set():
            has_polled.set()
            poller.wake()

    has_polled = threading.Event()
    poller = Poller(poll, Intervals(NEVER, NEVER))
    updates = poller.subscribe()
    async with asyncio.timeout(30):
        assert await updates.next(Urgency.IDLE) and await updates.next(Urgency.IDLE)


async def test_a_failed_poll_is_raised_and_repeated_without_an_idle_interval() -> None:
    poller = Poller(Mock(side_effect=[RpcUnavailableError("down"), None]), Intervals(idle=NEVER, working=SOON))
    updates = poller.subscribe()
    async with asyncio.timeout(30):
        with pytest.raises(RpcUnavailableError):
            await updates.next(Urgency.IDLE)
        assert await updates.next(Urgency.IDLE)


async def test_a_task_sees_its_own_transaction_although_an_older_poll_is_under_way() -> None:
    """A trainer that missed its own join would conclude that the job has no work for it."""
    chain: list[str] = []
    store: list[str] = []
    has_read, may_end = threading.Semaphore(0), threading.Semaphore(0)

    def poll() -> None:
        answer = chain.copy()
        has_read.release()
        assert may_end.acquire(timeout=30)
        store[:] = answer

    async def transact_and_read() -> list[str]:
        chain.append("joined")
        poller.wake()
        asyncio.get_running_loop().call_soon(may_end.release)  # once this task waits
        await poller.subscribe().next(Urgency.WORKING)
        return store.copy()

    poller = Poller(poll, Intervals(NEVER, NEVER))
    async with asyncio.timeout(30):
        bystander = poller.subscribe()
        older = asyncio.create_task(bystander.next(Urgency.IDLE))
        await asyncio.to_thread(has_read.acquire)
        seen = asyncio.create_task(transact_and_read())
        await older
        may_end.release()
        assert await seen == ["joined"]
