"""Results over several rounds: late evidence, retention, deadlines and rollbacks."""

from dataclasses import replace

import numpy as np
import pytest
from msgspec import structs

from hydra_node.collective.protocol.ruling import Ruling
from hydra_node.curves import Point, StepMetrics
from hydra_node.training.engine.state import TrainState
from tests.support.validator.audit_rounds import DAY, JOB, RATE, STAKE, Audits
from tests.support.validator.training_round import Swarm, identities, program, wallet_of
from tests.unit.validator.audit.test_replay import ANN, BEN, DATA, EVE, scaled, settled, trained


@pytest.mark.parametrize("hide", ["document", "contributions"])
@pytest.mark.parametrize("ending", ["returns", "cheated", "stays away"])
def test_a_trainer_that_goes_offline_after_posting_is_judged_when_it_returns(hide: str, ending: str) -> None:
    swarm = trained(spoil=scaled(-1 if ending == "cheated" else 1))
    audits = Audits.of(swarm, audit_rate=0.2).post_all(swarm, but=EVE)
    audits.post(swarm.segment(EVE), hide=hide)
    assert not audits.settle().last and (audits.pay(ANN), audits[EVE].unpaid) == (32 * RATE, {"missing": 32})
    audits.update(time=audits.facts.time + DAY - 2)
    assert not audits.audit().changes_anything, "no empty rounds, and a full day of notice"
    audits.restart()
    if ending != "stays away":
        audits.hidden.clear()
    assert audits.settle(5).last
    assert audits.pay(EVE) == (32 * RATE if ending == "returns" else 0)
    assert audits.facts.banned == ({EVE} if ending == "cheated" else set())


def test_retained_evidence_does_not_grow_with_an_absent_trainer_and_open_pay_periods() -> None:
    swarm = trained(4, 64)
    audits, sizes = Audits.of(swarm, audit_rate=0.01), []
    swarm.change_view((EVE,))
    swarm.train(60)
    for first in range(0, 60, 4):
        assert audits.post_all(swarm, first, first + 3, but=EVE).settle(DAY).total == 0
        sizes.append(sum(map(len, audits.files.values())))
    assert max(sizes) < sizes[1] + audits.width and not audits.document.ejected
    audits.restart()
    audits.post(swarm.segment(EVE, 0, 3))
    assert audits.post_all(swarm, 60, but=EVE).settle().total == 64 * 12 * RATE


def test_a_trainer_that_keeps_working_without_evidence_is_ejected_unslashed() -> None:
    swarm = trained(of=12)
    audits = Audits.of(swarm)
    for first in (0, 4):
        assert not audits.document.ejected
        assert not audits.post_all(swarm, first, first + 3, but=EVE).settle(2 * DAY).penalties
    assert audits.document.ejected == (wallet_of(EVE),)


def test_a_cheater_keeps_settled_pay_and_is_named_until_it_is_slashed() -> None:
    swarm = trained(of=12, spoil=scaled(-1, 6))
    audits = Audits.of(swarm)
    audits.post_all(swarm, 0, 3).settle()
    assert audits.post_all(swarm, 4, 7).settle(slash=False).penalties == [int(wallet_of(EVE), 16)]
    assert audits.audit().changes_anything and audits.settle().penalties
    assert not audits.audit().changes_anything and audits.pay(EVE) == 16 * RATE


def test_a_job_stays_open_until_all_penalties_fit(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("hydra_validator.audit.settlement.MAX_PENALTIES", 2)
    audits = settled(trained(spoil=lambda _step, _peer, vector: -vector))
    assert len(audits.facts.banned) == 2 and audits.settle().last and len(audits.facts.banned) == 3


def test_rewards_never_exceed_the_escrow() -> None:
    swarm = trained()
    audits = Audits.of(swarm).post_all(swarm)
    audits.update(job=replace(JOB, reward=JOB.validator_fee + 100))
    assert audits.settle().total == 99


def test_a_canceled_job_closes_once_its_trainers_have_left() -> None:
    audits = settled(trained(4), audit_rate=0.01)
    audits.update(job=replace(JOB, cancelled_at=5))
    assert not audits.audit().changes_anything
    audits.update(left=audits.facts.view)
    result = audits.settle()
    assert (result.last, result.total) == (True, 4 * 12 * RATE) and audits.document.model


def test_a_lone_trainer_with_a_false_state_is_slashed_and_earns_nothing() -> None:
    swarm = Swarm(program(audit_rate=0.02), DATA, identities(1), lambda _step, _peer, vector: 0 * vector)
    swarm.state.parameters += np.float32(1)
    swarm.train(8)
    audits = Audits.of(swarm).post_all(swarm)
    result = audits.settle()
    assert (result.total, result.rollback, result.last, audits.facts.banned) == (0, True, False, {ANN})


@pytest.mark.parametrize(("voided", "compensation"), [(3, 3 * 8 * RATE), (8, STAKE // 2)])
def test_a_founder_pays_for_its_false_state_and_training_resumes(voided: int, compensation: int) -> None:
    swarm = trained(4, 12)
    swarm.take_over(swarm.identities[2])
    swarm.state.parameters += np.float32(0.1)
    swarm.change_view(())
    swarm.train(voided)
    audits = Audits.of(swarm).post_all(swarm, 0, 5)
    audits.take_over(EVE, before_posts=True)
    assert audits.settle().rollback and (audits.document.steps, audits.facts.banned) == (4, {EVE})
    audits.post_all(swarm, 6, but=EVE)  # the followers kept working until the rollback was final
    state = TrainState.from_bytes(swarm.program, audits.files[audits.document.checkpoint])
    resumed = Swarm(swarm.program, DATA, identities(2), swarm=audits.facts.swarm, start=state, rollbacks=1)
    resumed.train(8)
    audits.update(ruling=Ruling(anchor=frozenset(resumed.peers)))
    result = audits.post_all(resumed, 4).settle()
    assert result.last and result.compensation == compensation and audits.pay(EVE) == 0
    assert audits.pay(ANN) == audits.pay(BEN) == (16 + 48) * RATE + compensation // 2


def test_a_founder_that_may_have_received_the_false_state_is_ejected_unslashed() -> None:
    swarm = trained(2)
    swarm.change_view((EVE,))
    swarm.train(2)
    swarm.change_view(())
    swarm.take_over(swarm.identities[2])
    swarm.state.parameters += np.float32(0.1)
    swarm.train(2)
    audits = Audits.of(swarm).post_all(swarm)
    audits.take_over(EVE, before_posts=True)
    assert audits.settle().rollback and not audits.facts.banned
    assert (audits.document.ejected, audits.pay(EVE)) == ((wallet_of(EVE),), 8 * RATE)


def test_an_anchored_view_in_which_anyone_may_have_been_misled_is_ejected_unslashed() -> None:
    swarm = trained(0)
    swarm.state.parameters += np.float32(1)
    swarm.train(2)
    audits = Audits.of(swarm).post_all(swarm)
    result = audits.settle()
    assert (result.rollback, result.total, result.penalties, len(audits.document.ejected)) == (True, 0, [], 3)


def test_a_takeover_cannot_void_verified_steps() -> None:
    audits, swarm = settled(trained(4)), trained(2)
    swarm.take_over(swarm.identities[2])
    swarm.train(6)
    audits.post(swarm.segment(EVE, 2))
    assert not audits.audit().found.rollback, "the chain knows no such takeover"
    audits.take_over(EVE, before_posts=True)
    result = audits.settle()
    assert (result.rollback, result.total, result.penalties, audits.document.steps) == (True, 48 * RATE, [], 4)


def test_an_idle_view_is_rolled_back_only_if_others_are_waiting() -> None:
    audits = Audits.of(trained(0))
    audits.update(time=11 * DAY)
    assert not audits.audit().changes_anything
    audits.update(view=frozenset([EVE]), time=9 * DAY)
    assert not audits.audit().changes_anything
    assert audits.settle(2 * DAY).rollback and audits.document.ejected == (wallet_of(EVE),)
    assert not audits.facts.banned and not audits.audit().changes_anything


def test_results_carry_the_loss_that_trainers_without_an_offence_reported() -> None:
    swarm = trained(spoil=scaled(-1))
    for peer, loss in ((ANN, 10), (BEN, 20), (EVE, 999)):
        swarm.entries[peer] = [structs.replace(each, metrics=StepMetrics(loss)) for each in swarm.entries[peer]]
    audits = Audits.of(swarm)
    audits.post_all(swarm, 0, 3).settle()
    audits.post_all(swarm, 4).settle()
    assert audits.document.curves.loss == tuple(Point(step + 1, 15) for step in range(swarm.job.steps))
