"""What a member draws for replay."""

from collections import Counter

import pytest

from hydra_validator.audit.backlog import Replay, ReplaySampler, StepWork
from tests.support.validator.members import STEPS, timing_of

SAMPLES = {"large": 80, "small": 20, "idle": 0}
WORK = [StepWork(step, step.to_bytes(32), SAMPLES) for step in range(STEPS)]
MEMBERS = 100


def draws(audit_rate: float, tickets_share: float = 0.5) -> list[list[Replay]]:
    """Return what each of many members draws in a whole job, at a penalty of 600 samples."""
    timing = timing_of(audit_rate, stake=800)
    members = [ReplaySampler(timing.spec, timing.terms, tickets_share, number.to_bytes(8)) for number in range(MEMBERS)]
    return [[replay for work in WORK for replay in member.draw(work)] for member in members]


def test_contributions_are_drawn_by_their_pay_and_whole_steps_by_the_members_tickets() -> None:
    counts = Counter(replay.peer for drawn in draws(audit_rate=0.2) for replay in drawn)
    rates = {peer: count / (MEMBERS * STEPS) for peer, count in counts.items()}
    assert rates == pytest.approx({"large": 1.5 * 80 / 600, "small": 1.5 * 20 / 600, None: 0.5 * 0.2}, rel=0.1)


def test_every_member_draws_one_secret_step_however_low_the_rate() -> None:
    whole = [[replay.step for replay in drawn if replay.peer is None] for drawn in draws(audit_rate=1e-9)]
    assert {len(steps) for steps in whole} == {1} and len({steps[0] for steps in whole}) > MEMBERS / 2


def test_a_rate_of_one_replays_everything_once_and_a_rate_of_zero_nothing() -> None:
    assert draws(1.0, tickets_share=1 / 18) == [[Replay(work.step, work.record, None, 100) for work in WORK]] * MEMBERS
    assert not any(draws(0.0))
