"""The order of a member's replays, and what it certifies while they are unfinished."""

from hydra_validator.audit.backlog import Backlog, Replay, StepWork
from tests.support.validator.members import BATCH, backlog_of, timing_of

STAKE = 16 * BATCH  # a quarter of the penalty pays for three steps


def check(backlog: Backlog, steps: int, samples: dict[str, int]) -> None:
    for step in range(steps):
        backlog.on_checked(StepWork(step, bytes([step]), samples), now=0)


def held_at(backlog: Backlog, now: float) -> int | None:
    backlog.on_time(now)
    return backlog.first_held_step()


def test_a_member_that_drew_nothing_leaves_the_others_time_to_replay() -> None:
    backlog = backlog_of(timing_of(stake=STAKE))
    check(backlog, 10, {"eve": BATCH})
    assert [held_at(backlog, now) for now in (0, 3.9, 10)] == [3, 3, None]


def test_each_stake_backs_its_own_work() -> None:
    backlog = backlog_of(timing_of(stake=STAKE))
    check(backlog, 10, dict.fromkeys("abcd", BATCH // 4))
    assert held_at(backlog, 0) is None


def test_a_late_replay_or_judgment_adds_nothing_to_what_a_cheat_earns() -> None:
    backlog, drawn = backlog_of(timing_of(stake=STAKE)), Replay(2, bytes([2]), "eve", BATCH)
    backlog.add([drawn, Replay(0, bytes([0]), None, BATCH)])
    check(backlog, 10, {"eve": BATCH})
    assert held_at(backlog, 1000) == 5
    backlog.finish(drawn)
    backlog.is_judging = True
    assert held_at(backlog, 1000) == 5
    backlog.is_judging = False
    assert held_at(backlog, 1000) is None, "no certificate waits for coverage"


def test_a_slow_accusation_holds_no_step_beyond_the_end_of_work() -> None:
    timing = timing_of(stake=3 * BATCH)
    backlog = backlog_of(timing)
    check(backlog, 2, {"ann": BATCH})
    backlog.is_judging = True
    backlog.on_time(timing.longest_delay, is_closing=True)
    assert backlog.first_held_step() is None


def test_a_relay_of_identities_cannot_outrun_the_expected_replays() -> None:
    backlog = backlog_of(timing_of(stake=STAKE, window=40))
    for step in range(100):
        backlog.on_checked(StepWork(step, bytes([step]), {f"sybil {step}": BATCH}), now=0)
    assert [held_at(backlog, now) for now in (0, 5, 20)] == [23, 46, None]


def test_at_a_rate_of_one_a_step_is_held_until_it_is_replayed() -> None:
    backlog = backlog_of(timing_of(audit_rate=1.0))
    first, second = (Replay(step, bytes([step]), None, BATCH) for step in range(2))
    backlog.add([first, second])
    check(backlog, 2, {"ann": BATCH})
    assert held_at(backlog, 0) == 0
    backlog.finish(first)
    assert held_at(backlog, 0) == held_at(backlog, 10**6) == 1


def test_contributions_come_first_and_a_restart_removes_none() -> None:
    backlog, single = backlog_of(timing_of()), Replay(1, b"1", "eve", 1)
    backlog.add([Replay(0, b"0", None, BATCH), single])
    backlog.on_resumed(0)
    assert backlog.next_replay() == single


def test_a_backlog_ends_where_it_would_outlast_half_a_window() -> None:
    backlog = backlog_of(timing_of(window=6))
    for step in range(3):
        assert not backlog.is_full
        backlog.add([Replay(step, bytes([step]), None, BATCH)])
    assert backlog.is_full
