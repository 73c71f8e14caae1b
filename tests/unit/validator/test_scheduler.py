"""Jobs that anyone can open neither pile up nor delay the work that a validator has accepted."""

import asyncio
from contextlib import AbstractAsyncContextManager
from functools import partial

import pytest

from hydra_node.system.sandbox.process import SandboxFailedError
from hydra_validator.committee import scheduler
from hydra_validator.committee.scheduler import SandboxScheduler
from tests.support.sandbox import crash, process_id


class Work:
    """Pieces of work that last until `finish` is set."""

    def __init__(self) -> None:
        self.finish, self.started = asyncio.Event(), list[str]()

    def start(self, admission: AbstractAsyncContextManager[None], name: str = "") -> asyncio.Task[None]:
        async def run() -> None:
            async with admission:
                self.started.append(name)
                await self.finish.wait()

        return asyncio.create_task(run())


async def passes(admission: AbstractAsyncContextManager[None]) -> None:
    """Queue up behind all work so far, and wait for admission."""
    brief = Work()
    brief.finish.set()
    await asyncio.wait_for(brief.start(admission), 30)


async def test_a_flood_of_trials_runs_one_at_a_time_beside_accepted_work() -> None:
    pool, work = SandboxScheduler(), Work()
    trials = [work.start(pool.trial()) for _ in range(200)]
    await passes(pool.paid())
    assert len(work.started) == 1
    for trial in trials[2:]:
        trial.cancel()
    work.finish.set()
    await asyncio.wait(trials)
    assert len(work.started) == 2


async def test_memory_stays_reserved_until_its_work_ends() -> None:
    pool, work = SandboxScheduler(), Work()
    large = [work.start(pool.paid(pool.memory * 2 // 3)) for _ in range(2)]
    await passes(pool.paid(pool.memory // 3))
    assert len(work.started) == 1
    work.finish.set()
    await asyncio.gather(*large)


async def test_trials_that_never_end_or_wait_for_memory_delay_others_by_a_turn(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(scheduler, "TURN_SECONDS", 0.01)
    pool, work = SandboxScheduler(), Work()
    large = [work.start(pool.trial(pool.memory * 2 // 3)) for _ in range(3)]
    await passes(pool.trial(1))
    assert len(work.started) == 1
    work.finish.set()
    await asyncio.gather(*large)


async def test_trials_take_no_memory_that_paid_work_is_waiting_for(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(scheduler, "TURN_SECONDS", 0)
    pool, work = SandboxScheduler(), Work()
    first = work.start(pool.trial(pool.memory // 3), "first")
    paid = work.start(pool.paid(pool.memory), "paid")
    second = work.start(pool.trial(pool.memory // 3), "second")
    await passes(pool.trial())
    work.finish.set()
    await asyncio.gather(first, paid, second)
    assert work.started == ["first", "paid", "second"]


async def test_an_input_that_crashed_is_not_run_again_at_once_but_others_are() -> None:
    pool = SandboxScheduler()
    calls: list[partial] = [partial(crash), partial(process_id)]
    for call in calls:
        with pytest.raises(SandboxFailedError, match="could not check a graph: its process ended"):
            await pool.run("a graph", call, pool.limits(0))
    assert await pool.run("another graph", partial(process_id), pool.limits(0))
