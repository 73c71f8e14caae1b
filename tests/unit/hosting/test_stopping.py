"""When a host stops a job for a withdrawal, what it records, and which exports it keeps for the jobs that follow."""

from dataclasses import replace

import pytest

from hydra_node.chain.bindings.events import Certified, JobOpened, JobUpdated, TrainingOpened
from hydra_node.chain.bindings.structs import Certificate
from hydra_node.chain.enums import Kind
from hydra_node.hosting.ended_jobs.stopping import BATCH_SECONDS, can_train, clear_up, is_due, record_stop
from hydra_node.jobs.stopped import StoppedJob, StopState, last_model_folder, load_stopped_job
from tests.support.events import FakeHistory
from tests.unit.dashboard.test_pages import TRAINING, job


def chain(**jobs):
    """Return a history with jobs of ten steps, given the changed fields of each under a name such as `job2`."""
    history = FakeHistory()
    for name, changed in jobs.items():
        number = int(name.removeprefix("job"))
        history.emit(JobOpened, job_id=number, kind=Kind.TRAINING)
        history.emit(TrainingOpened, job_id=number, terms=replace(TRAINING, steps=10))
        history.emit(JobUpdated, job_id=number, job=job(Kind.TRAINING, **changed))
    return history


def stop(home, number, state, follow_up=0):
    StoppedJob(number=number, stopped_at=1, state=state, follow_up=follow_up).save(home)
    folder = last_model_folder(home, number)
    folder.mkdir(parents=True, exist_ok=True)
    return folder


def test_a_job_goes_on_for_half_an_hour_even_if_the_clock_is_set_back():
    assert not is_due(None, 10**9) and not is_due(5000, 5000 + BATCH_SECONDS - 1) and not is_due(5000, 4990)
    assert is_due(5000, 5000 + BATCH_SECONDS) and is_due(10**9, 5000)


def test_only_a_job_that_can_take_more_steps_is_stopped():
    history = chain(
        job1={}, job2={"ended_at": 9}, job3={}, job4={"work_end": 50}, job5={"started_at": 0, "work_end": 0}
    )
    history.emit(Certified, job_id=3, launch=1, certificate=Certificate(10, b"", b"", ""))
    history.now = 50
    assert [number for number in range(1, 6) if can_train(history, number)] == [1, 5]


def test_only_a_job_that_its_owner_has_not_canceled_gets_a_follow_up(tmp_path):
    history = chain(job1={}, job2={}, job3={"canceled_at": 7})
    for now in (100, 200):
        for number in (1, 2, 3):
            record_stop(tmp_path, history, number, now, is_owners=number != 2)
    first, second, third = (load_stopped_job(tmp_path, number) for number in (1, 2, 3))
    assert (first.state, first.stopped_at, second.state) == (StopState.WAITING, 100, StopState.LEFT_TO_MEMBER)
    assert third is None


@pytest.mark.parametrize(
    ("follow_up", "its_state", "is_kept"),
    [
        ({}, None, True),
        (None, None, True),  # it is newer than the history
        ({"ended_at": 9}, StopState.WAITING, True),
        ({"ended_at": 9}, StopState.FAILED, False),
        ({"ended_at": 9}, None, False),
    ],
)
def test_an_export_stays_while_a_job_may_yet_start_from_it(tmp_path, follow_up, its_state, is_kept):
    folder = stop(tmp_path, 1, StopState.CONTINUED, follow_up=2)
    if its_state:
        stop(tmp_path, 2, its_state)
    clear_up(tmp_path, chain(job1={"ended_at": 5}, **{} if follow_up is None else {"job2": follow_up}))
    assert folder.exists() == is_kept


def test_a_job_of_a_former_chain_gets_no_follow_up_and_says_so(tmp_path):
    folder = stop(tmp_path, 2, StopState.WAITING)
    clear_up(tmp_path, chain(job101={}))
    assert "start a new job yourself" in load_stopped_job(tmp_path, 2).describe() and not folder.exists()
