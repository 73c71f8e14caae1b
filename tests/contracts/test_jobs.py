"""Complete jobs, checked by who ends up with the tokens, and the gas that they use."""

import os
import re
from pathlib import Path

import pytest
from brownie import ZERO_ADDRESS, network, reverts
from merkle import Tree
from world import (
    BOND,
    CAMPAIGN,
    CID,
    CONTENT,
    DAY,
    FEE,
    HASH,
    HOUR,
    HYDRA,
    JOB,
    OPENING_FEE,
    PARAMETERS,
    REFUNDED,
    REWARD,
    SETTLED,
    TRAINER,
    TRAINER_STAKE,
    TRAINING,
    VALIDATOR,
    VALIDATOR_STAKE,
    Result,
    now,
    sign,
    wait_until,
)

from scripts.deploy import deploy

TABLE = Path(__file__).parents[2] / "docs/reference/gas.md"
COMMIT = (
    "Commit(uint256 jobId,address contributor,bytes32 commitment,uint32 itemCount,address invitation,"
    "uint32 minGuaranteed,uint32 minUnchecked,uint256 nonce,uint256 deadline)"
)
REVOKE = "Revoke(uint256 jobId,bytes32 commitment)"
ITEMS = CONTENT[1]


def rewards(job, amounts):
    """Return a tree of 32 accounts, of which only the given ones earn anything."""
    return Tree(job, amounts | {f"0x{2**152 + number:040x}": 0 for number in range(32 - len(amounts))})


def submit(world, job):
    """Commit for an invitee at the sponsor's expense, and as the stranger, who never reveals. Return the IDs."""
    registry, contributor, deadline = world.submissions, world.contributor, now() + HOUR
    commitment = registry.commitmentOf(job, contributor, *CONTENT)
    is_link = False
    world.send("submission, invite", world.sponsor, registry.invite, job, [contributor], ITEMS, is_link)
    lot = (commitment, ITEMS, contributor.address, 0, 0)
    (signature,) = sign([contributor], registry, COMMIT, job, contributor.address, *lot, 0, deadline)
    signed = (job, contributor, (*lot, b""), HYDRA, deadline, signature)
    world.send("submission, sponsored commit", world.sponsor, registry.commitFor, *signed)
    world.send(
        "submission, commit", world.stranger, registry.commit, job, (HASH, ITEMS, ZERO_ADDRESS, ITEMS, 0, b""), HYDRA
    )
    world.send("submission, reveal", world.sponsor, registry.reveal, job << 32 | 1, *CONTENT)
    return job << 32 | 1, job << 32 | 2


def test_an_appeal_pays_a_sponsored_contributor_and_slashes_the_committee(world, accounts):
    sponsor, challenger = world.balances(world.sponsor, world.stranger)
    job = world.start("open a campaign", world.submissions.openCampaign, CAMPAIGN)
    *thieves, honest = world.validators
    juror = accounts[6]  # stakes after the draw, which leaves the thieves less than a third of the jury
    world.fund(juror, world.stakes)
    world.stakes.stake(VALIDATOR, 4 * VALIDATOR_STAKE, {"from": juror})
    revealed, unrevealed = submit(world, job)
    wait_until(world.escrow.job(job)["workEnd"] - HOUR)
    world.stakes.mature(juror, {"from": juror})
    world.send("submission, expire", world.sponsor, world.submissions.expire, [unrevealed])
    wait_until(world.escrow.job(job)["workEnd"])
    world.advance("open the last round", job)

    stolen, earned = (rewards(job, {account: 900 * HYDRA}) for account in (thieves[0], world.contributor))
    world.vote(job, Result(stolen.root, stolen.total), thieves)
    world.advance("tally", job)
    with reverts(revert_pattern="InvalidProof: .*"):
        world.escrow.claim.call(job, thieves[0], stolen.total, stolen.EVIDENCE, stolen.proof(thieves[0]))
    world.send("appeal", world.stranger, world.settlements.appeal, job, 1)
    world.vote(job, Result(earned.root, earned.total), [honest, juror], fault=True)
    world.advance("overturn and end the job", job)
    world.claim("claim, first", job, earned, world.contributor)
    registry = world.submissions
    world.send("submission, settle the bond", world.stranger, registry.settleBond, revealed)
    (signature,) = sign([world.contributor], registry, REVOKE, job, registry.submission(revealed)["commitment"])
    world.send("submission, sponsored revocation", world.sponsor, registry.revokeFor, revealed, signature)

    fees = [world.submissions.submissionFee(job, number, (number - 1) * ITEMS, ITEMS, number == 1) for number in (1, 2)]
    assert world.balances(world.contributor, world.sponsor, world.stranger) == [
        earned.total,
        sponsor - earned.total - FEE - OPENING_FEE - fees[0],
        challenger + 3 * FEE - BOND - fees[1],
    ]
    assert (world.contributor.nonce, world.contributor.balance()) == (0, 0)
    lost = [VALIDATOR_STAKE - world.stakes.stakeOf(VALIDATOR, each) for each in world.validators]
    assert lost == [REWARD // 2, REWARD // 2, 0]
    assert world.left_in_escrow() == world.escrow.owed(juror) > 0


@pytest.fixture
def job(world):
    """A training job in its first launch, with all trainers."""
    job = world.start("open a training job", world.training.openTraining, TRAINING, [])
    for trainer in world.trainers:
        world.send("join a job", trainer, world.training.join, job)
    world.move("seat three trainers", "seat", job, ([each.address for each in world.trainers],))
    world.move("restart", "restart", job, ([each.address for each in world.trainers], [], 0))
    return job


def test_a_canceled_job_pays_for_certified_work_and_a_cheater_pays_its_accuser(world, job):
    honest, other, cheater = world.trainers
    accuser = world.validators[0]
    paid = (honest, world.sponsor, *world.validators)
    before, burned = world.balances(*paid), world.escrow.burned()
    world.move("certify", "certify", job, (20, HASH, HASH, CID))
    world.send("accuse", accuser, world.training.accuse, job, VALIDATOR, CID)
    world.move("restart", "restart", job, ([honest.address, other.address], [cheater.address], 0))
    wait_until(world.settlements.nextRoundAt(job))
    world.send("open an interim round", world.validators[0], world.settlements.openRound, job, 1)
    first = rewards(job, {honest: 50 * HYDRA})
    world.settle("finalize a round", job, Result(first.root, first.total, penalties=(int(cheater.address, 16),)))
    world.claim("claim, first", job, first, honest)
    world.send("release an accuser's bond", accuser, world.training.releaseBond, job, 0)

    world.send("cancel with notice", world.sponsor, world.settlements.cancel, job)
    with reverts(revert_pattern="NothingDue: .*"):
        world.settlements.advance.call(job)
    wait_until(now() + DAY + HOUR)
    world.advance("open the last round", job)
    last = rewards(job, {honest: 130 * HYDRA})
    world.settle("finalize and end the job", job, Result(last.root, last.total))
    world.claim("claim, later", job, last, honest)
    world.send("release a trainer's stake", honest, world.training.release, job, honest)

    gains = [after - earlier for after, earlier in zip(world.balances(*paid), before, strict=True)]
    assert gains == [last.total, REWARD - FEE - last.total, FEE // 3 + TRAINER_STAKE // 4, FEE // 3, FEE // 3]
    assert world.escrow.burned() - burned == TRAINER_STAKE * 3 // 4
    assert [world.stakes.accountOf(TRAINER, each)[:2] for each in (honest, cheater)] == [(TRAINER_STAKE, 0), (0, 0)]
    assert (world.escrow.job(job)["state"], world.left_in_escrow()) == (SETTLED, 0)


def test_a_false_accusation_during_the_closing_round_costs_its_bond_and_delays_no_pay(world, job):
    trainer, accuser = world.trainers[0], world.validators[0]
    before = world.token.balanceOf(trainer)
    world.move("certify the last step", "certify", job, (100, HASH, HASH, CID))
    world.advance("open the last round", job)
    world.send("accuse", accuser, world.training.accuse, job, VALIDATOR, CID)
    earned = rewards(job, {trainer: 130 * HYDRA})
    world.settle("finalize and open a second closing round", job, Result(earned.root, earned.total))
    world.claim("claim, first", job, earned, trainer)
    assert world.token.balanceOf(trainer) == before + earned.total

    world.settle("finalize and end the job", job, Result(earned.root, earned.total, penalties=(0,)))
    assert world.stakes.accountOf(VALIDATOR, accuser)[:2] == (VALIDATOR_STAKE - TRAINER_STAKE // 4, 0)
    assert (world.escrow.job(job)["state"], world.left_in_escrow()) == (SETTLED, 0)


def test_the_guardian_pauses_new_jobs_but_no_refund_or_withdrawal(world):
    trainer = world.trainers[0]
    before = world.balances(world.sponsor, trainer)
    world.training.openTraining(JOB, TRAINING, [], {"from": world.sponsor})
    with reverts(revert_pattern="Unauthorized: .*"):
        world.escrow.pause.call({"from": world.stranger})
    world.escrow.pause({"from": world.treasury})
    with reverts(revert_pattern="Paused.*"):
        world.submissions.openCampaign.call(JOB, CAMPAIGN, {"from": world.sponsor})

    world.send("cancel before the start", world.sponsor, world.settlements.cancel, 1)
    world.send("withdrawal, request", trainer, world.stakes.requestWithdraw, TRAINER, TRAINER_STAKE)
    wait_until(now() + 7 * DAY)
    world.send("withdrawal", trainer, world.stakes.withdraw, TRAINER)
    assert world.escrow.job(1)["state"] == REFUNDED
    assert world.balances(world.sponsor, trainer) == [before[0] - OPENING_FEE, before[1] + TRAINER_STAKE]
    world.submissions.openCampaign(JOB, CAMPAIGN, {"from": world.sponsor})  # the pause has expired


def test_only_a_deployments_operator_can_cancel_anybodys_job(world, tmp_path):
    world.training.openTraining(JOB, TRAINING, [], {"from": world.sponsor})
    with reverts(revert_pattern="NotOperator: .*"):
        world.settlements.cancelAsOperator.call(1, {"from": world.treasury})

    parameters = PARAMETERS | {"operator": world.stranger.address, "token": world.token.address}
    hosted = deploy(world.treasury, parameters, tmp_path / "hosted.json")
    escrow = hosted["JobEscrow"]
    world.fund(world.sponsor, escrow)
    hosted["TrainingRegistry"].openTraining(JOB, TRAINING, [], {"from": world.sponsor})
    hosted["Settlements"].cancelAsOperator(1, {"from": world.stranger})
    assert (escrow.job(1)["state"], escrow.owed(world.sponsor)) == (REFUNDED, REWARD)


def test_gas_of_the_preceding_tests_is_as_documented_and_below_the_ceilings(world):
    """`HYDRA_GAS_TABLE=write` updates the measurements. Existing ceilings change only by hand."""
    if network.show_active() != "hydra-test":
        pytest.skip("the table is measured on Ganache")
    head, rule, body = TABLE.read_text().partition("|---|---:|---:|\n")
    rows = re.findall(r"^\| (.+) \| ([\d,]+) \| ([\d,]+) \|$", body, re.MULTILINE)
    tracked, ceilings = ({row[0]: int(row[column].replace(",", "")) for row in rows} for column in (1, 2))
    if os.environ.get("HYDRA_GAS_TABLE") == "write":
        tracked = world.gas
        ceilings = {action: round(used * 11 // 10 + 5000, -4) for action, used in tracked.items()} | ceilings
        lines = [f"| {action} | {used:,} | {ceilings[action]:,} |\n" for action, used in sorted(tracked.items())]
        TABLE.write_text(head + rule + "".join(lines))
    assert world.gas == pytest.approx(tracked, rel=0.01), "run the whole module; if gas changed: `make generate`"
    assert {action: used for action, used in world.gas.items() if used > ceilings[action]} == {}
