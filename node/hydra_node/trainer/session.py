"""A trainer's part in one job, from the search for its swarm to the last step, the job's end, a ban or a pause."""

import asyncio
import math
from collections.abc import Callable
from pathlib import Path
from types import TracebackType
from typing import Any, Self

from hydra_node.chain.amounts import counted
from hydra_node.chain.contracts.client import ChainClient
from hydra_node.collective.errors import EjectedError
from hydra_node.collective.member import Member
from hydra_node.collective.options import Options
from hydra_node.collective.protocol.events import Role
from hydra_node.collective.runtime.driver import Collective
from hydra_node.errors import HydraError
from hydra_node.host import Host
from hydra_node.jobs.admission import Roster, roster
from hydra_node.jobs.job import Job, endings, swarm_id
from hydra_node.trainer.arbitration import Arbitration
from hydra_node.trainer.checkpoints import Checkpoints
from hydra_node.trainer.posting import Account, PostRefusedError, Reporter, SegmentPoster
from hydra_node.trainer.rpc_retry import WATCH_SECONDS, patiently
from hydra_node.training.engine import metrics
from hydra_node.training.engine.local_checkpoint import LocalCheckpoint
from hydra_node.training.engine.workload import StepReport, TrainingWorkload, WorkerOptions
from hydra_node.training.journal.journal import Journal

LEAVE_SECONDS = 20.0
"""How long a trainer that is stopped may take to end its step and to hand over."""


class TrainingSession:
    """Use it as a context: it owns the files in `folder`, which the next stint goes on with."""

    def __init__(
        self,
        host: Host,
        client: ChainClient,
        job: Job,
        folder: Path,
        *,
        manner: WorkerOptions,
        report: Reporter,
        on_step: Callable[[StepReport], None] | None = None,
    ) -> None:
        self._host = host
        self._client = client
        self._job = job
        self._manner = manner
        self._report = report
        self._on_step = on_step
        self._history = client.history
        self._known = Roster({}, {})
        self._registry = client.deployment.address("TrainingRegistry")
        account = Account(job.job_id, str(host.peer_id), job.spec.steps, job.spec.round_steps)
        self._journal = Journal(folder / "journal")
        self._told = self._journal.last
        self._metrics = metrics.Metrics(folder)
        self._checkpoints = Checkpoints(host.ipfs, job, folder, report)
        self._kept = LocalCheckpoint(folder / "state", job.spec.round_steps)
        self._poster = SegmentPoster(host.ipfs, client, self._journal, account, report)

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._metrics.close()
        self._journal.close()

    async def run(self) -> int:
        """Takes part; the steps that are applied in the end. Whoever cancels it has it leave the others in order."""
        job = self._job
        if self._poster.ended or self._checkpoints.finished:
            # An earlier process ended between the last step and the post of it.
            await self._post_rest(self._checkpoints.finished)
            return job.spec.steps
        workload = TrainingWorkload(
            job.spec,
            job.samples,
            self._host.peer_id,
            manner=self._manner,
            journal=self._journal,
            observer=self._observe,
        )
        with workload:
            saving = asyncio.create_task(self._checkpoints.run(workload), name="checkpoints")
            try:
                await self._work(workload)
                self._kept.forget()
            finally:
                saving.cancel()
                await asyncio.wait([saving])
            return workload.training.step

    def _observe(self, step: StepReport) -> None:
        self._poster.wake()
        self._checkpoints.stepped(step.step)
        self._kept.stepped(step.step)
        if step.step <= self._told:
            # Catching up over what an earlier process took part in.
            return
        facts = metrics.facts(step)
        self._metrics.write({**facts, "shares": step.shares})
        self._report("step", "", facts)
        if self._on_step is not None:
            self._on_step(step)

    async def _work(self, workload: TrainingWorkload) -> None:
        """Runs the collective and the poster to their ends, or until the watch or a failure ends them."""
        job_id = self._job.job_id
        arbitration = await patiently(
            lambda: asyncio.to_thread(
                Arbitration, self._host.node, self._client, job_id, lambda: collective, self._report
            ),
            self._report,
        )
        await patiently(lambda: self._read_chain(arbitration), self._report)
        collective = self._collective(workload, arbitration)
        workload.lineage = lambda: collective.lineage
        training = asyncio.create_task(self._take_part(collective, workload), name="training")
        keeping = asyncio.create_task(self._kept.run(collective), name="keeping")
        # The model does not wait for the chain to take the rounds before: who is killed meanwhile has it.
        model = asyncio.create_task(self._finish(workload), name="model")
        posting = asyncio.create_task(self._post(collective, model), name="posting")
        watch = asyncio.create_task(self._watch(arbitration, collective), name="watch")
        # Who is through with one still has the other to do: to help others catch up, or to post.
        both = asyncio.gather(training, posting)
        ends: list[asyncio.Future[Any]] = [both, watch]
        try:
            with arbitration.answering():
                await asyncio.wait(ends, return_when=asyncio.FIRST_COMPLETED)
        except asyncio.CancelledError:
            collective.leave()
            await asyncio.wait([training], timeout=LEAVE_SECONDS)
            await self._kept.save(collective)
            raise
        finally:
            # Each by itself: when one of both has failed, to cancel both would leave the other running.
            for task in (training, keeping, model, posting, watch):
                task.cancel()
            results = await asyncio.gather(both, training, keeping, model, posting, watch, return_exceptions=True)
        for result in results:
            if isinstance(result, BaseException) and not isinstance(result, asyncio.CancelledError | EjectedError):
                raise result

    # the swarm

    def _collective(self, workload: TrainingWorkload, arbitration: Arbitration) -> Collective:
        spec, adversary = self._job.spec, self._manner.adversary
        # Two thirds of those who joined: then a network that splits meanwhile cannot begin two trainings.
        enough = max(spec.min_trainers, math.ceil(len(self._known.trainers) * 2 / 3))
        return Collective(
            self._host.node,
            self._host.identity,
            swarm_id(self._client.deployment.chain_id, self._registry, self._job.job_id),
            workload,
            Options(min_members=enough, clip_slack=spec.clip, codec=spec.codec),
            rule=lambda: arbitration.ruling,
            uploads=self._host.exchange.uploads,
            member_class=adversary.member_class() if adversary is not None else Member,
        )

    async def _take_part(self, collective: Collective, workload: TrainingWorkload) -> None:
        kept = await asyncio.to_thread(self._kept.read)
        await collective.run(self._job.spec.steps, eject=self._is_shut_out, kept=kept)
        if workload.training.step == self._job.spec.steps:
            self._poster.end()

    def _is_shut_out(self, peer: str) -> bool:
        """Whether the chain does not admit a peer to the swarm, or no longer; this one is until it is banned."""
        if peer == self._host.peer_id:
            return peer in self._known.banned
        return peer not in self._known.trainers

    # the chain

    async def _watch(self, arbitration: Arbitration, collective: Collective) -> None:
        """Follows whom the chain admits, and who may go on; returns when the job has ended.

        A ban of this trainer reaches the collective, which first helps the others to go on without it.
        """
        job_id = self._job.job_id
        while not endings(self._history, job_id):
            await asyncio.sleep(WATCH_SECONDS)
            try:
                await self._read_chain(arbitration)
            except HydraError as error:
                # What was known of the chain stays until it answers again; without it the swarm soon waits.
                self._report("chain_unavailable", f"the chain does not answer: {error}", {"job": job_id})
                continue
            if self._is_left_behind(collective.role):
                # Whoever took over now would void the last steps, for which the others are to be paid.
                continue
            try:
                await arbitration.act()
            except HydraError as error:
                # Somebody else was faster, or the next turn will do.
                self._report("arbiter_refused", f"the arbiter did not take a statement: {error}", {"job": job_id})

    async def _read_chain(self, arbitration: Arbitration) -> None:
        now = asyncio.get_running_loop().time()
        await asyncio.to_thread(self._history.refresh)
        events = self._history.all()
        self._known = roster(events, self._job.job_id, self._client.deployment.chain_id, self._registry)
        arbitration.read(events, self._known, now)

    def _is_left_behind(self, role: Role) -> bool:
        """Whether this trainer finds none of the others, or is too late for them."""
        last = self._job.spec.steps - 1
        through = self._history.find("RecordPosted", jobId=self._job.job_id, lastStep=last)
        return role is Role.FORMING or (role is not Role.MEMBER and bool(through))

    # what is posted

    async def _post(self, collective: Collective, model: asyncio.Task[str]) -> None:
        try:
            await self._poster.run(lambda: self._is_left_behind(collective.role))
            await self._post_rest(await model)
        except PostRefusedError as refused:
            # The watch finds out why, and ends the training.
            self._report("post_refused", str(refused), {"job": self._job.job_id})
            await asyncio.Event().wait()

    async def _finish(self, workload: TrainingWorkload) -> str:
        """Puts the model into the store after the last step; its CID."""
        await self._poster.over()
        job_id, training = self._job.job_id, workload.training
        cid = await asyncio.to_thread(self._checkpoints.finish, training)
        facts = {"job": job_id, "steps": training.step, "checkpoint": cid, "digest": training.digest().hex()}
        self._report("trained", f"job {job_id}: {counted(training.step, 'step')}, model {cid}", facts)
        return cid

    async def _post_rest(self, model: str) -> None:
        try:
            await self._poster.finish(model)
        except PostRefusedError as error:
            text = f"the last steps could not be posted: {error}"
            self._report("post_refused", text, {"job": self._job.job_id})
