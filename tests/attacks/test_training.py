"""Lies about a job's steps and results, against real validators and trainers.

`close_accounts` checks I1, I2, I3 at a rate of 1, and I6 for every job; `outcome` checks that no attack pays.
The numbers are those of docs/protocol.md#invariants.
"""

import asyncio
import math
from collections.abc import Callable, Iterator
from dataclasses import replace
from pathlib import Path
from unittest import mock

import numpy as np
import pytest

from examples.demo.adversaries.gradients import Adversary
from examples.demo.adversaries.validator import FalseResult
from hydra_node.allreduce.core import record
from hydra_node.chain.abi.reverts import RevertedError
from hydra_node.chain.bindings import events
from hydra_node.chain.bindings.structs import Certificate
from hydra_node.chain.enums import Review
from hydra_node.ipfs.ipld.unixfs import cid_of
from hydra_node.jobs.planning.plan import DEFAULT_AUDIT_RATE
from hydra_node.protocol.jobs import deterrence
from hydra_node.protocol.jobs.job_files import audit_warnings
from hydra_node.protocol.jobs.registration import stake_up_to
from hydra_node.protocol.jobs.segments import encode_segment
from hydra_validator.audit.replayer import Replayer
from tests.attacks.accounts import close_accounts, first_false_step
from tests.support.chain.committee import begin_training, form_committee, make_move
from tests.support.training.cheats import Cheat
from tests.support.training.programs import digits_spec
from tests.support.validator.audited_job import FEE, RATE, STAKE, Seat, audited_job
from tests.support.validator.bad_voters import DeadEvidence, Lazy
from tests.support.validator.coalition import coalition
from tests.support.validator.scripted_swarm import Claim, negated
from tests.support.validator.validators import HYDRA, World, running_world

pytestmark = pytest.mark.slow
Outcome = Callable[..., None]
APPEALS = pytest.mark.parametrize("world", [900], indirect=True, ids=["appeals"])
BOND = REWARD = STAKE // 4
QUOTA = 16
WITHHELD = str(cid_of(b"nobody has this file"))


@pytest.fixture
def world(tmp_path: Path, request: pytest.FixtureRequest) -> Iterator[World]:
    yield from running_world(tmp_path, block_time=0, appeal_seconds=getattr(request, "param", 0), grace_seconds=900)


@pytest.mark.smoke("I1", "I3")
async def test_false_gradients_and_lazy_votes_cost_only_their_authors(world: World, outcome: Outcome) -> None:
    committee = {"val": Seat(7), "other": Seat(7), "mallory": Seat(2, DeadEvidence), "lazy": Seat(2, Lazy)}
    async with audited_job(world, committee, "ann", "eve") as job:
        await asyncio.gather(job.train("ann"), job.train("eve", Adversary("sign-flip", first=2)))
        accounts = await close_accounts(job, "eve", "mallory", "lazy")
        # Either of them may have been the first to accuse Eve, which is honest work and no gain from its vote.
        for name in ("mallory", "lazy"):
            rewards = job.sponsor.history.find(events.AccuserRewarded, accuser=job.client(name).address)
            accounts.profit[name] -= sum(event.amount for event in rewards)
    outcome("a trainer sends false gradients", **accounts.row("eve"))
    outcome("a validator names an evidence document that does not exist", **accounts.row("mallory") | {"parties": {}})
    outcome("a lazy validator skips the common draw", **accounts.row("lazy") | {"parties": {}})
    assert accounts.gain("eve") == -STAKE and accounts.profit["mallory"] == accounts.profit["lazy"] == 0
    assert accounts.document.steps == 8 and accounts.document.model
    assert all(each.signers >= 2 for each in job.head.certifications), "no validator has a quorum alone"


async def test_copied_gradients_and_false_sums_are_slashed(world: World, outcome: Outcome) -> None:
    """The model has enough chunks for every member to own a shard."""
    async with audited_job(world, {"val": Seat()}, "ann", "copier", "owner", hidden=(200,), min_trainers=3) as job:
        cheats = {"ann": None, "copier": Adversary("copy", first=5), "owner": Cheat("false-sum")}
        await asyncio.gather(*(job.train(name, cheat) for name, cheat in cheats.items()))
        accounts = await close_accounts(job, "copier", "owner")
    outcome("a trainer signs true gradients that it has only copied", **accounts.row("copier"))
    outcome("a shard's owner signs false sums", **accounts.row("owner") | {"parties": {}})
    assert accounts.gain("copier") == accounts.gain("owner") == -STAKE and accounts.document.steps == 8
    offenses = [accounts.document.statement(job.client(name).address).offense for name in ("copier", "owner")]
    assert "not computed" in offenses[0] and "false sum" in offenses[1]


@APPEALS
@pytest.mark.parametrize("accuser", ["sponsor", "outsider"])
async def test_a_wrong_bit_that_is_found_in_the_closing_round_voids_no_pay(
    world: World, outcome: Outcome, accuser: str
) -> None:
    """Validators sample no steps here, so that the bit is certain to be certified."""
    async with audited_job(world, {"val": Seat()}, "ann", "mole", "outsider", audit_rate=0.0) as job:
        await asyncio.gather(job.train("ann"), job.train("mole", Adversary("bit-flip", first=5)))
        await job.event(events.ResultProposed, round=1)
        found = await first_false_step(job)
        assert found is not None
        false, state = found
        await job.accuse(accuser, false.accused_part.step, state)
        for number in (1, 2):
            await job.skip_appeals(number)
        accounts = await close_accounts(job, "mole", *{accuser} - {"outsider"})
    if accuser == "sponsor":
        outcome("a sponsor's trainer plants one wrong bit, and the sponsor accuses it", **accounts.row())
    else:
        outcome("a wrong bit is certified, and an outsider accuses it in the closing round", **accounts.row())
    assert (accounts.gain("ann"), accounts.gain("mole"), accounts.gain(accuser)) == (0, -STAKE, REWARD)
    assert accounts.document.false_steps == (state.step,)
    assert "false steps" in audit_warnings(accounts.document, digits_spec(steps=8), 8)[0]


async def test_a_flood_of_accusations_burns_its_bonds_and_shields_nobody(world: World, outcome: Outcome) -> None:
    names = "eve", "ann", "flooder"
    async with audited_job(world, {"val": Seat()}, *names, min_trainers=1) as job, coalition(job, "eve") as eve:
        swarm = await eve.swarm()
        await job.train("ann")
        true_steps = await eve.train(swarm, 4)
        await job.certified(4)
        await asyncio.to_thread(stake_up_to, job.client("flooder"), (QUOTA + 1) * BOND)
        for step in true_steps:
            await job.accuse("flooder", step.signed, step.before)
        await job.accuse("flooder", true_steps[0].signed, true_steps[1].before)
        junk = [str(await asyncio.to_thread(job.host.ipfs.add, bytes(size))) for size in range(QUOTA - 7)]
        for cid in (*junk, "not a CID", WITHHELD):
            await job.accuse_file("flooder", cid)
        with pytest.raises(RevertedError, match="accepts no more accusations"):
            await job.accuse_file("flooder", WITHHELD)
        await eve.publish(swarm, [await asyncio.to_thread(swarm.step, {eve.peer("eve"): negated})])
        accounts = await close_accounts(job, "eve", "flooder")
    outcome("an outsider uses up the accusations, so that its trainer can lie", **accounts.row())
    assert (accounts.gain("flooder"), accounts.gain("eve")) == (-QUOTA * BOND, -STAKE)
    assert accounts.profit["ann"] == 48 * RATE


@APPEALS
async def test_an_appeal_clears_and_pays_a_falsely_convicted_trainer(world: World, outcome: Outcome) -> None:
    committee = {"liar": Seat(agent=FalseResult)}
    async with audited_job(world, committee, "ann", "juror", min_trainers=1) as job, coalition(job, "ann") as ann:
        juror = job.validate("juror", stake=2000 * HYDRA)
        swarm = await ann.swarm()
        await job.until(lambda: juror.reported("staked"), "the juror's stake")
        step = (await ann.train(swarm, 4))[-1]
        await job.accuse("liar", step.signed, step.before)
        await ann.train(swarm, 4)
        assert (await job.event(events.ResultProposed)).result.penalties == [int(job.client("ann").address, 16)]
        accounts = await close_accounts(job, "liar")
        assert (await job.event(events.RoundSettled)).review == Review.FAULTED
    outcome("a captured committee convicts an honest trainer and pays itself", **accounts.row())
    assert accounts.profit["liar"] < -BOND and accounts.profit["juror"] > 0 and accounts.profit["ann"] == 96 * RATE
    assert accounts.document.model and not juror.reported("accepted"), "the juror never followed the job"


@pytest.mark.parametrize("flaw", [pytest.param("withheld", marks=pytest.mark.smoke("I5")), "invalid"])
async def test_a_certified_segment_that_is_flawed_pays_nobody(world: World, outcome: Outcome, flaw: str) -> None:
    """The test holds the committee's key while it certifies. A real validator then computes the round."""
    async with audited_job(world, {}, "val", "ann", "eve") as job:
        committee, job_id = job.client("val"), job.job.job_id
        await asyncio.to_thread(form_committee, committee, job_id)
        async with coalition(job, "ann", "eve") as trainers:
            await asyncio.to_thread(begin_training, committee, job_id)
            swarm, eve = await trainers.swarm(), trainers.peer("eve")

        def certify(cid: str, last: record.StepRecord) -> None:
            make_move(committee, job_id, Certificate(last.step + 1, record.digest(last), swarm.state.digest(), cid))

        def cheat() -> None:
            true = swarm.train(4)
            certify(str(job.host.ipfs.add(encode_segment([step.signed for step in true]))), true[-1].record)
            inflated = {eve: lambda claim: replace(claim, samples=1000)}
            false = [swarm.step(inflated, batches={eve: 12}) for _ in range(4)]
            cid = str(job.host.ipfs.add(encode_segment([step.signed for step in false])))
            certify(WITHHELD if flaw == "withheld" else cid, false[-1].record)

        await asyncio.to_thread(cheat)
        job.validate("val")
        accounts = await close_accounts(job, "val", "eve", is_cut_short=True)
    outcome(f"a captured committee certifies a segment for its own trainer that is {flaw}", **accounts.row())
    assert accounts.profit["ann"] == accounts.profit["eve"] == 24 * RATE, "I5: a file that is missing convicts nobody"
    assert accounts.profit["sponsor"] > -2 * FEE and not accounts.document.model


STEERED = {
    "steps": 40,
    "rate": 30 * RATE,
    "optimizer": {"name": "sgd", "lr": 0.1, "momentum": 0.0},
    "validation_split": 0.3,
    "min_trainers": 1,
}


@pytest.mark.parametrize(
    ("tickets", "rate"), [([18], DEFAULT_AUDIT_RATE), ([4, 4, 4, 3, 3], DEFAULT_AUDIT_RATE), ([18], 1.0)]
)
async def test_steering(world: World, outcome: Outcome, tickets: list[int], rate: float) -> None:
    """One false update switches off every hidden unit. All later gradients are true, and follow from the labels alone.

    Below a rate of 1, the outcome depends on the validators' draws, and is only reported.
    """
    committee = {f"val{index}": Seat(count) for index, count in enumerate(tickets)}
    async with (
        audited_job(world, committee, "eve", "ann", audit_rate=rate, **STEERED) as job,
        coalition(job, "eve") as eve,
    ):
        swarm = await eve.swarm()
        await job.train("ann")  # she takes over if eve is expelled

        def steer(claim: Claim) -> Claim:
            return replace(claim, vector=(swarm.state.parameters + 1) * np.float32(10))

        await eve.publish(swarm, [await asyncio.to_thread(swarm.step, {eve.peer("eve"): steer})])
        later = await eve.train(swarm, 39)
        assert all(np.count_nonzero(np.frombuffer(step.entry.result, "<f4")) <= 10 for step in later)
        accounts = await close_accounts(job, "eve")

    # None of her pay is for useful work, so all of it is her gain and the sponsor's loss.
    pay, full_pay = accounts.due["eve"], 40 * 12 * job.job.terms.rate_per_sample
    was_caught = job.sponsor.history.find(events.TrainerBanned)
    assert accounts.profit["eve"] == (pay - STAKE if was_caught else full_pay) and accounts.gain("ann") == 0
    assert rate < 1 or (was_caught and not pay), "I3"
    assert not (was_caught and pay) or accounts.document.false_steps == (0,)
    name = f"steering at a rate of {rate:g} with a committee of {len(tickets)}"
    missed = 1 - deterrence.replay_probability(job.job.terms, 12)
    unseen = math.prod(
        missed * (1 - deterrence.expected_replayed_steps(job.job.spec, count / 18) / 40) for count in tickets
    )
    row = {"attacker_gain": accounts.profit["eve"], "honest_loss": pay, "parties": accounts.profit}
    outcome(f"{name}: {'caught' if was_caught else 'not caught'}", **row, residual=rate < 1)
    if rate < 1:
        gain, loss = int(unseen * full_pay - (1 - unseen) * STAKE), int(unseen * full_pay)
        outcome(f"{name}: expected, {unseen:.0%} unseen", attacker_gain=gain, honest_loss=loss, residual=True)


async def test_a_false_last_step_is_accused_after_its_certification(world: World, outcome: Outcome) -> None:
    """The replay is slow, and nobody appeals. Only the member's late report keeps the job open for its accusation."""
    replay_next = Replayer.replay_next

    async def once_the_vote_is_open(replayer: Replayer) -> bool:
        await job.event(events.VoteOpened)
        return await replay_next(replayer)

    async with audited_job(world, {"val": Seat()}, "eve", min_trainers=1, audit_rate=0.999999) as job:
        with mock.patch.object(Replayer, "replay_next", once_the_vote_is_open):
            async with coalition(job, "eve") as eve:
                swarm = await eve.swarm()
                await eve.train(swarm, 7)
                await eve.publish(swarm, [await asyncio.to_thread(swarm.step, {eve.peer("eve"): negated})])
                accounts = await close_accounts(job, "eve")
    outcome("a trainer lies in the last step, which is certified before its replay", **accounts.row())
    assert accounts.gain("eve") == -STAKE and accounts.document.false_steps == (7,)
