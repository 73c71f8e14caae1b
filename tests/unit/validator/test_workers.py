"""Jobs that anyone can open neither pile up nor delay the work that a validator has accepted."""

import asyncio
import threading
from collections.abc import Iterator

import pytest

from hydra_validator.committee import workers
from hydra_validator.committee.workers import Workers


class Stuck:
    """Work that blocks its thread until `finish` is set."""

    def __init__(self) -> None:
        self.finish, self.started = threading.Event(), list[None]()

    def __call__(self) -> None:
        self.started.append(None)
        self.finish.wait()


@pytest.fixture
def stuck() -> Iterator[Stuck]:
    yield (work := Stuck())
    work.finish.set()


async def test_a_flood_of_trials_runs_one_at_a_time_beside_accepted_work(stuck: Stuck) -> None:
    pool = Workers()
    trials = [asyncio.create_task(pool.run(stuck, trial=True)) for _ in range(200)]
    assert await pool.run(lambda: "scored") == "scored" and len(stuck.started) <= 1
    for trial in trials[2:]:
        trial.cancel()
    stuck.finish.set()
    await asyncio.wait(trials)
    assert len(stuck.started) == 2


async def test_an_endless_trial_delays_the_next_by_one_turn(stuck: Stuck, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(workers, "TURN_SECONDS", 0.01)
    pool = Workers()
    endless = asyncio.create_task(pool.run(stuck, trial=True))
    assert await asyncio.create_task(pool.run(lambda: "tried", trial=True)) == "tried" and not endless.done()
    stuck.finish.set()
    await endless


async def test_memory_stays_reserved_until_the_thread_of_canceled_work_ends(stuck: Stuck) -> None:
    pool = Workers()
    first, second = (asyncio.create_task(pool.run(stuck, memory=pool.memory * 2 // 3)) for _ in range(2))
    await asyncio.create_task(pool.run(lambda: None, memory=pool.memory // 3))
    first.cancel()
    await asyncio.wait([first])
    await pool.run(lambda: None)
    assert len(stuck.started) <= 1
    stuck.finish.set()
    await second


async def test_a_trial_that_waits_for_memory_does_not_hold_up_smaller_ones(
    stuck: Stuck, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(workers, "TURN_SECONDS", 0.01)
    pool = Workers()
    large = [asyncio.create_task(pool.run(stuck, memory=pool.memory * 2 // 3, trial=True)) for _ in range(3)]
    async with asyncio.timeout(30):
        await asyncio.create_task(pool.run(lambda: None, memory=1, trial=True))
    assert len(stuck.started) <= 1
    stuck.finish.set()
    await asyncio.gather(*large)


async def test_trials_take_no_memory_that_paid_work_is_waiting_for(
    stuck: Stuck, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(workers, "TURN_SECONDS", 0)
    pool, order = Workers(), list[str]()
    first = asyncio.create_task(pool.run(stuck, memory=pool.memory // 3, trial=True))
    paid = asyncio.create_task(pool.run(lambda: order.append("paid"), memory=pool.memory))
    second = asyncio.create_task(pool.run(lambda: order.append("trial"), memory=pool.memory // 3, trial=True))
    await asyncio.create_task(pool.run(lambda: None, trial=True))
    stuck.finish.set()
    await asyncio.gather(first, paid, second)
    assert order == ["paid", "trial"]
