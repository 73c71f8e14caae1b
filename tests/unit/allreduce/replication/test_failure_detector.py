"""Silent members are suspected, but only if they were expected to send heartbeats."""

from types import SimpleNamespace

from hydra_node.allreduce.core.record import MembershipView
from hydra_node.allreduce.options import CollectiveOptions
from hydra_node.allreduce.replication.failure_detector import FailureDetector

VIEW = MembershipView(2, ("leader", "newcomer"), (1, 2))


def silent_for(seconds: int) -> tuple[FailureDetector, SimpleNamespace]:
    context = SimpleNamespace(options=CollectiveOptions(), me="newcomer", down=set())
    failure_detector = FailureDetector(context)
    failure_detector.enter(VIEW, 0.0)
    for half in range(2 * seconds + 1):
        failure_detector.advance_clock(half / 2)
    return failure_detector, context


def test_silent_member_is_suspected() -> None:
    failure_detector, context = silent_for(10)
    assert failure_detector.check_timeouts(VIEW, 10.0)
    assert context.down == {"leader"}


def test_silence_before_becoming_a_voter_is_ignored() -> None:
    failure_detector, context = silent_for(10)
    failure_detector.reset(10.0)
    assert not failure_detector.check_timeouts(VIEW, 10.0)
    assert not context.down


def test_long_partition_does_not_inflate_the_timeout() -> None:
    failure_detector, context = silent_for(10)
    failure_detector.check_timeouts(VIEW, 10.0)
    for half in range(20, 31):
        failure_detector.advance_clock(half / 2)
        failure_detector.observe("leader", half / 2)
        failure_detector.observe_incarnation(VIEW, "leader", 1)
    assert not context.down
    for half in range(31, 35):
        failure_detector.advance_clock(half / 2)
    assert failure_detector.check_timeouts(VIEW, 17.0) and context.down == {"leader"}


def test_rejoined_member_gets_the_default_timeout() -> None:
    failure_detector, context = silent_for(0)
    failure_detector.enter(MembershipView(3, ("newcomer",), (2,)), 1.0)
    for half in range(2, 18):
        failure_detector.advance_clock(half / 2)
        if half % 6 == 0:
            failure_detector.observe("leader", half / 2)
    failure_detector.enter(MembershipView(4, ("newcomer", "leader"), (2, 3)), 9.0)
    for half in range(18, 23):
        failure_detector.advance_clock(half / 2)
        failure_detector.observe("leader", half / 2)
    for half in range(23, 26):
        assert not failure_detector.check_timeouts(VIEW, 12.0)
        failure_detector.advance_clock(half / 2)
    assert failure_detector.check_timeouts(VIEW, 12.5) and context.down == {"leader"}
