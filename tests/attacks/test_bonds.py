"""Attempts to burn honest members' bonds, or to escape a conviction, with accusations that are hard to judge."""

import asyncio
from collections.abc import Callable, Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from msgspec import structs

from hydra_node.chain.bindings import events
from hydra_node.chain.contracts.lifecycle import job_state
from hydra_node.chain.enums import Role
from hydra_node.compute.data.feeds import Feed
from hydra_node.compute.data.sampler import Sampler
from hydra_node.compute.engine.manifest import MANIFEST_FILE, gradient_file
from hydra_node.compute.engine.program import Program, load_program
from hydra_node.compute.engine.state import checkpoint_buffers
from hydra_node.compute.exact.graph import DType, Graph, Node, Operator, View
from hydra_node.datasets import sharded
from hydra_node.datasets.columns import Column
from hydra_node.ipfs.ipld.cid import Cid, Multicodec
from hydra_node.ipfs.ipld.unixfs import cid_of
from hydra_node.p2p.host import Host
from hydra_node.protocol.jobs.registration import stake_up_to
from hydra_node.system.sandbox.process import LimitExceededError
from hydra_validator.audit.job_resources import JobResources
from hydra_validator.audit.judge import TrainingJudge
from tests.attacks.accounts import close_accounts
from tests.support.training.programs import MemoryFile, classifier_feeds, mlp, trace_program
from tests.support.validator.audited_job import STAKE, AuditedJob, Seat, audited_job
from tests.support.validator.coalition import coalition
from tests.support.validator.scripted_swarm import FIELDS, Claim, negated
from tests.support.validator.validators import HYDRA, World, running_world

pytestmark = pytest.mark.slow
Outcome = Callable[..., None]
SUPPORT = "tests.support.validator.audited_job"
SHARE = 6  # the samples of each of two trainers in a step
LONG_JOB: dict[str, Any] = {"steps": 5000, "rate": 1, "audit_rate": 0.05}


@pytest.fixture
def world(tmp_path: Path) -> Iterator[World]:
    yield from running_world(tmp_path, block_time=0, grace_seconds=900)


def program_with_a_slow_bucket(*_: Any, **fields: Any) -> Program:
    """Return a tiny classifier that adds up about 2**41 zeros for each text of two tokens, at a truthful cost."""
    feeds = [*classifier_feeds((2,), 2), Feed(name="text", dtype="int32", padding=0)]
    plain = trace_program(mlp([2, 4, 2]), feeds, **fields | {"micro_batch": 1, "buckets": (1, 2)})
    graph = plain.graphs[2].gradient
    zero = Node(Operator.CONSTANT, DType.FLOAT, ())
    broadcast = View(len(graph.nodes), (1, 32, 1 << 25), (0, 0, 0), 0)
    total = Node(Operator.SUM, DType.FLOAT, (1, 32), (broadcast,))
    padded = Graph.checked([*graph.nodes, zero, *[total] * 2000], graph.outputs)

    first, second = plain.manifest.buckets
    second = structs.replace(second, cost=padded.operations // graph.operations)
    manifest = structs.replace(plain.manifest, buckets=(first, second))
    files = dict(plain.files)
    for name, data in ((gradient_file(2), padded.to_bytes()), (MANIFEST_FILE, manifest.to_json())):
        files[name] = MemoryFile(name, data)
    return load_program(plain.spec, files.values())


def hide_slow_samples(monkeypatch: pytest.MonkeyPatch, count: int) -> None:
    """Put slow samples into the second trainer's share of step 0, among so many others that no timing meets one."""
    size = LONG_JOB["steps"] * 2 * SHARE
    lengths = np.ones(size, int)
    lengths[Sampler(FIELDS["seed"], size).indices(SHARE, SHARE + count)] = 2
    columns = [
        Column("X", "array", shape=(2,), dtype="float32"),
        Column("y", "category", "label", names=("no", "yes")),
        Column("text", "tokens"),
    ]

    def publish(host: Host, file: Path) -> str:
        rows = ({"X": np.ones(2, np.float32), "y": 0, "text": np.zeros(length, np.int32)} for length in lengths)
        return str(sharded.write(host.ipfs, columns, rows, license_name="CC0-1.0"))

    monkeypatch.setattr(f"{SUPPORT}.publish_dataset", publish)
    monkeypatch.setattr(f"{SUPPORT}.mlp_program", program_with_a_slow_bucket)


async def end_work(job: AuditedJob) -> None:
    await job.skip_to(job_state(job.sponsor.history, job.job.job_id).work_end)


async def reason_for_declining(world: World, **terms: Any) -> str:
    async with audited_job(world, {}, "val", **terms) as job:
        job.validate("val", stake=450 * HYDRA)
        return (await job.event(events.Declined)).reason


async def test_a_job_whose_worst_step_is_too_slow_is_declined(world: World, monkeypatch: pytest.MonkeyPatch) -> None:
    hide_slow_samples(monkeypatch, 1)
    assert "the costliest step" in await reason_for_declining(world, **LONG_JOB)


async def test_a_job_whose_bond_is_most_of_the_stake_is_declined(world: World, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(f"{SUPPORT}.STAKE", 1600 * HYDRA)
    assert "--max-bond" in await reason_for_declining(world)


@pytest.mark.parametrize("slow_samples", [0, SHARE], ids=["control", "attack"])
async def test_slow_samples_beside_a_lie_burn_no_bond_and_shield_nobody(
    world: World, outcome: Outcome, monkeypatch: pytest.MonkeyPatch, slow_samples: int
) -> None:
    """The member is made to accept the job, as it would if the samples were slower than their operations suggest."""
    hide_slow_samples(monkeypatch, slow_samples)
    monkeypatch.setattr("hydra_node.protocol.jobs.estimate.replay_window", lambda _: 0)
    async with (
        audited_job(world, {"val": Seat()}, "eve", "mole", **LONG_JOB) as job,
        coalition(job, "eve", "mole") as trainers,
    ):
        swarm = await trainers.swarm()
        monkeypatch.setattr(swarm, "_claim", lambda *_: Claim(np.zeros(swarm.model.size, np.float32), SHARE, b""))
        bait = swarm.step({trainers.peer("eve"): lambda claim: replace(claim, samples=SHARE + 1)})
        await trainers.publish(swarm, [bait])
        await job.event(events.Accused)
        await end_work(job)
        accounts = await close_accounts(job, "sponsor", "eve", "mole")
    outcome(f"a sponsor has a member accuse a step with {slow_samples} very slow samples", **accounts.row())
    assert (accounts.gain("val"), accounts.gain("eve")) == (STAKE // 4, -STAKE)


@pytest.mark.smoke("I5")
async def test_an_accusation_that_times_out_keeps_its_bond_and_is_made_again(
    world: World, outcome: Outcome, monkeypatch: pytest.MonkeyPatch
) -> None:
    replay = JobResources._replay

    async def too_slow_at_first(resources: JobResources, accused: events.Accused) -> None:
        if accused.number == 0:
            raise LimitExceededError("it took too long")
        await replay(resources, accused)

    monkeypatch.setattr(JobResources, "_replay", too_slow_at_first)
    async with audited_job(world, {"val": Seat()}, "eve", min_trainers=1) as job, coalition(job, "eve") as eve:
        swarm = await eve.swarm()
        await eve.publish(swarm, [await asyncio.to_thread(swarm.step, {eve.peer("eve"): negated})])
        await job.event(events.Accused)
        await job.skip_to_interim_round()
        assert not (await job.event(events.RoundSettled)).result.penalties, "I5"
        await job.event(events.Accused, number=1)
        await end_work(job)
        accounts = await close_accounts(job, "eve")
    outcome("a cheat's accusation times out in its first round", **accounts.row())
    assert (accounts.gain("val"), accounts.gain("eve")) == (STAKE // 4, -STAKE)


async def test_odd_names_split_no_vote_and_delete_nothing(
    world: World, outcome: Outcome, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Four accusations name bytes that are not UTF-8, two other spellings of the model's CID, and the program."""
    delete_all = TrainingJudge._delete_all
    cleaned: set[TrainingJudge] = set()

    def delete_and_tell(judge: TrainingJudge) -> None:
        delete_all(judge)
        cleaned.add(judge)

    monkeypatch.setattr(TrainingJudge, "_delete_all", delete_and_tell)
    committee = dict.fromkeys(("first", "second"), Seat(9))
    async with audited_job(world, committee, "eve", min_trainers=1) as job, coalition(job, "eve") as eve:
        swarm, client = await eve.swarm(), job.client("eve")
        steps = await asyncio.to_thread(swarm.train, 8)
        model = b"".join(checkpoint_buffers(job.job.program, swarm.state.parameters, 8))
        cid = cid_of(model)
        await asyncio.to_thread(stake_up_to, client, STAKE)
        call = client.training.call("accuse", job.job.job_id, Role.TRAINER, "name")
        await asyncio.to_thread(client.send, replace(call, data=call.data.replace(b"name", b"\xc0\xff\0/")))
        for name in (str(cid).upper(), str(Cid(Multicodec.DAG_PB, cid.digest)), job.job.spec.program):
            await job.accuse_file("eve", name)
        await eve.publish(swarm, steps)
        accounts = await close_accounts(job, "eve")
        await job.until(lambda: len(cleaned) == len(committee), "the cleanup")
        assert await asyncio.to_thread(job.host.ipfs.cat, cid) == model
    outcome("accusations name files by odd names", **accounts.row())
    assert accounts.gain("eve") == -4 * (STAKE // 4)
    assert not any(each.vote.attempt for each in job.sponsor.history.find(events.VoteOpened)), "no jury was needed"
