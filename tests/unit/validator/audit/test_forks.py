"""Whoever controls a view earns nothing by signing others' gradients on another branch, and voids no attested step."""

from dataclasses import replace

import pytest
from msgspec.structs import replace as forge

from hydra_node.collective.protocol import record
from tests.support.validator.audit_rounds import DAY, RATE, Audits
from tests.support.validator.training_round import Swarm, identities, spec, wallet_of
from tests.unit.validator.audit.test_replay import ANN, BEN, DATA, EVE, trained

STEP = 4 * RATE  # one member's pay
KINDS = ("view change", "reversed view change", "takeover", "second genesis")


def copy(kind: str, steps: int = 8) -> Swarm:
    """Return a branch on which BEN and EVE drop ANN at step 2, or from the start, and take all the samples."""
    swarm = Swarm(spec(), DATA, identities(3)[::-1]) if kind == "second genesis" else trained(2)
    swarm.identities, swarm.attempt = identities(3)[1:][:: -1 if "reversed" in kind else 1], 1
    swarm.here = swarm.identities
    if kind == "takeover":
        swarm.take_over(swarm.identities[0])
    swarm.change_view(())
    swarm.train(steps - swarm.state.step)
    return swarm


def coalition(audits: Audits) -> int:
    return audits.pay(BEN) + audits.pay(EVE)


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
    audits.update(terms=replace(audits.facts.terms, post_seconds=60))
    assert not audits.attest().facts.attested and audits.settle(59).total == 0
    assert audits.settle(1).total


@pytest.mark.parametrize("gap", [False, True], ids=["connected", "after a withheld step"])
def test_attesting_the_start_of_a_branch_does_not_pay_for_later_copies(gap: bool) -> None:
    honest, branch = trained(silent_voter=BEN), copy("view change")
    audits = Audits.of(honest).post_all(branch, 0, 3).attest()
    audits.post_all(branch, 4).post(honest.segment(ANN, 4 if gap else 0))
    assert audits.settle().rollback and audits.document.steps == 4


def test_a_takeover_cannot_void_steps_that_were_posted_before_it() -> None:
    honest = trained(6)
    audits = Audits.of(honest)
    audits.post(honest.segment(ANN, 0, 5))
    audits.take_over(BEN)
    assert audits.audit().found.steps == 6
    assert audits.post_all(copy("takeover"), 2).settle().rollback and audits.settle(40 * DAY).last
    assert (audits.document.steps, audits.pay(ANN), coalition(audits)) == (6, 6 * STEP, 0)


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
    assert [post.steps for post in audits.audit().found.confirmed if post.peer == ANN] == [range(2)]
    audits.settle()
    assert (audits[ANN].posts, audits[ANN].confirmed) == (2, 1)


def test_a_withheld_step_is_never_attested_and_ends_in_a_rollback() -> None:
    swarm = trained(6)
    audits = Audits.of(swarm)
    audits.post(swarm.segment(ANN, 1, 5))
    assert not audits.attest().facts.attested and not audits.settle().rollback
    assert audits.settle(11 * DAY).rollback and audits[ANN].posts == audits[ANN].confirmed
