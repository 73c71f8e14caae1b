"""When a host cuts short the notice of a canceled job."""

import pytest

from hydra_node.chain.bindings.events import Certified, JobUpdated, Restarted
from hydra_node.chain.contracts.lifecycle import first_canceled_at
from hydra_node.chain.enums import Kind
from hydra_node.hosting.ended_jobs.idle_notice import is_idle
from tests.support.events import FakeHistory
from tests.unit.dashboard.test_pages import job

LAUNCHED_AT, CANCELED_AT, NOTICE_END = 100, 2000, 8000


def history_of(certified_at, **changed):
    history = FakeHistory()
    history.emit(Restarted, job_id=1, timestamp=LAUNCHED_AT)
    for time in certified_at:
        history.emit(Certified, job_id=1, timestamp=time)
    state = {"canceled_at": CANCELED_AT, "work_end": NOTICE_END} | changed
    history.emit(JobUpdated, job_id=1, job=job(Kind.TRAINING, **state))
    return history


def idle_times(history):
    """Return the times at which the job counts as idle."""
    times = []
    for history.now in range(CANCELED_AT, NOTICE_END + 100):
        if is_idle(history, 1):
            times.append(history.now)
    return times


@pytest.mark.parametrize(
    ("certified_at", "first"),
    [
        pytest.param([], 2060, id="no step yet"),
        pytest.param([1900, 1930, 1960, 1990], 2060, id="a long download at the start is forgotten"),
        pytest.param([1930, 1960, 1990, 2020, 2050], 2110, id="certificates during the notice"),
        pytest.param([1000, 1300, 1600, 1900], 2600, id="slow steps"),
        pytest.param([1930, 1960, 1990, 2040, 2045], 2145, id="a validator that slows down"),
    ],
)
def test_a_canceled_job_is_idle_from_when_its_certificates_have_ceased_until_a_short_notice_gains_nothing(
    certified_at, first
):
    assert idle_times(history_of(certified_at)) == list(range(first, NOTICE_END - 60))


@pytest.mark.parametrize("changed", [{"canceled_at": 0}, {"ended_at": CANCELED_AT}, {"work_end": CANCELED_AT + 120}])
def test_a_job_that_runs_has_ended_or_ends_soon_is_left_alone(changed):
    assert not idle_times(history_of([1900, 1930, 1960, 1990], **changed))


def test_the_operators_notice_does_not_hide_when_the_sponsor_canceled():
    history = history_of([], canceled_at=0)
    assert first_canceled_at(history, 1) == 0
    for time in (CANCELED_AT, CANCELED_AT + 60):
        history.emit(JobUpdated, job_id=1, job=job(Kind.TRAINING, canceled_at=time))
    assert first_canceled_at(history, 1) == CANCELED_AT
