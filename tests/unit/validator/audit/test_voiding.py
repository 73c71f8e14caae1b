"""Voiding a drawn forgery costs as much as withholding it, and voided honest work costs no other pay."""

from functools import cache

import pytest
from msgspec.structs import replace as forge

from hydra_node.collective.protocol import record
from tests.support.validator.audit_rounds import DAY, RATE, Audits
from tests.support.validator.training_round import Swarm
from tests.unit.validator.audit.test_replay import BEN, EVE, scaled, trained

STEP = 4 * RATE  # one member's pay


@cache
def branches(fork: int, forged: int) -> tuple[Swarm, Swarm]:
    """Return six steps that EVE forges from step `forged` on, and all eight after BEN's takeover at step `fork`."""
    swarm = trained(fork)
    swarm.take_over(swarm.identities[1])
    swarm.change_view(())
    swarm.train(8 - fork)
    return trained(6, spoil=scaled(-1, forged)), swarm


def void(audits: Audits, swarm: Swarm, fork: int) -> Audits:
    audits.take_over(BEN, before_posts=True)
    assert not audits.post_all(swarm, fork).settle().penalties
    return audits


@pytest.mark.slow
@pytest.mark.parametrize("fork", [0, 4], ids=["the whole post", "its tail"])
def test_forging_and_voiding_when_drawn_earns_less_than_honest_work(fork: int) -> None:
    (gone, swarm), gains = branches(fork, 4), []
    for seed in range(12):
        audits = Audits.of(gone, seed, audit_rate=0.01).post_all(gone, 0, 5)
        # In the best case for a forger, computing a step costs all of its pay.
        gains.append(void(audits, swarm, fork).pay(EVE) - 8 * STEP if audits.audit().penalties else 2 * STEP)
    assert sum(gains) < 0 and set(gains) == {2 * STEP, -6 * STEP}


@pytest.mark.parametrize(("hide", "steps"), [("", 8), ("contributions", 2), ("results", 2)])
def test_voided_work_is_cleared_only_by_its_evidence(hide: str, steps: int) -> None:
    gone, swarm = branches(4, 6)
    audits = Audits.of(gone, audit_rate=0.5).post_all(gone, 0, 3)
    audits.settle()
    audits.spec = gone.job  # draws everything
    audits.post(gone.segment(EVE, 4, 5), hide=hide)
    assert void(audits, swarm, 4).pay(EVE) == steps * STEP and audits.pay(BEN) == 8 * STEP


@pytest.mark.parametrize(("hidden", "steps"), [(False, 8), (True, 2)])
def test_a_post_that_was_void_from_the_start_is_free_and_a_hidden_one_is_not(hidden: bool, steps: int) -> None:
    gone, swarm = branches(4, 4)
    audits = Audits.of(gone)
    audits.take_over(BEN, before_posts=True)
    if hidden:
        audits.post(gone.segment(EVE, 0, 5), hide="document")
    audits.post_all(swarm, but=EVE).settle()
    audits.hidden.clear()
    if not hidden:
        audits.post(gone.segment(EVE, 0, 5))
    audits.post(swarm.segment(EVE, 4))
    assert audits.settle().last and audits.pay(EVE) == steps * STEP


def test_provoking_a_rollback_forfeits_the_period() -> None:
    gone, _ = branches(4, 4)
    audits = Audits.of(gone, audit_rate=0.5).post_all(gone, 0, 3)
    audits.settle()
    audits.spec = gone.job
    audits.post(gone.segment(EVE, 4, 5), hide="results")
    audits.update(view=frozenset([EVE]))
    assert audits.settle(11 * DAY).rollback and audits.settle(40 * DAY).last
    assert (audits.pay(EVE), audits.pay(BEN)) == (0, 4 * STEP)


def test_a_restart_before_the_checkpoint_costs_no_verified_work() -> None:
    gone, swarm = branches(0, 6)
    audits = Audits.of(gone, audit_rate=0.5).post_all(gone, 0, 3)
    audits.settle()
    audits.post_all(gone, 4, 5).take_over(BEN)
    assert not audits.post_all(swarm).settle().penalties and audits.settle(40 * DAY).last
    assert audits.pay(EVE) == audits.pay(BEN) == 6 * STEP


def test_an_enormous_void_contribution_harms_only_its_author() -> None:
    swarm, ranges = trained(1), ((0, 2**63 - 1),) * 3
    audits, (entry,) = Audits.of(swarm), swarm.entries[EVE]
    made = record.decode(entry.record)
    signature = swarm._signature(swarm.identities[2], 0, ranges, 4, made.contribution_digests[2])
    made = forge(made, ranges={EVE: ranges}, contribution_signatures=(signature,) * 3)
    audits.post(swarm.posted(EVE, [forge(entry, record=record.encode(made))]))
    audits.post_all(swarm).settle()
    assert audits.pay(BEN) == STEP
