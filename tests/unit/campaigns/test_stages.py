"""The state machine of commit and reveal, for every combination of facts."""

from dataclasses import fields
from itertools import product

import pytest

from hydra_node.campaigns.stages import Facts, NextStep, Stage, progress

FLAGS = [each.name for each in fields(Facts) if each.default is False]
EVERY = [
    Facts(now=now, deadline=10, **dict(zip(FLAGS, values, strict=True)))
    for now in (9, 10)
    for values in product((False, True), repeat=len(FLAGS))
]
REVEALED = "is_committed is_final is_revealed"


@pytest.mark.parametrize(
    ("now", "flags", "stage", "step"),
    [
        (9, "", Stage.QUEUED, NextStep.COMMIT),
        (10, "", Stage.FAILED, NextStep.NONE),
        (9, "has_ended", Stage.FAILED, NextStep.NONE),
        (9, "is_refused", Stage.FAILED, NextStep.NONE),
        (9, "is_withdrawn", Stage.REVOKED, NextStep.ERASE),
        (9, "is_committed", Stage.COMMITTED, NextStep.AWAIT_FINALITY),
        (9, "is_committed is_final", Stage.COMMITTED, NextStep.REVEAL),
        (9, "is_committed is_final is_refused", Stage.COMMITTED, NextStep.REVEAL),  # somebody else has sent it first
        (10, "is_committed is_final", Stage.MISSED, NextStep.NONE),
        (9, "is_committed is_final is_withdrawn", Stage.COMMITTED, NextStep.REVOKE),
        (9, "is_committed is_final is_withdrawn is_revoked is_deferred", Stage.COMMITTED, NextStep.REVEAL),
        (10, REVEALED, Stage.REVEALED, NextStep.SERVE),
        (10, f"{REVEALED} is_revoked", Stage.REVOKED, NextStep.ERASE),
        (10, f"{REVEALED} is_revoked is_deferred has_result", Stage.SCORED, NextStep.COLLECT),
        (10, f"{REVEALED} has_result has_ended", Stage.SCORED, NextStep.COLLECT),
        (10, f"{REVEALED} has_result has_ended is_withdrawn", Stage.SCORED, NextStep.REVOKE),
        (10, f"{REVEALED} has_ended", Stage.UNSCORED, NextStep.COLLECT),
    ],
)
def test_stage_and_next_step(now: int, flags: str, stage: Stage, step: NextStep) -> None:
    assert progress(Facts(now=now, deadline=10, **dict.fromkeys(flags.split(), True))) == (stage, step)


def test_data_is_revealed_only_once_in_time_and_behind_a_final_commitment() -> None:
    for facts in (each for each in EVERY if progress(each).step is NextStep.REVEAL):
        assert facts.is_committed and facts.is_final and not facts.is_revealed and facts.now < facts.deadline


def test_no_bond_is_paid_twice_or_for_what_was_withdrawn() -> None:
    for facts in (each for each in EVERY if progress(each).step is NextStep.COMMIT):
        assert not (facts.is_committed or facts.is_withdrawn or facts.is_refused)


def test_only_withdrawn_data_is_erased() -> None:
    assert all(each.is_withdrawn or each.is_revoked for each in EVERY if progress(each).step is NextStep.ERASE)
