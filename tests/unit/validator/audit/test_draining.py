"""A canceled job's notice is cut only on the word of every trainer that could hold an unchecked step."""

from dataclasses import replace

import pytest

from hydra_node.protocol.jobs.registration import JoinedTrainers
from hydra_node.runner.journal import JournalStatus, PeerActivity
from hydra_validator.audit.draining import FinalClaims

LEAD = 16
SEATED = JoinedTrainers(wallets={"ann": "0xa", "ben": "0xb"}, seated_in={"0xa": 0, "0xb": 0})
UNSEATED = replace(SEATED, unseated_at={"0xb": 3})
STOPPED = JournalStatus(PeerActivity.SERVING, launch=1, steps=3)
AHEAD = JournalStatus(PeerActivity.SERVING, launch=1, steps=9)


def heard(*polls):
    claims = FinalClaims(LEAD)
    for statuses in polls:
        claims.on_statuses(statuses)
    return claims


def test_an_answer_holds_after_its_trainer_has_gone():
    assert heard({"ann": STOPPED}, {"ben": STOPPED}, {}).end_at(1, 3, SEATED)
    assert not heard({"ann": STOPPED, "ben": AHEAD}, {"ann": STOPPED}, {}).end_at(1, 3, SEATED)
    assert heard({"ann": STOPPED, "ben": AHEAD}, {}).end_at(1, 9, SEATED)


@pytest.mark.parametrize("enrollment", [SEATED, UNSEATED], ids=["with a seat", "that has just lost its seat"])
@pytest.mark.parametrize("ben", [{}, {"ben": AHEAD}, {"ben": JournalStatus(PeerActivity.TRAINING, 1, 3)}])
def test_one_trainer_that_is_silent_ahead_or_at_work_keeps_the_notice(enrollment, ben):
    assert not heard({"ann": STOPPED} | ben).end_at(1, 3, enrollment)


def test_nobody_waits_for_a_trainer_whose_steps_could_not_be_certified():
    only_ann = heard({"ann": STOPPED, "stranger": AHEAD})
    assert not only_ann.end_at(1, 3 + LEAD, UNSEATED) and only_ann.end_at(1, 4 + LEAD, UNSEATED)
    assert only_ann.end_at(1, 3, replace(SEATED, expelled=frozenset({"0xb"})))
    assert heard({"ann": STOPPED, "ben": AHEAD}).end_at(2, 3, SEATED)


def test_a_trainer_that_has_left_need_not_answer_but_its_steps_count():
    left = replace(SEATED, left=frozenset({"0xb"}))
    assert heard({"ann": STOPPED}).end_at(1, 3, left)
    assert not heard({"ann": STOPPED, "ben": AHEAD}).end_at(1, 3, left)
