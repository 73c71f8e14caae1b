"""Sponsors who try to get steps without paying for them, against real trainers and validators."""

import asyncio
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from hydra_node.chain.bindings.events import Restarted
from hydra_node.chain.contracts.lifecycle import job_state
from hydra_node.compute.engine.manifest import evaluation_file
from hydra_node.compute.engine.program import Program, load_program
from hydra_node.compute.exact.graph import DType, Graph, Node, Operator, View
from hydra_node.protocol.jobs import certification_timing
from hydra_node.protocol.jobs.registration import closing_seconds
from hydra_node.protocol.jobs.seats import occupancy_of
from hydra_validator.audit.judge import TrainingJudge
from hydra_validator.committee.judge import Services, UnsuitableJobError
from hydra_validator.watch import ChainMonitor
from tests.attacks.accounts import close_accounts
from tests.support.training.programs import MemoryFile, mlp_program
from tests.support.validator.audited_job import RATE, STAKE, Seat, audited_job
from tests.support.validator.coalition import coalition
from tests.support.validator.validators import World, quiet, running_world

pytestmark = pytest.mark.slow
Outcome = Callable[..., None]
BATCH = 12


@pytest.fixture
def world(tmp_path: Path) -> Iterator[World]:
    yield from running_world(tmp_path, block_time=0, grace_seconds=900)


@pytest.mark.parametrize("ending", [pytest.param("cancellation", marks=pytest.mark.smoke("I2")), "deadline"])
async def test_checked_steps_are_paid_although_a_mole_claims_to_train(
    world: World, outcome: Outcome, monkeypatch: pytest.MonkeyPatch, ending: str
) -> None:
    """Neither a full segment nor the committee's clock comes before the work ends."""
    monkeypatch.setattr(
        certification_timing, "DEVNET_TIMING", certification_timing.DEVNET_TIMING._replace(certify_seconds=10**6)
    )
    terms: dict[str, Any] = {"steps": 3000, "min_trainers": 1, "audit_rate": 0.05, "stall_seconds": 10**6}
    async with audited_job(world, {"val": Seat()}, "ann", "mole", **terms) as job, coalition(job, "ann") as ann:
        swarm, job_id = await ann.swarm(), job.job.job_id
        async with coalition(job, "mole") as mole:
            mole.members["mole"].steps = 3000
            await job.until(lambda: len(occupancy_of(job.sponsor, job_id).seated) == 2, "the mole's seat")
            await ann.train(swarm, 65)
            ann.retire()
            if ending == "cancellation":
                await asyncio.to_thread(job.sponsor.settlements.cancel, job_id)
            else:
                state = job_state(job.sponsor.history, job_id)
                await job.skip_to(state.work_end - closing_seconds(state.duration, state.window))
            await job.certified(65)
            await job.skip_to(job_state(job.sponsor.history, job_id).work_end)
            accounts = await close_accounts(job, "sponsor", "mole")
    outcome(f"a sponsor's mole claims to be training until the {ending}", **accounts.row())
    assert accounts.profit["ann"] == 65 * BATCH * RATE and len(job.sponsor.history.find(Restarted)) == 1


def with_endless_evaluation(*args: Any, **fields: Any) -> Program:
    program = mlp_program(*args, **fields)
    graph = program.graphs[0].evaluation
    zeros = View(len(graph.nodes), (1, 32, 1 << 25), (0, 0, 0), 0)
    long_sums = [Node(Operator.SUM, DType.FLOAT, (1, 32), (zeros,)) for _ in range(400)]
    padded = Graph.checked([*graph.nodes, Node(Operator.CONSTANT, DType.FLOAT, ()), *long_sums], graph.outputs)
    name = evaluation_file(0)
    return load_program(program.spec, {**program.files, name: MemoryFile(name, padded.to_bytes())}.values())


async def test_no_pay_waits_for_an_evaluation(world: World, outcome: Outcome, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("tests.support.validator.audited_job.mlp_program", with_endless_evaluation)
    async with audited_job(world, {"val": Seat()}, "ann", steps=40, min_trainers=1, validation_split=0.3) as job:
        await job.train("ann")
        accounts = await close_accounts(job, "sponsor")
    outcome("a sponsor's evaluation never ends", **accounts.row())
    assert accounts.profit["ann"] == 40 * BATCH * RATE


HOSTILE_TERMS: dict[str, tuple[dict[str, Any], str]] = {
    "no time before the deadline": ({"duration": 4}, "certifying the last steps"),
    "more to replay than the notice allows": (
        {
            "steps": 10_000,
            "global_batch": 2000,
            "rate": 1,
            "window": 20,
            "min_link_speed": 10**11,
            "micro_batch": 64,
        },
        "certifying the last steps",
    ),
    "sabotage for one wei less than it destroys": ({"rate": STAKE * 3 // (8 * BATCH) + 1}, "can spoil"),
}


@pytest.mark.parametrize("name", HOSTILE_TERMS)
async def test_terms_that_would_leave_work_unpaid_are_declined(world: World, name: str) -> None:
    terms, reason = HOSTILE_TERMS[name]
    async with audited_job(world, {}, **terms) as job:
        judge = TrainingJudge(Services(ChainMonitor(job.sponsor, quiet), job.host, quiet), job.job.job_id)
        with pytest.raises(UnsuitableJobError, match=reason):
            await judge.assess()
