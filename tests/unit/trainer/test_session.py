"""A session's journal, and its wait for a certificate before it exits."""

import asyncio
import errno
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import MagicMock

import pytest

from hydra_node.chain.bindings.structs import Certificate, Launch, TrainingTerms
from hydra_node.compute.engine.model import FlatModel
from hydra_node.compute.engine.workload import TrainingWorkload
from hydra_node.protocol.jobs.certified_head import Certification, CertifiedHead, Restart
from hydra_node.runner.journal import Journal, step_file
from hydra_node.runner.sandbox import JobSandbox
from hydra_node.trainer import session as sessions
from hydra_node.trainer.monitor import JobMonitor
from hydra_node.trainer.options import TrainerOptions
from hydra_node.trainer.selection import ChosenJob
from hydra_node.trainer.session import TrainingSession
from tests.support.training.digits import digits_samples
from tests.support.training.in_process_swarm import one_step
from tests.support.training.programs import digits_program

BEGUN = CertifiedHead(restarts=(Restart(0, Launch([], [], 0)),))


@pytest.fixture
def session(tmp_path: Path) -> TrainingSession:
    """A session in the first launch."""
    monitor = JobMonitor(MagicMock(), 7, lambda *_: None, Path())
    monitor.head = BEGUN
    job: Any = SimpleNamespace(
        job_id=7, terms=TrainingTerms(1, 1000, 40, 1, seats=64), spec=digits_program(steps=40, global_batch=20).spec
    )
    session = TrainingSession(
        MagicMock(peer_id="a"), monitor, ChosenJob(job, 100, JobSandbox()), TrainerOptions(tmp_path)
    )
    session._part = sessions._Participation(BEGUN)
    return session


async def test_a_pause_interrupts_the_preparation_of_a_job(
    session: TrainingSession, monkeypatch: pytest.MonkeyPatch
) -> None:
    paused = asyncio.Event()

    async def try_out_for_ever(*_: object, **__: object) -> None:
        paused.set()
        await asyncio.Event().wait()

    monkeypatch.setattr(TrainingSession, "may_train", property(lambda _: not paused.is_set()))
    monkeypatch.setattr(session._monitor, "next_poll", paused.wait)
    session._monitor.enrollment = MagicMock(seated_in={session._monitor.client.address})
    session.needs_seat = True
    sandbox = session._sandbox
    await asyncio.wait_for(session.benchmark_once_seated(MagicMock(benchmark=try_out_for_ever)), 30)
    assert sandbox.is_closed and session.needs_seat


@pytest.fixture
def workload(session: TrainingSession) -> Iterator[TrainingWorkload]:
    """A workload whose steps the session records."""
    program = digits_program(**session._job.spec.to_dict())
    with TrainingWorkload(FlatModel.of(program), digits_samples(0, 100), "a") as workload:
        workload.on_applied = partial(session._record, session._part, MagicMock(lineage=()))
        yield workload


async def test_training_continues_when_the_disk_is_full(
    workload: TrainingWorkload, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    await one_step(0, {"a": workload}, {})
    with monkeypatch.context() as patch:
        patch.setattr(Journal, "write", MagicMock(side_effect=OSError(errno.ENOSPC, "No space left on device")))
        for step in (1, 2):
            await one_step(step, {"a": workload}, {})
    await one_step(3, {"a": workload}, {})
    assert [step for step in range(4) if (tmp_path / "job-7" / "journal" / step_file(step)).exists()] == [0, 3]
    assert caplog.text.count("cannot write the journal") == 1


async def test_a_step_of_an_abandoned_launch_is_not_journaled(
    session: TrainingSession, workload: TrainingWorkload, tmp_path: Path
) -> None:
    session._part = sessions._Participation(CertifiedHead(2 * BEGUN.restarts))
    await one_step(0, {"a": workload}, {})
    assert not (tmp_path / "job-7" / "journal" / step_file(0)).exists()


async def test_the_last_member_hands_over_only_once_its_steps_are_certified(
    session: TrainingSession, workload: TrainingWorkload, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sessions, "HANDOVER_SECONDS", 0)
    await one_step(0, {"a": workload}, {})
    assert not await session.hand_over()
    session._monitor.head = CertifiedHead(BEGUN.restarts, (Certification(1, 0, Certificate(1, b"", b"", ""), 1),))
    assert await session.hand_over()
