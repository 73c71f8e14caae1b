"""Attacks by a swarm's majority that prove no lie, against real trainers and validators. They cost only time.

The assertions cite docs/protocol.md#invariants by number.
"""

import asyncio
import contextlib
import shutil
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any
from unittest import mock

import numpy as np
import pytest

from hydra_node.allreduce.member import Member
from hydra_node.chain.bindings.events import JobEnded, Restarted, Slashed
from hydra_node.p2p.identity import Identity
from hydra_node.protocol.jobs.registration import committee_peers
from hydra_node.trainer.session import OMITTED_FRACTION, TrainingSession
from hydra_validator.audit.seating import Lottery
from tests.attacks.accounts import close_accounts
from tests.support.allreduce.byzantine_members import censor
from tests.support.training.cheats import Cheat
from tests.support.validator.audited_job import RATE, STAKE, AuditedJob, Seat, audited_job
from tests.support.validator.coalition import coalition
from tests.support.validator.validators import World, running_world

pytestmark = pytest.mark.slow
Outcome = Callable[..., None]
TRAINERS = "eve", "sybil", "ann"
STALL_SECONDS = 6


@pytest.fixture
def world(tmp_path: Path) -> Iterator[World]:
    yield from running_world(tmp_path, block_time=0, grace_seconds=900)


@contextlib.contextmanager
def with_ann_last(job: AuditedJob) -> Iterator[None]:
    """Let the attackers win the lots, which is the worst case for the honest trainer."""
    luck = [job.client(name).address for name in TRAINERS]
    order = Lottery.order
    with mock.patch.object(Lottery, "order", lambda *given: sorted(order(*given), key=luck.index)):
        yield


async def test_an_idle_majority_only_delays_an_honest_trainer(world: World, outcome: Outcome) -> None:
    terms: dict[str, Any] = {"min_trainers": 3, "steps": 4, "stall_seconds": STALL_SECONDS}
    async with audited_job(world, {"val": Seat()}, *TRAINERS, **terms) as job, coalition(job, "eve", "sybil"):
        with with_ann_last(job):
            await job.train("ann")
            accounts = await close_accounts(job, "eve", "sybil")
    outcome("an idle majority wins the lots and claims to be training", **accounts.row())
    assert accounts.profit["ann"] == 48 * RATE and accounts.profit["eve"] == accounts.profit["sybil"] == 0
    turns = [restart.launch.roster for restart in job.head.restarts if restart.launch.opens_at > restart.step]
    assert turns[:3] == [[job.client(name).address] for name in TRAINERS]


async def test_a_squatter_that_holds_the_only_seat_is_replaced(world: World, outcome: Outcome) -> None:
    """No member has a quorum alone, so they must agree on each seating."""
    terms: dict[str, Any] = {"min_trainers": 1, "seats": 1, "steps": 4, "stall_seconds": STALL_SECONDS}
    committee = {"val": Seat(9), "other": Seat(9)}
    async with audited_job(world, committee, "eve", "ann", **terms) as job, coalition(job, "eve"):
        await job.event(Restarted, number=1)
        await job.train("ann")
        accounts = await close_accounts(job, "eve")
    outcome("a squatter holds the only seat and claims to be training", **accounts.row())
    assert accounts.profit["ann"] == 48 * RATE and accounts.profit["eve"] == 0


async def test_a_false_state_and_withheld_records_void_no_certified_work(world: World, outcome: Outcome) -> None:
    async with (
        audited_job(world, {"val": Seat()}, *TRAINERS, stall_seconds=2 * STALL_SECONDS) as job,
        coalition(job, "eve", "sybil") as majority,
    ):
        swarm = await majority.swarm()
        await majority.train(swarm, 4)
        swarm.state.parameters += np.float32(1)
        await majority.train(swarm, 4)
        await job.certified(4)
        ann = await job.train("ann")
        await job.event(Restarted, number=2)
        for member in majority.members.values():  # they still claim to hold eight steps
            await asyncio.to_thread(shutil.rmtree, member.journal.folder)
        await job.event(Restarted, number=3)
        majority.retire()
        accounts = await close_accounts(job, "eve", "sybil")
    outcome("a majority switches to a false state, and then withholds its records", **accounts.row())
    assert accounts.profit["ann"] == accounts.profit["eve"] + accounts.profit["sybil"] == 48 * RATE
    assert {step["step"] for step in ann.reported("step")} == {4, 5, 6, 7} and ann.reported("fetching_checkpoint")
    assert job.agents["val"].reported("step_refused")
    assert not job.sponsor.history.find(Slashed), "I5: a step that could not be checked is no evidence"


async def test_of_two_rival_branches_at_most_one_is_paid(world: World, outcome: Outcome) -> None:
    """Each validator is shown another branch, and needs the other's signature. They may also learn from each other."""
    committee = {"val": Seat(9), "other": Seat(9)}
    async with (
        audited_job(world, committee, *TRAINERS, stall_seconds=2 * STALL_SECONDS) as job,
        coalition(job, "eve", "sybil") as majority,
    ):
        swarm, validators = await majority.swarm(), committee_peers(job.sponsor, job.job.job_id)
        branches = {}
        for name, shown_to in (("eve", "val"), ("sybil", "other")):
            majority.members[name].confidant = validators[job.client(shown_to).address]
            branch, batches = swarm.fork(), {majority.peer(name): 12}
            branches[name] = [await asyncio.to_thread(branch.step, batches=batches) for _ in range(4)]
        await asyncio.gather(*(majority.publish(swarm, steps, name) for name, steps in branches.items()))
        await job.train("ann")
        await job.until(lambda: job.head.step or job.head.launch > 1, "a move")
        majority.retire()
        accounts = await close_accounts(job, "eve", "sybil")
    outcome("a majority shows rival branches to validators that need each other", **accounts.row())
    assert sum(accounts.profit[name] for name in TRAINERS) == 96 * RATE and accounts.profit["ann"] >= 48 * RATE
    assert min(accounts.profit["eve"], accounts.profit["sybil"]) == 0


class Censor(Cheat):
    """Leaves out the contributions of `victim` when it leads."""

    def __init__(self, victim: str) -> None:
        super().__init__("censor")
        self.victim = victim

    def member_class(self) -> type[Member]:
        return censor(0, self.victim)


async def test_a_censoring_majority_is_paid_only_for_its_own_work(world: World, outcome: Outcome) -> None:
    async with audited_job(world, {"val": Seat()}, *TRAINERS, min_trainers=3, steps=40) as job:
        (world.folder / "ann" / "data").mkdir()
        victim = str(Identity.load_or_create(world.folder / "ann" / "data" / "peer.key").peer_id)
        censors = (job.train(name, Censor(victim)) for name in ("eve", "sybil"))
        spying = mock.patch.object(TrainingSession, "_observe", autospec=True, side_effect=TrainingSession._observe)
        with with_ann_last(job), spying as spy:
            await asyncio.gather(*censors, job.train("ann"))
            accounts = await close_accounts(job, "eve", "sybil")
    steps = [call.args[-1] for call in spy.call_args_list if call.args[-1].me == victim]
    omitted = sum(step.shares[step.me] for step in steps if step.timing and step.me not in step.contributors)
    outcome(f"a majority censors a trainer, which stops after {omitted} unpaid samples", **accounts.row())
    # She notices at her next poll of the chain, by when the swarm may be two segments further. She tries again in
    # each launch.
    segment = 4 * 12
    assert omitted <= job.head.launch * (segment + OMITTED_FRACTION * steps[-1].credited + 2 * segment)
    assert accounts.document.steps == 40


@pytest.mark.smoke("I4", "I6")
async def test_trainers_that_only_stall_lock_their_stake_until_the_deadline(world: World, outcome: Outcome) -> None:
    async with (
        audited_job(world, {"val": Seat()}, "eve", "sybil", stall_seconds=STALL_SECONDS) as job,
        coalition(job, "eve", "sybil"),
    ):
        await job.event(Restarted, number=2)
        eve, job_id = job.client("eve"), job.job.job_id
        await asyncio.to_thread(eve.training.leave, job_id)
        assert eve.training.trainer(job_id, eve.address).allocation == STAKE, "I4: delay locks stake"
        assert not eve.training.is_releasable(job_id, eve.address)
        deadline = eve.escrow.job(job_id).work_end
        await job.skip_to(deadline)
        accounts = await close_accounts(job, "eve", "sybil")
        assert (await job.event(JobEnded)).timestamp < deadline + 3600, "I4: and ends at the deadline"
    outcome("the only trainers stall until the deadline; the sponsor pays the fees", **accounts.row())
    assert accounts.profit["eve"] == accounts.profit["sybil"] == accounts.document.steps == 0
