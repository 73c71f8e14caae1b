"""Whoever controls a view earns nothing by signing others' gradients on another branch, and voids no attested step."""

import time

import pytest
from msgspec.structs import replace as forge

from hydra_node.collective.protocol import certificate, record
from hydra_node.collective.protocol.ruling import Ruling
from hydra_validator.audit import evidence, findings
from tests.support.validator.audit_rounds import DAY, RATE, Audits
from tests.support.validator.training_round import Swarm, identities, program, wallet_of
from tests.unit.validator.audit.test_replay import ANN, BEN, DATA, EVE, trained

STEP = 4 * RATE  # one member's pay
KINDS = ("view change", "reversed view change", "takeover", "second genesis")


def copy(kind: str, steps: int = 8) -> Swarm:
    """Return a branch on which BEN and EVE drop ANN at step 2, or from the start, and take all the samples."""
    swarm = Swarm(program(), DATA, identities(3)[::-1]) if kind == "second genesis" else trained(2)
    swarm.identities, swarm.attempt = identities(3)[1:][:: -1 if "reversed" in kind else 1], 1
    swarm.here = swarm.identities
    if kind == "takeover":
        swarm.take_over(swarm.identities[0])
    swarm.change_view(())
    swarm.train(steps - swarm.state.step)
    return swarm


def coalition(audits: Audits) -> int:
    return audits.pay(BEN) + audits.pay(EVE)


@pytest.mark.slow
@pytest.mark.parametrize("kind", KINDS)
def test_attested_steps_are_paid_despite_a_copy(kind: str) -> None:
    honest = trained(6)
    audits = Audits.of(honest)
    audits.post(copy(kind, 6).segment(EVE, 0, 5), hide="document")  # posted first, and shown late
    audits.post_all(honest, 0, 5, but=EVE).attest()
    audits.hidden.clear()
    if kind == "takeover":
        audits.take_over(BEN)
    assert not audits.settle(40 * DAY).penalties
    assert (audits.document.steps, audits.pay(ANN), audits.pay(BEN)) == (6, 6 * STEP, 6 * STEP)


@pytest.mark.slow
@pytest.mark.parametrize("kind", [kind for kind in KINDS if kind != "takeover"])
def test_unattested_steps_on_two_branches_are_paid_on_neither(kind: str) -> None:
    honest = trained(silent_voter=BEN)
    audits = Audits.of(honest).post_all(copy(kind))
    audits.post(honest.segment(ANN))
    result, fork = audits.settle(), 0 if kind == "second genesis" else 2
    assert (result.rollback, result.penalties, audits.document.steps) == (True, [], fork)
    assert coalition(audits) <= 2 * fork * STEP and audits.document.ejected == (wallet_of(EVE),)


def test_a_copy_is_not_paid_before_its_victim_had_the_time_to_post() -> None:
    audits = Audits.of(trained(0)).post_all(copy("view change"))
    audits.update(challenge_seconds=60)
    assert not audits.attest().facts.attested and audits.settle(59).total == 0
    assert audits.settle(1).total


@pytest.mark.slow
@pytest.mark.parametrize("gap", [False, True], ids=["connected", "after a withheld step"])
def test_attesting_the_start_of_a_branch_does_not_pay_for_later_copies(gap: bool) -> None:
    honest, branch = trained(silent_voter=BEN), copy("view change")
    audits = Audits.of(honest).post_all(branch, 0, 3).attest()
    audits.post_all(branch, 4).post(honest.segment(ANN, 4 if gap else 0))
    assert audits.settle().rollback and audits.document.steps == 4


@pytest.mark.slow
def test_a_takeover_cannot_void_steps_that_were_posted_before_it() -> None:
    honest = trained(6)
    audits = Audits.of(honest)
    audits.post(honest.segment(ANN, 0, 5))
    audits.take_over(BEN)
    assert audits.audit().found.steps == 6
    assert audits.post_all(copy("takeover"), 2).settle().rollback and audits.settle(40 * DAY).last
    assert (audits.document.steps, audits.pay(ANN), coalition(audits)) == (6, 6 * STEP, 0)


@pytest.mark.slow
def test_a_view_that_was_taken_over_cannot_copy_the_new_epoch() -> None:
    audits = Audits.of(trained(0)).post_all(trained(3), 0, 2)
    audits.take_over(BEN)
    audits.post_all(trained(), 3).post_all(copy("takeover"), 2)
    assert audits.settle().rollback and audits.document.steps == 3


def test_a_rival_record_that_nobody_extended_voids_nothing() -> None:
    honest = trained(silent_voter=BEN)
    entry = honest.entries[ANN][3]
    made, honest.attempt = forge(record.decode(entry.record), rejected={EVE: "late"}), 1
    rival = forge(entry, record=record.encode(made), certificate=honest.certificate(made, honest.identities))
    audits = Audits.of(honest).post_all(honest)
    audits.post(honest.posted(ANN, [rival], 3, 3))
    audits.post(copy("view change", 2).segment(EVE, 2, 2))
    assert audits.settle().total == 24 * STEP and not audits.document.ejected


def test_a_branch_without_a_majority_voids_nothing() -> None:
    honest, alone = trained(), trained(2)
    alone.identities = alone.here = alone.identities[2:]
    alone.attempt = 1
    alone.change_view(())
    alone.train(6)
    audits = Audits.of(honest).post_all(honest).post_all(alone, 2)
    assert audits.settle().last and audits.pay(ANN) == 8 * STEP


def test_only_posts_on_the_verified_log_are_confirmed() -> None:
    honest = trained()
    audits = Audits.of(honest).post_all(copy("view change"), 0, 5).attest()
    audits.post(honest.segment(ANN, 0, 1))
    audits.post(honest.segment(ANN, 2, 5))
    assert [post.steps for post in audits.audit().found.attestable if post.peer == ANN] == [range(2)]
    audits.settle()
    assert (audits[ANN].posts, audits[ANN].confirmed) == (2, 1)


def test_a_withheld_step_is_never_attested_and_ends_in_a_rollback() -> None:
    swarm = trained(6)
    audits = Audits.of(swarm)
    audits.post(swarm.segment(ANN, 1, 5))
    assert not audits.attest().facts.attested and not audits.settle().rollback
    assert audits.settle(11 * DAY).rollback and audits[ANN].posts == audits[ANN].confirmed


def test_a_rival_that_is_shown_only_during_a_vote_voids_no_step_that_was_attested_meanwhile() -> None:
    honest = trained(6)
    audits = Audits.of(honest).post_all(copy("view change", 4), 0, 3).post_all(honest, 0, 3)
    assert not audits.settle(once=True).rollback and audits.document.steps == 0
    audits.post_all(honest, 4, 5)
    assert not audits.attest().facts.attested, "a rollback may follow"
    audits.update(attested={post.number: 0 for post in audits.facts.posts[3:]})  # before the rival was known
    assert not audits.settle(once=True).rollback and audits.document.steps == 6
    assert not audits.audit().found.was_halted


@pytest.mark.slow
def test_the_gradients_of_voided_steps_are_false_after_the_rollback() -> None:
    audits = Audits.of(trained(0)).post_all(trained()).post_all(copy("second genesis"))
    assert audits.settle().rollback
    again = trained(swarm=audits.facts.swarm)
    audits.update(ruling=Ruling(anchor=frozenset(again.peers)))
    assert audits.post_all(again).settle().total == 0 and len(audits.facts.banned) == 3


@pytest.mark.slow
def test_posts_with_void_steps_are_never_attested() -> None:
    audits = Audits.of(trained(0)).post_all(trained(1), 0, 0)
    audits.post(trained(1, swarm=b"the next log").segment(EVE, 0, 0))
    assert set(audits.attest().facts.attested) == {0, 1, 2}
    audits.take_over(BEN)
    audits.post_all(trained(), 0, 1).post(trained(3).segment(ANN, 2, 2))
    audits.post_all(copy("takeover"), 2)
    assert 7 not in audits.attest().facts.attested and audits.audit().found.steps == 8


def test_a_trainer_that_was_given_a_false_state_gets_no_more_attestations() -> None:
    swarm = trained(6)
    swarm.entries[ANN][2] = forge(swarm.entries[ANN][2], pre_digest=bytes(32))
    audits = Audits.of(swarm).post_all(swarm, 0, 1).post_all(swarm, 2, 3).post_all(swarm, 4, 5)
    assert [post.steps for post in audits.audit().found.attestable if post.peer == ANN] == [range(2)]


@pytest.mark.slow
@pytest.mark.parametrize("budget", ["REPORT_BITS", "ROUND_BUDGET"])
def test_later_posts_cannot_displace_attested_ones(budget: str, monkeypatch: pytest.MonkeyPatch) -> None:
    audits = Audits.of(trained(0))
    audits.update(view=frozenset([BEN, EVE]))  # ANN is not recorded on chain
    audits.post(trained().segment(ANN))
    size = len(audits.files[audits.facts.posts[0].cid])
    monkeypatch.setattr(evidence, budget, 7 if budget == "REPORT_BITS" else size)
    audits.attest().post_all(copy("view change"), but=ANN)
    assert audits.settle(40 * DAY).total == audits.pay(ANN) == 8 * STEP


@pytest.mark.slow
def test_thousands_of_certificates_for_one_record_take_linear_time() -> None:
    audits, view = Audits.of(trained(0)).post_all(trained()), (taken := copy("takeover", 2)).views[1]
    audits.take_over(BEN)
    proofs = (certificate.encode(certificate.Certificate(b"", 0, 0, attempt, {})) for attempt in range(20_000))
    taken.views = [forge(view, number=number, certificate=proof) for number, proof in enumerate(proofs)]
    audits.post(taken.posted(EVE, [], 0, 0))
    started = time.process_time()
    assert audits.audit().found.steps == 8 and time.process_time() < started + 60  # quadratic: 20 minutes


@pytest.mark.slow
@pytest.mark.parametrize("flaw", ["state", "certificate", "result"])
def test_a_post_that_depends_on_an_unattested_one_is_not_attested(flaw: str) -> None:
    swarm = trained(4)
    audits, entry = Audits.of(swarm), swarm.entries[EVE][0]
    audits.post(swarm.posted(EVE, [forge(entry, pre_digest=bytes(32))], 0, 0))
    if flaw != "state":
        change = {"certificate": swarm.entries[EVE][1].certificate} if flaw == "certificate" else {"result": b"x" * 8}
        audits.post(swarm.posted(BEN, [forge(swarm.entries[BEN][0], **change)], 0, 0))
    audits.post(swarm.segment(ANN, 1, 3))
    assert audits.audit().found.steps == 4 and not audits.attest().facts.attested
    audits.post(swarm.segment(ANN, 0, 0))
    assert ANN in {post.peer for post in audits.attestable()}


def test_fresh_posts_do_not_prolong_a_halt() -> None:
    swarm = trained(2)
    swarm.state.parameters[0] += 1
    swarm.train(2)
    audits = Audits.of(swarm).post_all(swarm, 0, 2)
    audits.update(challenge_seconds=120)
    audits.settle(once=True)
    audits.post(swarm.segment(BEN, 3, 3))
    assert audits.settle(once=True).rollback


@pytest.mark.slow
def test_junk_posts_do_not_keep_void_steps_of_others_from_being_cleared() -> None:
    honest, junk = trained(6), trained(6, swarm=b"another log")
    audits = Audits.of(honest).post_all(honest, 0, 1).attest()
    for _ in range(findings.MAX_CLEARINGS):
        audits.post(junk.segment(EVE, 4, 5))
    audits.post(honest.segment(ANN, 2, 5))
    audits.post(copy("view change", 4).segment(BEN, 2, 3))
    assert audits.settle().rollback and audits.settle(40 * DAY).last and audits.pay(ANN) == 2 * STEP


def test_a_post_whose_views_are_only_in_an_unattested_one_is_not_attested() -> None:
    swarm = trained(4)
    audits, posted = Audits.of(swarm), swarm.segment(ANN, 0, 3)
    audits.post(swarm.posted(EVE, [], 0, 0))
    audits.post(posted._replace(document=forge(posted.document, views=())))
    assert audits.audit().found.steps == 4 and not audits.attestable()


@pytest.mark.slow
def test_a_pending_round_cannot_settle_a_rival_of_steps_that_are_attested_meanwhile() -> None:
    honest = trained()
    entry, honest.attempt = honest.entries[EVE][2], 1
    made = forge(record.decode(entry.record), rejected={ANN: "late"})
    rival = forge(entry, record=record.encode(made), certificate=honest.certificate(made, honest.identities[1:]))
    audits = Audits.of(honest).post_all(honest, 0, 1).attest()
    audits.attested_only = True
    audits.post(honest.posted(EVE, [forge(rival, pre_digest=bytes(32))], 2, 2))
    assert audits.attest().audit().ahead.steps == 3
    assert not audits.settle().last and audits.document.steps == 2
    assert audits.post_all(honest, 2).attest().settle().total and audits.pay(ANN) == 8 * STEP


@pytest.mark.slow
def test_work_is_settled_after_a_halt_if_the_committee_does_not_attest() -> None:
    audits = Audits.of(trained(0)).post_all(trained())
    audits.attested_only = True
    assert not audits.audit().changes_anything
    assert audits.settle(11 * DAY).last and audits.pay(ANN) == 8 * STEP


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(4))
@pytest.mark.parametrize("displaced", [False, True])
def test_a_withheld_step_costs_none_of_the_earlier_pay_period(
    seed: int, displaced: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    swarm = trained(10, 20)
    swarm.change_view((ANN,))
    swarm.train(1)
    swarm.change_view(())
    swarm.train(2)
    audits = Audits.of(swarm, seed, audit_rate=0.02).post_all(swarm, 0, 9).attest()
    if displaced:
        monkeypatch.setattr(evidence, "REPORT_BITS", 3 * 7)
    audits.post(swarm.segment(ANN, 11, 12))
    assert audits.settle(40 * DAY).last and audits.pay(ANN) >= (10 if displaced else 8) * STEP
