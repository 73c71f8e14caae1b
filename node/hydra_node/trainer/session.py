"""One training session: from swarm discovery until the last step, the end of the job, a rollback, a ban or a pause."""

import asyncio
import math
from collections.abc import Callable
from dataclasses import asdict
from pathlib import Path
from typing import Any, Self

from hydra_node import settlements
from hydra_node.batching.low_share import LowShareMonitor
from hydra_node.chain.amounts import pluralize
from hydra_node.chain.bindings.events import RecordPosted, RoundSettled
from hydra_node.collective.errors import EjectedError
from hydra_node.collective.member import Member
from hydra_node.collective.options import Options
from hydra_node.collective.protocol.events import Role
from hydra_node.collective.runtime.driver import Collective
from hydra_node.errors import HydraError
from hydra_node.host import Host
from hydra_node.jobs.job import Job, swarm_id
from hydra_node.storage.errors import StorageError
from hydra_node.storage.ipld.cid import Cid
from hydra_node.trainer.arbitration import Arbitration
from hydra_node.trainer.checkpoints import CheckpointManager
from hydra_node.trainer.exposure import Exposure
from hydra_node.trainer.monitor import JobMonitor
from hydra_node.trainer.posting import JournalInfo, PostRefusedError, SegmentPoster
from hydra_node.trainer.rpc_retry import retry_rpc
from hydra_node.training.config.spec import TrainingSpec, vector_format
from hydra_node.training.engine import metrics
from hydra_node.training.engine.local_checkpoint import LocalCheckpoint
from hydra_node.training.engine.workload import StepReport, TrainingWorkload, WorkerOptions
from hydra_node.training.journal.journal import Journal

MAX_SAMPLER_BYTES = 64 << 20
LEAVE_SECONDS = 20.0  # to leave the swarm, in addition to the time needed to finish the current step


def grace_seconds(spec: TrainingSpec, samples_per_s: float) -> float:
    """Return the seconds that a slow but honest trainer needs to compute and send one contribution.

    The other members' arrival times are no substitute: an empty local batch or a forged gradient takes no time.
    """
    compute = math.ceil(spec.global_batch / spec.min_trainers) / samples_per_s
    upload = vector_format(spec).width / (spec.min_link_speed / 2)  # evidence may take half of the uplink
    return Options().straggler_factor * compute + upload + spec.browser_wait


class TrainingSession:
    """A context manager that owns the files in `folder`, from which the next session resumes."""

    def __init__(
        self,
        host: Host,
        monitor: JobMonitor,
        job: Job,
        folder: Path,
        *,
        worker: WorkerOptions,
        samples_per_s: float,
        ledger: Path | None = None,
        on_step: Callable[[StepReport], None] | None = None,
    ) -> None:
        self._host = host
        self._monitor = monitor
        self._rollbacks = monitor.arbiter.rollbacks
        self._client = client = monitor.client
        self._job = job
        self._worker = worker
        self._grace = grace_seconds(job.spec, samples_per_s)
        self._report = report = monitor.report
        self._on_step = on_step
        self._history = client.history
        self._registry = client.deployment.address("TrainingRegistry")
        info = JournalInfo.of(job.job_id, str(host.peer_id), job.spec, ledger)
        self._journal = Journal(folder / "journal")
        self._last_reported = self._journal.last
        self._applied: int | None = None  # the latest step of this session
        self._metrics = metrics.Metrics(folder)
        self._low_share = LowShareMonitor(host.peer_id)
        self._checkpoints = CheckpointManager(host.ipfs, job, folder, report, host.store.discard)
        self._local_checkpoint = LocalCheckpoint(folder / "state", job.spec.segment_steps)
        self._poster = SegmentPoster(host.ipfs, client, self._journal, info, report)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self._metrics.close()
        self._journal.close()

    async def run(self) -> int:
        """Train and return the number of steps applied. On cancellation, leave the swarm gracefully."""
        job = self._job
        if self._poster.ended or self._checkpoints.finished:
            # A previous process exited after the last step but before posting it.
            await self._post_remaining(self._checkpoints.finished)
            return job.spec.steps
        workload = await asyncio.to_thread(
            TrainingWorkload,
            job.program,
            job.samples,
            self._host.peer_id,
            options=self._worker,
            journal=self._journal,
            observer=self._observe,
            rollbacks=self._rollbacks,
        )
        with workload:
            if self._rollbacks and not await self._restore_verified(workload):
                return 0
            saving = asyncio.create_task(self._checkpoints.run(workload), name="checkpoints")
            try:
                await self._run_tasks(workload)
                self._local_checkpoint.delete()
            finally:
                saving.cancel()
                await asyncio.wait([saving])
            return workload.training.step

    @property
    def _is_current(self) -> bool:
        return not self._monitor.closed and self._monitor.arbiter.rollbacks == self._rollbacks

    def _rollback_event(self) -> RoundSettled:
        settled = self._history.find(RoundSettled, job_id=self._job.job_id)
        return [event for event in settled if event.result.rollback][self._rollbacks - 1]

    async def _restore_verified(self, workload: TrainingWorkload) -> bool:
        """Load the checkpoint that the latest rollback names; return False if it became obsolete first."""
        ipfs, job_id = self._host.ipfs, self._job.job_id
        limit = sum(buffer.nbytes for buffer in workload.training.buffers()) + MAX_SAMPLER_BYTES
        while self._is_current:
            try:
                document = await asyncio.to_thread(settlements.read, ipfs, self._rollback_event())
                if document.checkpoint:
                    state = bytearray(await asyncio.to_thread(ipfs.cat, Cid.parse(document.checkpoint), limit))
                    await workload.restore(document.steps, memoryview(state))
            except StorageError as error:
                self._report("settlement_unavailable", f"job {job_id}: {error}", {"job": job_id})
                await self._monitor.wait()
            else:
                text = f"job {job_id} was rolled back; resuming after {pluralize(document.steps, 'verified step')}"
                self._report("rolled_back", text, {"job": job_id, "steps": document.steps})
                return True
        return False

    def _observe(self, step: StepReport) -> None:
        self._applied = step.step
        self._poster.wake()
        self._checkpoints.on_step(step.step)
        self._local_checkpoint.on_step(step.step)
        if step.step <= self._last_reported:
            # This step is replayed during catch-up; a previous process already reported it.
            return
        fields = metrics.step_metrics(step)
        self._metrics.write(fields | self._checkpoints.metrics)
        self._report("step", "", fields)
        notice = self._low_share.observe(step.shares, step.contributors)
        if notice is not None:
            self._report("low_share", f"job {self._job.job_id}: {notice}", {"job": self._job.job_id, **asdict(notice)})
        if self._on_step is not None:
            self._on_step(step)

    async def _run_tasks(self, workload: TrainingWorkload) -> None:
        """Run the collective and the poster until both finish, one fails or the job ends on chain."""
        arbitration = await retry_rpc(
            lambda: asyncio.to_thread(
                Arbitration, self._host.node, self._monitor, workload.training.step, lambda: collective
            ),
            self._report,
        )
        if not self._is_current:
            return
        arbitration.read()
        collective = self._build_collective(workload, arbitration)
        workload.lineage = lambda: collective.lineage
        training = asyncio.create_task(self._run_collective(collective, workload), name="training")
        persisting = asyncio.create_task(self._local_checkpoint.run(collective, workload), name="local checkpoint")
        # Store the model without waiting for earlier rounds to be posted, so that a crash meanwhile cannot lose it.
        model = asyncio.create_task(self._finish(workload), name="model")
        posting = asyncio.create_task(self._post(collective, model), name="posting")
        watch = asyncio.create_task(self._watch(arbitration, collective, workload), name="watch")
        # Either may finish first: the collective keeps helping peers catch up, and the poster may have a backlog.
        both = asyncio.gather(training, posting)
        ends: list[asyncio.Future[Any]] = [both, watch]
        try:
            with arbitration.serving():
                await asyncio.wait(ends, return_when=asyncio.FIRST_COMPLETED)
        except asyncio.CancelledError:
            step_seconds = self._grace if collective.role is Role.MEMBER else 0.0
            collective.leave()
            await asyncio.wait(
                [training, watch], timeout=LEAVE_SECONDS + step_seconds, return_when=asyncio.FIRST_COMPLETED
            )
            await self._local_checkpoint.save_in_place(collective, workload)
            raise
        finally:
            # Cancel each task: once a child of `both` has failed, canceling `both` no longer reaches the other.
            for task in (training, persisting, model, posting, watch):
                task.cancel()
            results = await asyncio.gather(both, training, persisting, model, posting, watch, return_exceptions=True)
        for result in results:
            if isinstance(result, BaseException) and not isinstance(result, asyncio.CancelledError | EjectedError):
                raise result

    def _build_collective(self, workload: TrainingWorkload, arbitration: Arbitration) -> Collective:
        spec, adversary = self._job.spec, self._worker.adversary
        return Collective(
            self._host.node,
            self._host.identity,
            swarm_id(self._client.deployment.chain_id, self._registry, self._job.job_id, self._rollbacks),
            workload,
            Options(min_members=spec.min_trainers, clip_slack=spec.clip, codec=spec.codec, grace=self._grace),
            get_ruling=lambda: arbitration.ruling,
            uploads=self._host.exchange.uploads,
            member_class=adversary.member_class() if adversary is not None else Member,
        )

    async def _run_collective(self, collective: Collective, workload: TrainingWorkload) -> None:
        # No local variable holds the checkpoint, so that its memory is freed once a snapshot replaces it.
        await collective.run(
            self._job.spec.steps,
            eject=lambda peer: peer not in self._monitor.active,
            state_digest=await asyncio.to_thread(workload.training.digest),
            checkpoint=await asyncio.to_thread(self._local_checkpoint.read),
        )
        if workload.training.step == self._job.spec.steps:
            self._poster.end()

    async def _watch(self, arbitration: Arbitration, collective: Collective, workload: TrainingWorkload) -> None:
        """Follow the arbiter and the attestations until the job closes or is rolled back.

        A ban of this trainer is handled by the collective, which first helps its peers commit a view without it.
        """
        job_id, exposure = self._job.job_id, Exposure(self._monitor, self._job.spec)
        while self._is_current:
            exposure.count(workload.computed, self._journal.credited)
            if self._poster.flush(exposure.update(self._applied)):
                self._local_checkpoint.request()  # a restart must not resume before a posted step
            arbitration.read(paused=exposure.paused)
            try:
                # A takeover would void the last steps, for which other trainers are owed rewards.
                if not self._monitor.arbiter.members or not self._is_left_behind(collective.role):
                    await arbitration.act()
            except HydraError as error:
                # Either another trainer won the race, or the next poll retries.
                self._report("arbiter_refused", f"arbiter transaction failed: {error}", {"job": job_id})
            await self._monitor.wait()

    def _is_left_behind(self, role: Role) -> bool:
        """Return whether this trainer has found no swarm, or the swarm finished without it."""
        last = self._job.spec.steps - 1
        since = self._rollback_event().block if self._rollbacks else 0
        posts = self._history.find(RecordPosted, job_id=self._job.job_id, last_step=last)
        finished = any(post.block > since and post.trainer in self._monitor.arbiter.members for post in posts)
        return role is Role.FORMING or (role is not Role.MEMBER and finished)

    async def _post(self, collective: Collective, model: asyncio.Task[str]) -> None:
        try:
            await self._poster.run(lambda: self._is_left_behind(collective.role))
            await self._post_remaining(await model)
        except PostRefusedError as refused:
            # `_watch` will see the ban or the end of the job and stop the session.
            self._report("post_refused", str(refused), {"job": self._job.job_id})
            await asyncio.Event().wait()

    async def _finish(self, workload: TrainingWorkload) -> str:
        """Store the final model after the last step and return its CID."""
        await self._poster.wait_trained()
        job_id, training = self._job.job_id, workload.training
        cid = await asyncio.to_thread(self._checkpoints.finish, training)
        digest = await asyncio.to_thread(training.digest)
        fields = {"job": job_id, "steps": training.step, "checkpoint": cid, "digest": digest.hex()}
        self._report("trained", f"job {job_id}: {pluralize(training.step, 'step')}, model {cid}", fields)
        return cid

    async def _post_remaining(self, model: str) -> None:
        try:
            await self._poster.finish(model)
        except PostRefusedError as error:
            self._report("post_refused", f"failed to post the last steps: {error}", {"job": self._job.job_id})
