"""When a following trainer looks for jobs."""

from pathlib import Path
from types import SimpleNamespace
from unittest.mock import AsyncMock, MagicMock

import pytest

from hydra_node.roles.trainer import agent
from hydra_node.roles.trainer.agent import JOB_RETRY_SECONDS, MAX_RETRY_SECONDS, SharedState, Trainer, TrainerOptions


def test_a_skipped_job_is_retried_ever_less_often(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(agent, "time", SimpleNamespace(monotonic=lambda: 0.0))
    shared = SharedState()

    def delay(job: int, spent: float) -> float:
        shared.defer(job, spent)
        return shared.retry_at[job]

    assert [delay(1, 50) for _ in range(5)] == [500, 1000, 2000, MAX_RETRY_SECONDS, MAX_RETRY_SECONDS]
    assert {delay(2, 0) for _ in range(2000)} == {JOB_RETRY_SECONDS}, "an offline sponsor may return at any moment"
    assert delay(3, 1000) == 10_000, "a job must not take over a tenth of the trainer's time"


async def test_no_job_is_taken_outside_the_hours_and_the_reason_is_shown(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    monkeypatch.setattr(agent, "POLL_SECONDS", 0)
    monkeypatch.setattr(Trainer, "_open_job", search := AsyncMock(side_effect=[None, job := MagicMock()]))
    availability, reports = MagicMock(), list[tuple[str, int]]()
    availability.current_pause_reason.side_effect = ["it is late", "it is late", "", ""]
    options = TrainerOptions(tmp_path, availability=availability, follow=True)
    trainer = Trainer(MagicMock(), MagicMock(), options, lambda _, text, __: reports.append((text, search.await_count)))
    assert await trainer._find_job() is job
    assert reports == [("taking no job while it is late", 0), ("waiting for a training job", 1)]
