"""Trainers under a test's control. They stake and serve journals like real ones, and sign whatever it tells them to."""

import asyncio
import contextlib
import copy
from collections.abc import AsyncIterator, Sequence
from dataclasses import dataclass

from hydra_node.chain.bindings.events import Restarted
from hydra_node.compute.engine.state import TrainState
from hydra_node.p2p.host import Host
from hydra_node.protocol.jobs import registration
from hydra_node.protocol.jobs.job_files import swarm_id
from hydra_node.protocol.jobs.registration import enrollment_of
from hydra_node.runner.journal import Journal, JournalStatus, PeerActivity, protocol_name, serve_journal
from tests.support.validator.audited_job import STAKE, AuditedJob
from tests.support.validator.scripted_swarm import Step, Swarm


@dataclass
class Puppet:
    """One trainer, which claims to hold `steps` steps, and answers everybody or only its `confidant`."""

    host: Host
    journal: Journal
    steps: int = 0
    confidant: str = ""

    def admits(self, peer: str) -> bool:
        return self.confidant in {"", peer}


class Coalition:
    """Scripted trainers of one job, by name. They claim to be training in every launch until they `retire`."""

    def __init__(self, job: AuditedJob) -> None:
        self.members: dict[str, Puppet] = {}
        self._job = job
        self._launch = 0
        self._activity = PeerActivity.TRAINING

    def peer(self, name: str) -> str:
        return str(self.members[name].host.peer_id)

    async def swarm(self, launch: int = 1, state: TrainState | None = None) -> Swarm:
        """Wait for a launch, and found its swarm at `state` or at the initial weights."""
        job, self._launch = self._job, launch
        restarted = await job.event(Restarted, number=launch)
        return await asyncio.to_thread(
            Swarm,
            job.job.program,
            job.job.samples,
            [member.host.identity for member in self.members.values()],
            swarm=swarm_id(job.sponsor, job.job.job_id, launch),
            roster=enrollment_of(job.sponsor, job.job.job_id).peers(restarted.launch.roster),
            state=copy.deepcopy(state),
        )

    async def publish(self, swarm: Swarm, steps: Sequence[Step], *names: str) -> None:
        """Put steps into the journals of some members, by default of all."""
        for name in names or self.members:
            member = self.members[name]
            for step in steps:
                await asyncio.to_thread(member.journal.add_step, self._launch, swarm.views, step.entry)
            member.steps = steps[-1].record.step + 1

    async def train(self, swarm: Swarm, steps: int) -> list[Step]:
        """Compute and publish steps."""
        done = await asyncio.to_thread(swarm.train, steps)
        await self.publish(swarm, done)
        return done

    def retire(self) -> None:
        """Take part in no further launch."""
        self._activity = PeerActivity.SERVING

    async def join(self, name: str, stack: contextlib.AsyncExitStack, upload: float | None) -> None:
        job, client = self._job, self._job.client(name)
        folder = job.world.folder / name / "data"
        starting = Host.start(folder, bootstrap=[str(job.host.address)], upload_limit=upload)
        host = await stack.enter_async_context(starting)
        self.members[name] = member = Puppet(host, Journal(folder / "journal"))

        def status() -> JournalStatus:
            return JournalStatus(self._activity, job.head.launch, member.steps)

        protocol = protocol_name(swarm_id(client, job.job.job_id, 0))
        stack.enter_context(serve_journal(host, protocol, member.journal, status, member.admits))
        await asyncio.to_thread(registration.stake_up_to, client, STAKE)
        await asyncio.to_thread(registration.bind_peer, client, host.identity)
        await asyncio.to_thread(client.training.join, job.job.job_id)


@contextlib.asynccontextmanager
async def coalition(job: AuditedJob, *names: str, upload: float | None = None) -> AsyncIterator[Coalition]:
    """Let trainers join a started job, in this order, and keep them online. Each sends `upload` bytes a second."""
    made = Coalition(job)
    async with contextlib.AsyncExitStack() as stack:
        for name in names:
            await made.join(name, stack, upload)
        yield made
