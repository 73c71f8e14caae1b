"""Audits pay honest work, convict only on proof, and trust no posted record."""

import subprocess
import sys
from typing import Any
from unittest.mock import Mock

import numpy as np
import pytest
from msgspec.structs import replace as forge

from hydra_node.collective.protocol import record
from hydra_node.collective.protocol.record import StepRecord
from hydra_node.collective.tensor import vectors
from hydra_node.storage.errors import ContentNotFoundError
from hydra_node.training.data.sampler_state import SamplerState
from hydra_node.training.data.samples import InvalidSamplesError, LazySamples, Samples
from tests.support.paths import ROOT
from tests.support.validator import training_round
from tests.support.validator.audit_rounds import DAY, RATE, Audits
from tests.support.validator.training_round import Swarm, identities, program, samples, wallet_of

DATA = samples()
ANN, BEN, EVE = (str(identity.peer_id) for identity in identities(3))  # EVE owns the only shard of so small a model


def trained(steps: int = 8, of: int = 8, **options: Any) -> Swarm:
    swarm = Swarm(program(steps=of), DATA, identities(3), **options)
    swarm.train(steps)
    return swarm


def settled(swarm: Swarm, **changes: Any) -> Audits:
    audits = Audits.of(swarm, **changes).post_all(swarm)
    audits.settle()
    return audits


def scaled(factor: float, first: int = 0) -> Any:
    return lambda step, peer, vector: vector * np.float32(factor) if peer == EVE and step >= first else vector


@pytest.mark.parametrize(("rate", "verdict"), [(1.0, "verified"), (0.0, "undrawn")])
def test_honest_work_is_paid_in_one_round(rate: float, verdict: str) -> None:
    swarm = trained()
    audits = Audits.of(swarm, audit_rate=rate).post_all(swarm)
    result = audits.settle()
    assert (result.total, result.last, result.penalties) == (8 * 12 * RATE, True, [])
    assert audits.verdicts() == {verdict: 24} and list(audits.files) == [audits.document.model]


@pytest.mark.parametrize("factor", [-1, 1 + 2**-23, 0, np.nan])
def test_a_false_gradient_convicts_only_its_sender(factor: float) -> None:
    audits = settled(trained(4, spoil=scaled(factor, 3)))
    assert audits[EVE].verdicts.items() >= {"verified": 3, "contradicted": 1}.items()
    assert audits.facts.banned == {EVE} and [audits.pay(peer) for peer in (ANN, EVE)] == [16 * RATE, 0]


def test_a_gradient_from_another_state_forfeits_its_period_but_no_stake() -> None:
    swarm = trained(spoil=scaled(-1, 7))
    swarm.entries[EVE][7] = forge(swarm.entries[EVE][7], pre_digest=bytes(32))
    audits = settled(swarm)
    assert audits[EVE].unpaid == {"misled": 32} and not audits.facts.banned


def test_nobody_is_blamed_for_a_contribution_that_it_did_not_sign() -> None:
    audits = settled(trained(unsigned=EVE, spoil=scaled(-1)))
    assert audits[EVE].unpaid == {"unverified": 32} and not audits.facts.banned


def test_a_gap_in_the_records_ends_the_replay_and_a_view_change_does_not() -> None:
    swarm = trained(3)
    swarm.change_view((ANN,))
    swarm.train(3)
    swarm.change_view(())
    swarm.train(2)
    audits = Audits.of(swarm)
    audits.post(swarm.segment(ANN))
    audits.settle()
    assert audits.document.steps == 3
    assert audits.post_all(swarm, but=ANN).settle().last and audits.verdicts() == {"verified": 21}


def test_forged_entries_do_not_count_and_harm_nobody_else() -> None:
    swarm = trained(1, 1)
    (entry,) = swarm.entries[EVE]
    true = record.decode(entry.record)
    twice = forge(true, contributors=(ANN, ANN, EVE))
    for change in (
        {"certificate": swarm.certificate(true, swarm.identities[:1])},
        {"certificate": b""},
        {"record": record.encode(forge(true, samples=(9, 9, 9)))},
        {"record": record.encode(forge(true, swarm=b"another"))},
        {"record": b"\xff"},
        {"record": entry.record.replace(b"fp32", b"\xff" * 4)},
        {"record": record.encode(twice), "certificate": swarm.certificate(twice, swarm.identities)},
        {"result": entry.result[:-4]},
        {"result": entry.contribution},
        {"step": 1},
    ):
        audits = Audits.of(swarm)
        audits.post(swarm.posted(EVE, [forge(entry, **change)]))
        assert audits.audit().found.steps == 0
        assert not audits.post_all(swarm, but=EVE).settle().penalties and audits.pay(ANN) == 4 * RATE


def test_only_the_anchored_view_begins_a_log_and_only_trainers_extend_it() -> None:
    swarm, loner = trained(2), Swarm(program(), DATA, identities(1))
    loner.train(8)
    audits = Audits.of(swarm).post_all(loner)
    assert audits.audit().found.steps == 0
    assert audits.post_all(swarm).audit().found.steps == 2
    audits.update(wallets={peer: wallet_of(peer) for peer in (ANN, BEN)})
    assert audits.audit().found.steps == 0


@pytest.mark.parametrize("on_chain", [True, False])
def test_a_takeover_voids_later_steps_and_what_remains_of_their_posts_is_fully_audited(on_chain: bool) -> None:
    swarm, gone = trained(4), trained(6)
    swarm.take_over(swarm.identities[1])
    swarm.train(4)
    audits = Audits.of(swarm, audit_rate=0.01).post_all(gone, 0, 5)
    if on_chain:
        audits.take_over(BEN, before_posts=True)
    assert audits.audit().found.steps == (0 if on_chain else 6), "the takeover's position is not known yet"
    audits.post(swarm.segment(BEN, 4))
    assert not audits.settle().penalties and audits.document.steps == (8 if on_chain else 6)
    assert not on_chain or (audits[ANN].verdicts, audits[BEN].samples_paid) == ({"verified": 4}, 16 + 48)


def test_withholding_certificates_delays_pay_and_evades_no_draw() -> None:
    swarm = trained(spoil=scaled(-1, 4))
    audits, entries = Audits.of(swarm, audit_rate=0.01), swarm.entries[EVE]
    audits.post(swarm.posted(EVE, [*entries[:5], *(forge(e, certificate=entries[0].certificate) for e in entries[5:])]))
    assert audits.settle().total == 0
    assert audits.settle(40 * DAY).total == 0 and audits.facts.banned == {EVE}


def test_two_votes_in_one_attempt_convict_their_signer() -> None:
    swarm = trained()
    entry = swarm.entries[ANN][3]
    made = forge(record.decode(entry.record), result_digest=bytes(32))
    rival = forge(entry, record=record.encode(made), certificate=swarm.certificate(made, swarm.identities[2:]))
    audits = Audits.of(swarm).post_all(swarm)
    audits.post(swarm.posted(ANN, [rival]))
    assert audits.settle().last and audits.facts.banned == {EVE}


def test_a_false_sum_convicts_its_owner_even_if_it_posts_after_the_checkpoint() -> None:
    swarm = trained(false_sums={EVE: 2})
    audits = Audits.of(swarm).post_all(swarm, but=EVE)
    assert not audits.settle().penalties
    audits.post(swarm.segment(EVE))
    audits.settle()
    assert audits.facts.banned == {EVE} and "false sum in step 2" in audits[EVE].offence


def test_an_owner_that_evades_sum_audits_is_ejected() -> None:
    swarm = trained(10, 12)
    swarm.entries[EVE] = swarm.entries[EVE][9:]
    assert settled(swarm).document.ejected == (wallet_of(EVE),)


def test_a_false_sum_convicts_its_owner_without_its_vote() -> None:
    audits = settled(trained(false_sums={EVE: 2}, silent_voter=EVE))
    assert audits.verdicts()["false sum"] == 1 and audits.facts.banned == {EVE}


def test_a_false_sum_that_its_owner_did_not_sign_convicts_the_voters() -> None:
    audits = settled(trained(false_sums={EVE: 2}, silent_voter=EVE, framed=EVE))
    assert audits.facts.banned == {ANN, BEN} and not audits[EVE].offence


def test_a_step_without_samples_cannot_carry_an_update(monkeypatch: pytest.MonkeyPatch) -> None:
    swarm = Swarm(program(audit_rate=1e-9), DATA, identities(3))
    swarm.train(2)
    swarm.job = swarm.job.model_copy(update={"global_batch": 0})
    monkeypatch.setattr(vectors, "weighted_mean", lambda parts, *_: np.ones_like(parts[0]))
    monkeypatch.setattr(training_round, "StepRecord", lambda **fields: StepRecord(**fields | {"ranges": {}}))
    monkeypatch.setattr(SamplerState, "after", lambda state, *_: state)
    swarm.train(1)
    monkeypatch.undo()
    audits = Audits.of(swarm, global_batch=12).post_all(swarm, 0, 2)
    audits.settle()
    assert audits.verdicts()["false sum"] and audits.facts.banned


def test_a_record_with_another_vector_size_is_rolled_back(monkeypatch: pytest.MonkeyPatch) -> None:
    """Its shards would not cover the result, so most of the sum would go unchecked."""
    monkeypatch.setattr(training_round, "StepRecord", lambda **fields: StepRecord(**fields | {"size": 1}))
    swarm = Swarm(program(), DATA, identities(3))
    swarm.train(4)
    assert Audits.of(swarm).post_all(swarm, 0, 3).settle().rollback


def test_auditing_ahead_saves_work_and_does_not_change_the_result(monkeypatch: pytest.MonkeyPatch) -> None:
    swarm = trained(of=12, spoil=scaled(-1, 5))
    audits = Audits.of(swarm)
    for first in (0, 4):
        for peer in (EVE, ANN):
            audits.post(swarm.segment(peer, first, first + 3))
            audits.audit()
    with monkeypatch.context() as patch:
        patch.delattr("hydra_validator.audit.replay.contribution")
        ahead = audits.audit().publish(audits.auditor, audits.add)
    audits.restart()
    assert audits.audit().publish(audits.auditor, audits.add) == ahead


def test_a_conviction_costs_one_gradient(monkeypatch: pytest.MonkeyPatch) -> None:
    swarm = Swarm(program(), DATA, identities(1), lambda _step, _peer, vector: -vector)
    swarm.train(8)
    audits = Audits.of(swarm).post_all(swarm)
    gradient = Mock(wraps=audits.auditor.model.gradient)
    monkeypatch.setattr(audits.auditor.model, "gradient", gradient)
    assert audits.settle().penalties and gradient.call_count == 1


@pytest.mark.parametrize("error", [MemoryError, RuntimeError, ContentNotFoundError])
def test_a_failed_replay_is_no_verdict(error: type[Exception], monkeypatch: pytest.MonkeyPatch) -> None:
    swarm = trained(2)
    audits = Audits.of(swarm).post_all(swarm)
    with monkeypatch.context() as patch, pytest.raises(error):
        patch.setattr(Samples, "take", Mock(side_effect=error("this machine failed")))
        audits.audit()
    assert not audits.settle().penalties and audits.verdicts() == {"verified": 6}


@pytest.mark.slow
def test_an_audit_does_not_import_transformers() -> None:
    script = f"""
import sys
import hydra_validator.cli, hydra_validator.validator
from {__name__} import settled, trained
assert settled(trained(1)).verdicts() == dict(verified=3)
assert "transformers" not in sys.modules
"""
    subprocess.run([sys.executable, "-c", script], cwd=ROOT, check=True, timeout=120)


@pytest.mark.slow
@pytest.mark.parametrize("size", [2, 3])
@pytest.mark.parametrize("vote", ["second step", "second view", "false sum", "false state"])
def test_a_vote_that_a_stand_in_may_have_cast_costs_neither_stake_nor_pay(vote: str, size: int) -> None:
    swarm = Swarm(program(), DATA, identities(3)[-size:], false_sums={EVE: 2} if vote == "false sum" else {})
    swarm.train(4)
    swarm.change_view(())
    if vote == "false state":
        swarm.state.parameters[0] += 1
    swarm.train(4)
    audits = Audits.of(swarm).post_all(swarm, 0, 3).post_all(swarm, 4)
    if vote.startswith("second"):
        entry = swarm.views[1] if vote == "second view" else swarm.entries[BEN][3]
        change = {"removed": {ANN: "left"}} if vote == "second view" else {"result_digest": bytes(32)}
        made = forge(record.decode(entry.record), **change)
        rival = forge(swarm.views[1], record=record.encode(made), certificate=swarm.certificate(made, swarm.here[-1:]))
        swarm.views.append(rival)
        audits.post(swarm.segment(BEN, 7))
    audits.settle()
    if size == 2:
        assert not audits.facts.banned and wallet_of(EVE) in audits.document.ejected
        assert audits.pay(EVE) == audits.document.steps * 6 * RATE > 0
    else:
        assert EVE in audits.facts.banned


@pytest.mark.parametrize(("incarnations", "rollback"), [((1, 1, 1), False), ((1, 1, 9), False), ((2, 2, 1), True)])
def test_another_genesis_causes_a_rollback_only_after_a_restart(incarnations: tuple[int, ...], rollback: bool) -> None:
    swarm = trained(4)
    audits = Audits.of(swarm).post_all(swarm, 0, 3)
    audits.settle()
    made = record.genesis(swarm.swarm, swarm.peers[::-1], incarnations, 0, 0)
    swarm.views = [forge(swarm.views[0], record=record.encode(made), certificate=swarm.certificate(made, swarm.here))]
    audits.post(swarm.segment(EVE, 3, 3))
    assert audits.settle().rollback == rollback


def test_an_invalid_sample_blocks_nobodys_pay() -> None:
    swarm = trained()
    audits, (invalid,) = Audits.of(swarm).post_all(swarm), swarm.sampler.indices(80, 81)

    def read(indices: Any) -> Samples:
        if invalid in indices:
            raise InvalidSamplesError("token IDs are out of range")
        return DATA.take(indices)

    audits.data = LazySamples(len(DATA), read)
    audits.restart()
    assert audits.settle().total == 8 * 12 * RATE and audits.verdicts()["unauditable"] and not audits.facts.banned
