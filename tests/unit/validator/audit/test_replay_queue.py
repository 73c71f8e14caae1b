"""However slow one party's replays are, they do not take another party's share of a vote."""

import asyncio

import pytest

from hydra_node.p2p.tasks import in_background, race
from hydra_validator.audit.replay_queue import ReplayQueue

SECONDS = 0.02


@pytest.fixture
def queue(monkeypatch: pytest.MonkeyPatch) -> ReplayQueue:
    monkeypatch.setattr("hydra_validator.audit.replay_queue.MIN_SHARE_SECONDS", 0)
    return ReplayQueue(SECONDS)


async def test_a_party_gets_one_share_of_each_vote_for_all_its_accusations(queue: ReplayQueue) -> None:
    started = []

    async def replay_forever(party: str, rank: int) -> None:
        while True:
            async with queue.turn(party, (rank,)):
                started.append(party)
                await queue.until_displaced(party)

    async def replay_last() -> list[str]:
        async with queue.turn("honest", (99,)):
            return started.copy()

    for vote in (1, 2):
        started.clear()
        queue.divide(vote, parties=3)
        async with in_background(*(replay_forever(party, rank) for rank, party in enumerate("aaabbb"))):
            assert await asyncio.create_task(replay_last()) == ["a", "b"]


@pytest.mark.parametrize("waiting", [None, "member"])
async def test_neither_a_stranger_nor_its_own_party_interrupts_a_long_replay(
    queue: ReplayQueue, waiting: str | None
) -> None:
    async def wait() -> None:
        async with queue.turn(waiting, (0,)):
            pass

    async with queue.turn("member", (1,)), in_background(wait()):
        assert await race(queue.until_displaced("member"), asyncio.sleep(3 * SECONDS, "finished")) == "finished"
