"""Slow links, absent trainers and a validator's own failures delay pay, and never cost a trainer its stake."""

import asyncio
import contextlib
import random
from collections.abc import AsyncIterator, Iterator
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import pytest

from hydra_node import settlements
from hydra_node.chain.contracts import actions
from hydra_node.chain.contracts.client import ChainClient
from hydra_node.chain.enums import Role
from hydra_node.host import Host
from hydra_node.jobs.job import load, swarm_id
from hydra_node.p2p.identity import Identity
from hydra_node.storage import errors
from hydra_node.trainer.posting import JournalInfo, SegmentPoster, discard_evidence
from hydra_node.training.config.spec import make
from hydra_node.training.journal.journal import Journal
from hydra_validator.audit.agent import AuditAgent, JobAudit
from hydra_validator.audit.verify import verify
from hydra_validator.watch import Watch
from tests.support.validator.audited_job import FEE, open_job, publish_dataset, register_trainer
from tests.support.validator.training_round import Swarm
from tests.support.validator.validators import HYDRA, World, digits_files, quiet, running_world

pytestmark = pytest.mark.slow

TRAINERS = ("ann", "ben")
FAILURES = (
    OSError, MemoryError, RuntimeError, KeyError, TimeoutError, errors.StorageError, errors.StorageUnavailableError,
    errors.CorruptBlockError, errors.QuotaExceededError, errors.ContentNotFoundError,
)  # fmt: skip


@pytest.fixture
def world(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[World]:
    monkeypatch.setattr("hydra_validator.audit.agent.MAX_RETRY_SECONDS", 0.01)
    monkeypatch.setattr("hydra_validator.audit.agent.RECHECK_SECONDS", 0)
    monkeypatch.setattr("hydra_validator.audit.downloads.STALL_SECONDS", 2.0)
    yield from running_world(tmp_path)


class FlakyStore:
    """An `IpfsClient` whose calls fail at random, with each kind of exception in turn."""

    def __init__(self, ipfs: Any) -> None:
        self.ipfs, self.failures, self.random = ipfs, 0, random.Random(1)

    def __getattr__(self, name: str) -> Any:
        if self.random.random() < 0.2:
            self.failures += 1
            raise FAILURES[self.failures % len(FAILURES)]("injected")
        return getattr(self.ipfs, name)


@dataclass
class PostedJob:
    """A job whose trainers, both on `host`, have posted all its steps."""

    world: World
    host: Host
    client: ChainClient
    job_id: int
    swarm: Swarm

    @contextlib.asynccontextmanager
    async def validator(self, name: str, wrap: Any = lambda ipfs: ipfs) -> AsyncIterator[Host]:
        watch = Watch(self.world.client(name), quiet)
        start = Host.start(self.world.folder / name / "host", bootstrap=[str(self.host.address)])
        async with start as host, asyncio.TaskGroup() as group:
            used = replace(host, ipfs=wrap(host.ipfs))
            agent = AuditAgent(watch, used, lambda *event: print(name, *event[:2]), JobAudit, "cpu")
            tasks = [group.create_task(each.run()) for each in (watch, agent)]
            yield used
            for task in tasks:
                task.cancel()

    async def settlement(self, *, last: bool) -> tuple[list[settlements.TrainerStatement], Any]:
        """Wait for a settlement, and return the trainers' statements and the reward tree."""
        history = self.client.history
        event = await history.wait_for(lambda h: h.find("RoundSettled", last=last), "a settlement", 150)
        assert not history.find("Slashed") and not history.find("TrainerBanned")
        document = await asyncio.to_thread(settlements.read, history, self.host.ipfs, event)
        return [document.statement(self.world.client(name).address) for name in TRAINERS], document.tree(event)

    async def provide(self, trainer: int, kind: str) -> None:
        entries = self.swarm.entries[self.swarm.peers[trainer]]
        await asyncio.to_thread(self.host.ipfs.add, [getattr(entry, kind) for entry in entries])

    async def skip(self, seconds: int) -> None:
        await asyncio.to_thread(self.client.rpc.request, "evm_increaseTime", seconds)


@contextlib.asynccontextmanager
async def posted_job(
    world: World, *validators: str, upload: float | None = None, **changes: Any
) -> AsyncIterator[PostedJob]:
    world.fund("sponsor", *TRAINERS, *validators)
    for name in validators:
        actions.stake(world.client(name), Role.VALIDATOR, 300 * HYDRA)
    async with Host.start(world.folder / "host", upload_limit=upload) as host:
        sponsor, identities = world.client("sponsor"), [Identity.generate() for _ in TRAINERS]
        spec = make(
            dataset=await asyncio.to_thread(publish_dataset, host, digits_files(world.folder)["honest"]), shape=(8, 8),
            classes=10, optimizer={"name": "sgd", "lr": 0.01}, global_batch=8, seed=3, audit_rate=0.1,
            **{"model": {"family": "mlp", "hidden": (8,)}, "steps": 4, "round_steps": 4, **changes},
        )  # fmt: skip
        job_id = await asyncio.to_thread(open_job, sponsor, host, spec)
        job = await asyncio.to_thread(load, sponsor, host.ipfs, job_id)
        registry = world.deployment.address("TrainingRegistry")
        swarm = Swarm(spec, job.samples, identities, swarm=swarm_id(world.chain.chain_id, registry, job_id))
        await asyncio.to_thread(swarm.train, spec.steps)

        async def post(name: str, identity: Identity) -> None:
            client, peer = world.client(name), str(identity.peer_id)
            await asyncio.to_thread(register_trainer, client, identity, job_id)
            with Journal(world.folder / name / "journal") as journal:
                journal.append_view(swarm.views[0])
                for entry in swarm.entries[peer]:
                    journal.append(entry)
                info = JournalInfo(job_id, peer, spec.steps, spec.round_steps)
                await SegmentPoster(host.ipfs, client, journal, info, quiet).finish("")

        await asyncio.gather(*map(post, TRAINERS, identities))
        posted = PostedJob(world, host, sponsor, job_id, swarm)
        await posted.skip(6)
        yield posted


async def test_validator_with_a_failing_store_accuses_nobody_and_everyone_is_paid(world: World) -> None:
    async with (
        posted_job(world, "flaky", "fast", round_steps=1) as job,
        job.validator("fast"),
        job.validator("flaky", FlakyStore) as flaky,
    ):
        statements, tree = await job.settlement(last=True)
    assert [each.samples_paid for each in statements] == [16, 16]
    assert vars(flaky.ipfs)["failures"] >= len(FAILURES)
    fees = {tree.reward_of(world.client(name).address).cumulative for name in ("flaky", "fast")}
    assert len(fees) == 1 and min(fees) >= FEE


async def test_large_vectors_on_a_slow_link_are_paid_although_chain_time_jumps(world: World) -> None:
    model = {"family": "mlp", "hidden": (2900, 2900)}  # 132 blocks a vector, which take longer than the stall timeout
    async with posted_job(world, "val", upload=15e6, model=model, steps=1) as job, job.validator("val"):
        await job.skip(86_400)
        statements, _ = await job.settlement(last=True)
    assert [each.samples_paid for each in statements] == [4, 4]


async def test_late_evidence_is_paid_and_withheld_evidence_forfeits_only_pay(world: World) -> None:
    async with posted_job(world, "val") as job:
        discard_evidence(job.host.store, job.job_id)
        async with job.validator("val"):
            statements, _ = await job.settlement(last=False)
            assert [each.unpaid for each in statements] == [{"missing": 16}] * 2
            await job.provide(0, "result")
            await job.provide(0, "contribution")
            await job.skip(3600)
            statements, _ = await job.settlement(last=True)
            assert [(each.samples_paid, each.unpaid) for each in statements] == [(16, {}), (0, {"missing": 16})]
            await job.provide(1, "contribution")
            found = await verify(job.client, job.host.ipfs, job.job_id, quiet)
            assert found.holds, "evidence after the deadline does not make the settlement false"
