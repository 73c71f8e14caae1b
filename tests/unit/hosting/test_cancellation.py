"""Which notices a host can cut short, and what remains known of the first cancellation."""

from hydra_node.chain.bindings.events import JobUpdated
from hydra_node.chain.contracts.lifecycle import first_canceled_at
from hydra_node.chain.enums import Kind
from hydra_node.hosting.cancellation import has_long_notice
from tests.support.events import FakeHistory
from tests.unit.dashboard.test_pages import job


def test_only_a_canceled_job_with_over_a_minute_of_notice_left_is_cut_short():
    canceled = job(Kind.TRAINING, canceled_at=2000, work_end=8000)
    assert has_long_notice(canceled, 2000) and has_long_notice(canceled, 7939) and not has_long_notice(canceled, 7940)
    assert not has_long_notice(job(Kind.TRAINING, canceled_at=0, work_end=8000), 2000)
    assert not has_long_notice(job(Kind.TRAINING, canceled_at=2000, ended_at=2000, work_end=8000), 2000)


def test_the_operators_notice_does_not_hide_when_the_sponsor_canceled():
    history = FakeHistory()
    history.emit(JobUpdated, job_id=1, job=job(Kind.TRAINING, canceled_at=0))
    assert first_canceled_at(history, 1) == 0
    for time in (2000, 2060):
        history.emit(JobUpdated, job_id=1, job=job(Kind.TRAINING, canceled_at=time))
    assert first_canceled_at(history, 1) == 2000
