"""A trainer pauses while its machine is unavailable. If it is interrupted, it says how to resume."""

import asyncio
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import AsyncMock, MagicMock

import pytest

from hydra_node.chain.bindings.structs import TrainingTerms
from hydra_node.chain.rpc.errors import RpcUnavailableError, WrongChainError
from hydra_node.p2p.tasks import in_background
from hydra_node.protocol.jobs import certification_timing
from hydra_node.runner.sandbox import JobSandbox
from hydra_node.trainer import agent
from hydra_node.trainer.agent import BannedError, Trainer
from hydra_node.trainer.monitor import JobMonitor
from hydra_node.trainer.options import TrainerOptions
from hydra_node.trainer.selection import ChosenJob, JobFinder
from hydra_node.trainer.session import TrainingSession
from tests.support.events import FakeHistory, fast_poller
from tests.support.training.digits import digits_spec


async def forever(*_: Any) -> None:
    await asyncio.Event().wait()


def make_trainer(
    monkeypatch: pytest.MonkeyPatch, options: TrainerOptions, events: asyncio.Queue[tuple[str, str]], ended_at: int = 0
) -> Trainer:
    """Return a trainer of job 7 without a chain or a model. Its swarm adds "entered" and "left" to the `events`."""

    def build_swarm(*_: Any) -> MagicMock:
        leaving = asyncio.Event()

        async def run(*_: Any, **__: Any) -> None:
            events.put_nowait(("entered", ""))
            await leaving.wait()
            events.put_nowait(("left", ""))

        return MagicMock(run=run, leave=leaving.set)

    state = SimpleNamespace(has_work=True, ended_at=ended_at)
    monkeypatch.setattr("hydra_node.trainer.agent.lifecycle.job_state", lambda *_: state)
    monkeypatch.setattr("hydra_node.trainer.monitor.TICK_SECONDS", 0.001)
    monkeypatch.setattr("hydra_node.trainer.agent.JobEarnings.follow_rounds", forever)
    monkeypatch.setattr("hydra_node.trainer.session.has_pinned_dataset", lambda *_: True)
    monkeypatch.setattr(TrainingSession, "_build_swarm", build_swarm)
    monkeypatch.setattr(TrainingSession, "fetch_checkpoint", AsyncMock())
    monkeypatch.setattr(JobMonitor, "_read_history", MagicMock())
    monkeypatch.setattr(JobMonitor, "until_ended", forever)
    monkeypatch.setattr(Trainer, "_join", AsyncMock())
    monkeypatch.setattr(JobSandbox, "open", lambda *_: (None, None))
    job: Any = SimpleNamespace(job_id=7, spec=digits_spec("x", seed=1, steps=9))
    job.terms = TrainingTerms(1, 1000, 9, 1, seats=64)
    chosen = ChosenJob(job, 100.0, JobSandbox())
    options.workload = lambda *_, **__: MagicMock(omitted=0)
    finder = JobFinder(
        MagicMock(peer_id="me"),
        MagicMock(poller=fast_poller()),
        options,
        lambda event: events.put_nowait((event.kind, event.message)),
    )
    trainer = Trainer(finder, chosen)
    trainer._monitor.active = {"me": "wallet"}
    trainer._monitor.admitted = frozenset({"me"})
    return trainer


async def test_a_follower_stays_until_the_lots_for_a_large_model_are_drawn(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    trainer = make_trainer(monkeypatch, TrainerOptions(tmp_path, follow=True), asyncio.Queue())
    spec = vars(trainer.job)["spec"] = trainer.job.spec.replace(frozen_bytes=2 * 10**9)
    waiting = SimpleNamespace(has_work=False, duration=86_400)
    monkeypatch.setattr("hydra_node.trainer.agent.lifecycle.job_state", lambda *_: waiting)
    vars(trainer._client)["rpc"] = SimpleNamespace(host_key=bytes(32))  # where any pay will do, but not none at all
    monkeypatch.setattr(JobFinder, "seat_elsewhere", AsyncMock(return_value=8))
    sleep = AsyncMock()
    monkeypatch.setattr(agent, "asyncio", SimpleNamespace(sleep=sleep))

    await trainer._give_up_if_stalled()

    beacon_lead = 300
    last_lot = (
        certification_timing.application_seconds(spec, certification_timing.PUBLIC_TIMING, waiting.duration)
        + beacon_lead
    )
    assert sum(call.args[0] for call in sleep.await_args_list) > last_lot > agent.FORMATION_SECONDS


async def test_a_follower_outwaits_an_absent_validator_unless_another_job_has_a_seat(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    trainer = make_trainer(monkeypatch, TrainerOptions(tmp_path, follow=True, min_pay=1), asyncio.Queue())
    waiting = SimpleNamespace(has_work=False, duration=86_400)
    monkeypatch.setattr("hydra_node.trainer.agent.lifecycle.job_state", lambda *_: waiting)
    other_job = AsyncMock(side_effect=[None] * 32 + [8])  # eight hours without one
    monkeypatch.setattr(JobFinder, "seat_elsewhere", other_job)
    monkeypatch.setattr(agent, "asyncio", SimpleNamespace(sleep=AsyncMock()))

    await trainer._give_up_if_stalled()

    assert other_job.await_count == 33


async def test_no_stall_drives_a_follower_out_of_a_running_job_for_good(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A trainer that drags out its turn alone would otherwise have the rest of the job to itself."""
    trainer = make_trainer(monkeypatch, TrainerOptions(tmp_path, follow=True, min_pay=1), asyncio.Queue())
    other_job_by_hour = AsyncMock(side_effect=[None] * 24 + [8])
    monkeypatch.setattr(JobFinder, "seat_elsewhere", other_job_by_hour)
    monkeypatch.setattr(agent, "asyncio", SimpleNamespace(sleep=AsyncMock()))

    await trainer._give_up_if_stalled()

    assert trainer.has_moved_on and other_job_by_hour.await_count == 25


async def test_trainer_leaves_the_swarm_pauses_and_resumes(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    reason = MagicMock(return_value="it is noon")
    events = asyncio.Queue[tuple[str, str]]()
    options = TrainerOptions(tmp_path, pause_reason=reason)
    trainer = make_trainer(monkeypatch, options, events)

    async def expect(*kinds: str) -> None:
        assert tuple([(await events.get())[0] for _ in kinds]) == kinds

    async with asyncio.timeout(30), in_background(trainer.run()):
        await expect("paused")
        reason.return_value = ""
        await expect("resumed", "entered")
        reason.return_value = "it is noon"
        await expect("left", "paused")
        reason.return_value = ""
        await expect("resumed", "entered")
        trainer._monitor.is_closed = True
        await expect("awaiting_settlement")


async def test_trainer_rejoins_with_changed_limits(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    events = asyncio.Queue[tuple[str, str]]()
    options = TrainerOptions(tmp_path)
    async with asyncio.timeout(30), in_background(make_trainer(monkeypatch, options, events).run()):
        assert await events.get() == ("entered", "")
        options.worker = replace(options.worker, cpu_limit=0.5)
        assert [await events.get(), await events.get()] == [("left", ""), ("entered", "")]


async def interrupt(
    monkeypatch: pytest.MonkeyPatch, options: TrainerOptions, *, is_certified: bool = True, ended_at: int = 0
) -> dict[str, str]:
    """Cancel a trainer while it works on job 7, and return its messages by event."""
    monkeypatch.setattr(TrainingSession, "hand_over", AsyncMock(return_value=is_certified))
    events = asyncio.Queue[tuple[str, str]]()
    async with in_background(make_trainer(monkeypatch, options, events, ended_at).run()) as (running,):
        await events.get()
    assert running.cancelled()
    return dict(events.get_nowait() for _ in range(events.qsize()))


@pytest.mark.parametrize(("follow", "hint"), [(False, "trainer with --job 7 before"), (True, "trainer before")])
async def test_the_resume_hint_names_the_job(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path, follow: bool, hint: str
) -> None:
    """With `--job auto` a newer job could be taken instead. `--follow` refuses `--job`."""
    reported = await interrupt(monkeypatch, TrainerOptions(tmp_path, follow=follow))
    assert hint in reported["interrupted"]
    assert "handover_failed" not in reported


@pytest.mark.parametrize(("ended_at", "warns"), [(0, True), (1, False)])
async def test_uncertified_steps_are_reported_while_they_can_still_be_paid(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path, ended_at: int, warns: bool
) -> None:
    reported = await interrupt(monkeypatch, TrainerOptions(tmp_path), is_certified=False, ended_at=ended_at)
    assert ("handover_failed" in reported) == warns


@pytest.mark.parametrize("follow", [False, True])
async def test_a_second_interruption_skips_the_handover_with_a_warning(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path, follow: bool
) -> None:
    events = asyncio.Queue[tuple[str, str]]()
    options = TrainerOptions(tmp_path, follow=follow)

    async def hand_over(_: TrainingSession) -> None:
        running.cancel()
        await forever()

    monkeypatch.setattr(TrainingSession, "hand_over", hand_over)
    monkeypatch.setattr(JobFinder, "next_job", AsyncMock())
    monkeypatch.setattr(agent, "Trainer", lambda *_: make_trainer(monkeypatch, options, events))
    client = MagicMock(history=MagicMock(rollbacks=[]))
    async with in_background(agent.train(MagicMock(), client, options, MagicMock())) as (running,):
        await events.get()
    assert running.cancelled()
    assert [events.get_nowait()[0] for _ in range(events.qsize())] == ["left", "handover_failed", "interrupted"]


async def test_a_follower_outlasts_a_failed_search_but_takes_no_job_after_a_ban(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    trainer = MagicMock(idle=asyncio.Event(), run=AsyncMock(side_effect=BannedError("banned")))
    monkeypatch.setattr(JobFinder, "_first_suitable", AsyncMock(side_effect=[WrongChainError("no"), "job", "job"]))
    monkeypatch.setattr(agent, "Trainer", lambda *_: trainer)
    options = TrainerOptions(tmp_path, follow=True)
    with pytest.raises(BannedError):
        await agent.train(MagicMock(), MagicMock(history=FakeHistory(), poller=fast_poller()), options, MagicMock())
    assert trainer.run.await_count == 1


def test_a_night_of_sleep_is_no_stall(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.setattr(JobFinder, "seat_elsewhere", AsyncMock(return_value=8))

    async def sleep_while_training() -> None:
        events = asyncio.Queue[tuple[str, str]]()
        options = TrainerOptions(tmp_path, follow=True, min_pay=1)
        async with in_background(make_trainer(monkeypatch, options, events).run()):
            assert await events.get() == ("entered", "")
            loop = asyncio.get_running_loop()
            awake = loop.time
            monkeypatch.setattr(loop, "time", lambda: awake() + 8 * 3600)
            with pytest.raises(TimeoutError):
                await asyncio.wait_for(events.get(), 0.3)

    with asyncio.Runner(loop_factory=asyncio.SelectorEventLoop) as runner:
        runner.run(sleep_while_training())


async def test_a_join_is_repeated_until_a_lagging_endpoint_shows_it(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    join = Trainer._join
    events = asyncio.Queue[tuple[str, str]]()
    trainer = make_trainer(monkeypatch, TrainerOptions(tmp_path), events)
    monkeypatch.setattr("hydra_node.trainer.agent.lifecycle.job_state", MagicMock())
    monkeypatch.setattr(agent, "registration", MagicMock())
    monkeypatch.setattr(trainer._host.node, "admission", None)  # as on a public chain
    monkeypatch.setattr(trainer._client.history, "find", MagicMock(side_effect=[[], ["joined"]]))

    with pytest.raises(RpcUnavailableError):
        await join(trainer)
    assert events.empty()
    await join(trainer)
    assert events.get_nowait()[0] == "joined"


def test_a_hosted_job_does_not_wait_longer_for_a_large_model():
    spec = SimpleNamespace(frozen_bytes=800_000_000, parameters=2_000_000)
    clocks = certification_timing.HOSTED_TIMING, certification_timing.PUBLIC_TIMING
    hosted, public = (certification_timing.application_seconds(spec, each, duration=7 * 86_400) for each in clocks)
    assert hosted == 5 and public > 400
