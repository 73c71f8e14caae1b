"""Job selection with `--job auto`."""

import asyncio
import threading
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import AsyncMock, MagicMock

import pytest

from hydra_node.chain.amounts import HYDRA_TOKEN
from hydra_node.chain.bindings.events import Certified, JobOpened, JobUpdated, Seated, TrainerJoined, TrainingOpened
from hydra_node.chain.bindings.structs import Certificate, TrainingTerms
from hydra_node.chain.enums import Kind, State
from hydra_node.ipfs.errors import MalformedNodeError
from hydra_node.p2p.identity import Identity
from hydra_node.p2p.tasks import in_background
from hydra_node.protocol.jobs.registration import MAX_WASTED_OFFERS, RegistrationError, require_stake
from hydra_node.trainer import selection
from hydra_node.trainer.monitor import RETRY_SECONDS
from hydra_node.trainer.options import TrainerOptions
from hydra_node.trainer.seat_search import SeatSearch
from hydra_node.trainer.selection import (
    MAX_RETRY_SECONDS,
    JobFinder,
    open_jobs,
    require_feasible,
    require_worthwhile,
)
from tests.support.events import FakeHistory, fast_poller

ME = Identity.generate()
STEPS = 100


def chain(*, states: dict[int, State], joined: dict[int, bytes], reached: dict[int, int]) -> Any:
    """Fake a chain from each job's state, the peer key that `joined` it and its certified steps (`reached`)."""
    history = FakeHistory()
    for job, state in states.items():
        history.emit(JobOpened, job_id=job, kind=Kind.TRAINING)
        history.emit(TrainingOpened, job_id=job, trainers=[], terms=TrainingTerms(1, 1, STEPS, 2, seats=4))
        history.emit(JobUpdated, job_id=job, job=SimpleNamespace(state=state))
    for job, key in joined.items():
        history.emit(TrainerJoined, job_id=job, trainer="0xMe", peer_key=key)
        history.emit(Seated, job_id=job, trainers=["0xMe"], taken=[True])
    for job, step in reached.items():
        history.emit(Certified, job_id=job, certificate=Certificate(step, b"", b"", ""))

    return SimpleNamespace(
        address="0xMe",
        currency=HYDRA_TOKEN,
        history=history,
        poller=fast_poller(),
        rpc=SimpleNamespace(host_key=None),
        deployment=SimpleNamespace(chain_id=1),
        training=SimpleNamespace(address="0xRegistry"),
    )


def test_jobs_in_progress_come_before_newer_jobs() -> None:
    states = dict.fromkeys(range(1, 7), State.ACTIVE) | {3: State.SETTLED}
    stranger = Identity.generate().public_key
    joined = {1: ME.public_key, 2: ME.public_key, 3: ME.public_key, 4: stranger}
    client = chain(states=states, joined=joined, reached={1: STEPS - 1, 2: STEPS})
    first, *equally_empty, last = open_jobs(client, ME, SeatSearch(client.address))
    assert (first, sorted(equally_empty), last) == (1, [4, 5, 6], 2)


@pytest.mark.parametrize(
    ("change", "message"),
    [
        ({"validator_fee": 11}, "for its 100 samples"),
        ({"min_trainers": 65}, "at most 64"),
        ({"canceled_at": 1}, "open for trainers"),
        ({"work_end": 60}, "open for trainers"),
        ({"work_end": 90 * 86_400}, "may hold the stake"),
        ({"work_end": 605}, "for a step"),
        ({"rate_per_sample": 0}, "--min-pay"),
        ({"allocated": 1}, "unallocated"),
    ],
)
def test_unsuitable_jobs_are_refused(change: dict[str, int], message: str, monkeypatch: pytest.MonkeyPatch) -> None:
    job = SimpleNamespace(reward=110, validator_fee=10, work_end=9000, duration=9000, window=600, ended_at=0)
    vars(job).update(canceled_at=0, rate_per_sample=1, min_trainers=1, steps=10, stake=9, active=9, allocated=0)
    client = chain(states={}, joined={}, reached={})
    client.history.emit(JobUpdated, job_id=1, job=job)
    client.history.emit(TrainingOpened, job_id=1, terms=job, trainers=[])
    client.command = str
    monkeypatch.setattr("hydra_node.protocol.jobs.registration.last_phase", lambda *_: "closed")

    def check() -> None:
        require_feasible(client, 1, 100)
        require_stake(client, 1, job.active - job.allocated)
        require_worthwhile(client, 1, 10, 1.0, 3600)

    check()
    vars(job).update(change)
    with pytest.raises(RegistrationError, match=message):
        check()


def test_a_member_of_a_hosted_network_takes_a_long_job_that_pays_next_to_nothing(tmp_path: Path) -> None:
    job = SimpleNamespace(work_end=60 * 86_400, duration=60 * 86_400, window=600, ended_at=0, canceled_at=0)
    client = chain(states={}, joined={}, reached={})
    client.rpc.host_key = bytes(32)
    client.history.emit(JobUpdated, job_id=1, job=job)
    client.history.emit(TrainingOpened, job_id=1, terms=TrainingTerms(1, 1, STEPS, 1, seats=4), trainers=[])
    require_worthwhile(client, 1, 10, 0.01, TrainerOptions(tmp_path).least_hourly_pay(client))


def test_a_skipped_job_is_retried_ever_less_often(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(selection, "time", SimpleNamespace(monotonic=lambda: 0.0))
    finder = JobFinder(MagicMock(), MagicMock(), MagicMock(), MagicMock())

    def delay(job: int, spent: float) -> float:
        finder.defer(job, spent)
        return finder.retry_at[job]

    assert [delay(1, 50) for _ in range(5)] == [500, 1000, 2000, MAX_RETRY_SECONDS, MAX_RETRY_SECONDS]
    assert {delay(2, 0) for _ in range(2000)} == {RETRY_SECONDS}, "an offline sponsor may return at any moment"
    assert delay(3, 1000) == 10_000, "a job must not take over a tenth of the trainer's time"


async def test_a_malformed_job_is_named_once_and_never_tried_again(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    monkeypatch.setattr(selection, "open_jobs", lambda *_: [7])
    monkeypatch.setattr(selection, "load_spec", MagicMock(side_effect=MalformedNodeError("it is no file")))
    finder = JobFinder(MagicMock(), MagicMock(), TrainerOptions(tmp_path), report := MagicMock())
    for now in (0.0, 1e9):
        monkeypatch.setattr(selection, "time", SimpleNamespace(monotonic=lambda now=now: now))
        assert await finder._first_suitable() is None
    assert [call.args[0].message for call in report.call_args_list] == ["skipping job 7: it is no file"]


async def test_no_job_is_taken_outside_the_hours_and_the_reason_is_shown(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    monkeypatch.setattr(JobFinder, "_first_suitable", search := AsyncMock(side_effect=[None, job := MagicMock()]))
    availability, reports = MagicMock(), list[tuple[str, int]]()
    availability.current_pause_reason.side_effect = ["it is late", "it is late", "", ""]
    options = TrainerOptions(tmp_path, pause_reason=availability.current_pause_reason, follow=True)
    finder = JobFinder(
        MagicMock(),
        chain(states={}, joined={}, reached={}),
        options,
        lambda event: reports.append((event.message, search.await_count)),
    )
    assert await finder.next_job() is job
    assert reports == [("taking no job while it is late", 0), ("waiting for a training job", 1)]


async def test_a_pause_interrupts_the_trial_of_a_job(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    test_ended = threading.Event()
    monkeypatch.setattr(selection, "open_jobs", lambda *_: [7])
    monkeypatch.setattr(selection, "load_spec", lambda *_: test_ended.wait())
    reason, attended = MagicMock(return_value=""), asyncio.Queue[set[int]]()
    options = TrainerOptions(tmp_path, pause_reason=reason, follow=True)
    finder = JobFinder(
        MagicMock(),
        chain(states={}, joined={}, reached={}),
        options,
        MagicMock(),
        lambda jobs: attended.put_nowait(set(jobs)),
    )

    async def search() -> None:
        await finder.next_job()

    try:
        async with asyncio.timeout(30), in_background(search()):
            assert await attended.get() == {7}
            reason.return_value = "the computer is on battery power"
            assert await attended.get() == set()
            reason.return_value = ""
            assert await attended.get() == {7}
    finally:
        test_ended.set()


def test_a_job_that_offers_this_wallet_no_more_seats_is_skipped_before_its_download() -> None:
    client = chain(states={1: State.ACTIVE}, joined={}, reached={})
    for _ in range(MAX_WASTED_OFFERS):
        client.history.emit(Seated, job_id=1, trainers=[client.address], taken=[False])
    with pytest.raises(RegistrationError, match="turned down"):
        JobFinder(MagicMock(), client, MagicMock(), MagicMock())._check_before_download(1, MagicMock())
