"""How background tasks are run, and when those that fail are tried again."""

import asyncio
import os
from types import SimpleNamespace
from unittest.mock import AsyncMock

import pytest

from hydra_node.errors import HydraError
from hydra_node.p2p.tasks import in_background
from hydra_node.tasks import processes, retries
from hydra_node.tasks.processes import SupervisedProcess, start_module
from hydra_node.tasks.retries import EVERY_ROUND, RetryRule
from hydra_node.tasks.runner import Runner
from tests.unit.daemon.test_sharing import eventually


def test_the_pause_doubles_up_to_its_limit():
    assert [RetryRule(2, 10).pause(failures) for failures in (1, 2, 3, 4, 10**6)] == [2, 4, 8, 10, 10]


async def test_a_failed_task_pauses_until_a_success_forgives_it(monkeypatch):
    clock, told = SimpleNamespace(now=0), []
    monkeypatch.setattr(retries, "time", SimpleNamespace(monotonic=lambda: clock.now))
    runner = Runner(RetryRule(2, 60, max_failures=3), lambda key, _: told.append((key, clock.now)))
    work = AsyncMock(side_effect=[HydraError("no"), OSError(), MemoryError(), None])
    exhausted = []
    for clock.now in range(15):
        await runner.attempt("export", work)
        exhausted += [clock.now] * runner.retries.is_exhausted("export")
    assert told == [("export", 0), ("export", 2), ("export", 6)] and work.await_count == 4
    assert exhausted == list(range(6, 14)) and not runner.retries.failures("export")


async def test_a_failing_step_holds_up_no_other_but_a_bug_is_raised(caplog):
    later = AsyncMock()
    steps = {"erasing": AsyncMock(side_effect=OSError("disk full")), "later": later}
    await Runner(EVERY_ROUND).repeat(steps, 0, until=lambda: later.await_count == 2)
    assert caplog.messages == ["erasing is delayed: disk full"] * 2
    with pytest.raises(KeyError):
        await Runner(EVERY_ROUND).repeat({"bug": AsyncMock(side_effect=KeyError)}, 0)


async def test_a_task_runs_once_at_a_time_and_ends_with_its_runner():
    started, ended = asyncio.Queue(), []

    async def work():
        started.put_nowait(None)
        try:
            await asyncio.Event().wait()
        finally:
            ended.append(None)

    async with Runner(EVERY_ROUND) as runner:
        for key in ("a", "a", "b"):
            runner.submit(key, work)
        await started.get()
        await started.get()
    assert started.empty() and len(ended) == 2


async def test_a_service_is_restarted_after_it_could_not_start_has_exited_or_hangs(tmp_path, monkeypatch):
    monkeypatch.setattr(processes, "RESTARTS", EVERY_ROUND)
    (tmp_path / "service.py").write_text("import sys, threading\nsys.argv[1] == 'stay' and threading.Event().wait()")
    failures, children = [], []

    class Service(SupervisedProcess):
        def _start(self):
            failures.append(self.failure)
            self.is_hung = False
            if len(failures) == 1:
                raise OSError("disk full")
            monkeypatch.setenv("PYTHONPATH", str(tmp_path))
            arguments = ["service", "stay" if children else "exit"]
            children.append(start_module("the service", arguments, tmp_path / "log", dict(os.environ)))
            return children[-1]

        def _has_said_ready(self, _child):
            return len(children) > 1

    service = Service()
    async with in_background(service.run()):
        await eventually(lambda: service.is_ready)
        assert not service.failure and "disk full" in failures[1] and "exited with status 0" in failures[2]
        service.is_hung = True
        await eventually(lambda: len(children) == 3)
    assert all(each.process.poll() is not None for each in children)
