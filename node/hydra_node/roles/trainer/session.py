"""A trainer's work on one job: wait for an attempt, return to the head, train with its swarm, and repeat."""

import asyncio
import contextlib
import logging
import math
from collections.abc import Callable, Iterator
from dataclasses import asdict
from pathlib import Path

from hydra_node.allreduce.core import messages
from hydra_node.allreduce.core import record as records
from hydra_node.allreduce.core.events import Role
from hydra_node.allreduce.core.log import Entry
from hydra_node.allreduce.core.roster import Roster
from hydra_node.allreduce.core.workload import CommittedStep
from hydra_node.allreduce.errors import EjectedError
from hydra_node.allreduce.member import Member
from hydra_node.allreduce.options import Options
from hydra_node.allreduce.runtime.driver import Collective
from hydra_node.batching.low_share import LowShareMonitor
from hydra_node.chain.amounts import pluralize
from hydra_node.compute.engine import metrics
from hydra_node.compute.engine.state import TrainState
from hydra_node.compute.engine.workload import StepReport, TrainingWorkload, WorkerOptions
from hydra_node.compute.spec import TrainingSpec, vector_format
from hydra_node.p2p.host import Host
from hydra_node.p2p.tasks import race
from hydra_node.protocol.jobs.head import LEAD_SEGMENTS, Head
from hydra_node.protocol.jobs.job import Job, swarm_id
from hydra_node.protocol.jobs.journal import Journal
from hydra_node.protocol.jobs.journal_sync import Activity, Sources, Status, protocol_of, serve_journal
from hydra_node.roles.trainer.monitor import JobMonitor

LEAVE_SECONDS = 20.0  # to leave the swarm, in addition to the time needed to finish the current step
HANDOVER_SECONDS = 60.0  # that the swarm's last member waits for a certificate, in addition to the transfer
OMITTED_FRACTION = 0.1  # of its credited samples that a swarm may leave out, beyond one segment
PAUSE_SECONDS = 300.0  # after which a trainer that was left out tries again; it doubles each time

_log = logging.getLogger(__name__)


def grace_seconds(spec: TrainingSpec, samples_per_s: float) -> float:
    """Return the seconds that a slow but honest trainer needs to compute and send one contribution.

    The other members' arrival times are no substitute: an empty local batch or a forged gradient takes no time.
    """
    compute = math.ceil(spec.global_batch / spec.min_trainers) / samples_per_s
    upload = vector_format(spec).width / (spec.min_link_speed / 2)  # validators may take half of the uplink
    return Options().straggler_factor * compute + upload + spec.browser_wait


class TrainingSession:
    """Trains a job for as long as it has work for this trainer. Its journal in `folder` outlasts the process.

    Args:
        host: The running peer.
        monitor: The job's state on chain; it must be running.
        job: The job.
        folder: The job's directory.
        samples_per_s: This machine's measured throughput.
        on_step: Called on the event loop after each committed step; must not block.
    """

    def __init__(
        self,
        host: Host,
        monitor: JobMonitor,
        job: Job,
        folder: Path,
        *,
        samples_per_s: float,
        on_step: Callable[[StepReport], None] = lambda _: None,
    ) -> None:
        self._host = host
        self._me = host.peer_id
        self._monitor = monitor
        self._job = job
        self._folder = folder
        self._journal = Journal(folder / "journal")
        self._protocol = protocol_of(swarm_id(monitor.client, job.job_id, 0))
        self._sources = Sources(host, self._protocol, job.spec)
        self._grace = grace_seconds(job.spec, samples_per_s)
        self._on_step = on_step
        self._low_share = LowShareMonitor(host.peer_id)
        self._is_willing = self._is_training = self._is_founding = self._journal_failed = False
        self._collective: Collective | None = None
        self._attempt = self._steps = self._credited = 0
        self._records: dict[int, bytes] = {}  # the digests of this attempt's uncertified steps
        self._omitted_before = 0
        self._pause_seconds = PAUSE_SECONDS

    @contextlib.contextmanager
    def serving(self) -> Iterator[None]:
        """Serve the journal to the committee and the other trainers while the context is active."""

        def admits(peer: str) -> bool:
            return peer in self._monitor.validators or peer in self._monitor.active

        with serve_journal(self._host, self._protocol, self._journal, self._status, admits):
            yield

    @property
    def has_work(self) -> bool:
        """Whether the job has uncertified steps that this trainer may work on."""
        monitor = self._monitor
        return not monitor.closed and self._me in monitor.active and monitor.head.step < self._job.spec.steps

    async def run(self, worker: WorkerOptions) -> None:
        """Train until `has_work` is false. When canceled, leave the swarm gracefully."""
        job, monitor = self._job, self._monitor
        with metrics.Metrics(self._folder) as log:

            def observe(step: StepReport) -> None:
                self._observe(step, log)

            workload = await asyncio.to_thread(
                TrainingWorkload, job.program, job.samples, self._me, options=worker, observer=observe
            )
            self._is_willing, self._omitted_before = True, 0
            try:
                with workload:
                    while self.has_work:
                        await monitor.until(lambda: self._me in monitor.admitted or not self.has_work)
                        if self.has_work:
                            await self._take_part(monitor.head, workload, worker)
            finally:
                self._is_willing = self._is_training = False

    async def hand_over(self) -> bool:
        """Wait a while until this trainer's steps are certified, if no other member holds them. Return if they are."""
        spec, head = self._job.spec, self._monitor.head
        view = self._collective.view if self._collective is not None else None
        has_successors = view is not None and self._me not in view.members
        if has_successors or head.attempt != self._attempt:
            return True
        transfer = LEAD_SEGMENTS * spec.segment_steps * vector_format(spec).width / spec.min_link_speed

        def is_over() -> bool:
            return self._monitor.head.step >= self._steps or self._monitor.head.attempt != self._attempt

        with contextlib.suppress(TimeoutError):
            # Before Python 3.11.3, `asyncio.timeout` raises CancelledError in a task that is being canceled.
            await asyncio.wait_for(self._monitor.until(is_over), HANDOVER_SECONDS + transfer)
        return self._monitor.head.step >= self._steps

    async def _take_part(self, head: Head, workload: TrainingWorkload, worker: WorkerOptions) -> None:
        """Train in the attempt of `head`, until it is superseded or leaves out too much of this trainer's work."""
        monitor = self._monitor
        if head.attempt != self._attempt:
            text = f"job {self._job.job_id}: attempt {head.attempt} continues after {self._count(head.step)}"
            fields = {"job": self._job.job_id, "attempt": head.attempt, "steps": head.step}
            monitor.report("attempt", text if head.attempt > 1 else "", fields)
        self._attempt, self._steps, self._records, self._collective = head.attempt, head.step, {}, None
        self._is_founding = head.step == head.first_step and monitor.client.address in head.roster

        def is_over() -> bool:
            return self._is_superseded(head) or self._is_left_out(workload)

        self._is_training = True
        await race(self._train(head, workload, worker), monitor.until(is_over))
        self._is_training = False
        if self._is_left_out(workload):
            await self._back_off(head, workload)
        elif self._has_left_branch():
            self._records = {}
            await self._pause(head)  # or the same swarm could take this trainer in again, segment after segment

    def _is_superseded(self, head: Head) -> bool:
        return not self.has_work or self._monitor.head.restarts != head.restarts or self._has_left_branch()

    def _has_left_branch(self) -> bool:
        """Return whether the committee has certified other steps than those of this trainer's swarm."""
        head = self._monitor.head
        return head.attempt == self._attempt and self._records.get(head.step - 1, head.record) != head.record

    def _is_left_out(self, workload: TrainingWorkload) -> bool:
        spec = self._job.spec
        tolerated = spec.segment_steps * spec.global_batch + OMITTED_FRACTION * self._credited
        return workload.omitted - self._omitted_before > tolerated

    async def _back_off(self, head: Head, workload: TrainingWorkload) -> None:
        """Stop computing for a swarm that does not credit it."""
        text = (
            f"job {self._job.job_id}: the swarm left out {workload.omitted:,} samples that this trainer computed, so it"
            f" pauses for up to {self._pause_seconds / 60:.0f} min; check its link"
        )
        self._monitor.report("work_omitted", text, {"job": self._job.job_id, "omitted": workload.omitted})
        await self._pause(head)
        self._omitted_before = workload.omitted

    async def _pause(self, head: Head) -> None:
        """Wait for the next attempt, or for a time that grows with each call."""
        await race(self._monitor.until(lambda: self._is_superseded(head)), asyncio.sleep(self._pause_seconds))
        self._pause_seconds *= 2

    async def _train(self, head: Head, workload: TrainingWorkload, worker: WorkerOptions) -> None:
        """Return to the head and run the swarm's protocol. Afterward, wait to be canceled."""
        state = await self._state_at(head, worker.threads)
        workload.swarm = swarm_id(self._monitor.client, self._job.job_id, head.attempt)
        self._collective = collective = self._build_collective(head, workload, worker)
        workload.on_applied = lambda committed, after: self._record(head.attempt, collective, committed, after)

        # With the head's place in the log, this trainer catches up by steps. Without it, it needs a snapshot.
        proof = await asyncio.to_thread(self._journal.proof, head)
        digest, checkpoint = b"", None
        if state is not None and proof:
            checkpoint = await asyncio.to_thread(_pack, proof, state)
        if state is not None and head.step == head.first_step:
            digest = await workload.resume(state)
        running = asyncio.create_task(
            collective.run(
                self._job.spec.steps,
                eject=lambda peer: peer not in self._monitor.admitted,
                checkpoint=checkpoint,
                state_digest=digest,
                has_state=bool(digest),
            )
        )
        del state, checkpoint  # each is several times the model's size
        try:
            await asyncio.shield(running)
        except EjectedError:
            pass  # the monitor has seen the reason, and ends this attempt
        except asyncio.CancelledError:
            if not self._is_superseded(head):
                step_seconds = self._grace if collective.role is Role.MEMBER else 0.0
                collective.leave()
                await asyncio.wait([running], timeout=LEAVE_SECONDS + step_seconds)
            raise
        finally:
            running.cancel()
            await asyncio.gather(running, return_exceptions=True)
        self._is_training = False
        await asyncio.Event().wait()

    async def _state_at(self, head: Head, threads: int) -> TrainState | None:
        """Return the state at the head. Only a founder downloads it; others get a snapshot from the swarm."""
        program, monitor = self._job.program, self._monitor
        state = await asyncio.to_thread(self._journal.rebuild, program, head.step, head.state, threads)
        if state is not None or not self._is_founding:
            return state
        text = f"job {self._job.job_id}: downloading the checkpoint after {self._count(head.step)}"
        monitor.report("fetching_checkpoint", text, {"job": self._job.job_id, "steps": head.step})
        sources = self._sources

        def is_wanted() -> bool:
            return monitor.head.step == head.step  # otherwise the swarm has formed without this trainer

        async def download() -> TrainState | None:
            while is_wanted():
                found = await sources.download_state(
                    program, head.step, head.state, self._journal, threads, is_wanted=is_wanted
                )
                if found is not None:
                    return found
                await monitor.wait()
            return None

        return await race(download(), sources.watch(lambda: monitor.validators.union(monitor.active)))

    def _build_collective(self, head: Head, workload: TrainingWorkload, worker: WorkerOptions) -> Collective:
        spec, monitor = self._job.spec, self._monitor
        return Collective(
            self._host.node,
            self._host.identity,
            workload.swarm,
            workload,
            Options(clip_slack=spec.clip, codec=spec.codec, grace=self._grace),
            roster=Roster(monitor.enrollment.peers(head.roster), head.first_step),
            may_start=lambda step: monitor.head.is_due(step, spec.segment_steps),
            uploads=self._host.exchange.uploads,
            member_class=worker.adversary.member_class() if worker.adversary is not None else Member,
        )

    def _record(self, attempt: int, collective: Collective, committed: CommittedStep, state: TrainState) -> None:
        """Write a step to the journal. Runs in the worker thread; training continues if the disk is full."""
        if attempt != self._attempt:
            return
        head = self._monitor.head
        uncertified = {step: digest for step, digest in self._records.items() if step >= head.step - 1}
        self._records = uncertified | {committed.step: records.digest(committed.record)}
        try:
            entry = Entry(committed.record, committed.certificate, committed.result)
            self._journal.add_step(attempt, collective.lineage, entry)
            self._steps = state.step
            self._journal.checkpoint(state, head.step, self._job.spec.segment_steps)
        except OSError as error:
            if not self._journal_failed:
                _log.warning("cannot write the journal (%s); validators now depend on the other trainers", error)
            self._journal_failed = True
        else:
            self._journal_failed = False

    def _status(self) -> Status:
        role = self._collective.role if self._collective is not None else Role.FORMING
        has_swarm = role is Role.MEMBER or (role is Role.FORMING and self._is_founding)
        if not self._is_willing:
            activity = Activity.SERVING
        elif self._is_training and has_swarm:
            activity = Activity.TRAINING
        else:
            activity = Activity.WAITING
        return Status(activity, self._attempt, self._steps)

    def _count(self, steps: int) -> str:
        """Describe a number of all-reduces as the optimizer steps that the sponsor asked for."""
        return pluralize(steps * self._job.spec.inner_steps, "step")

    def _observe(self, step: StepReport, log: metrics.Metrics) -> None:
        job_id, report = self._job.job_id, self._monitor.report
        self._credited = step.credited
        fields = metrics.step_metrics(step) | {"attempt": self._attempt}
        log.write(fields)
        report("step", "", fields)
        notice = self._low_share.observe(step.shares, step.contributors)
        if notice is not None:
            report("low_share", f"job {job_id}: {notice}", {"job": job_id, **asdict(notice)})
        if step.step + 1 == self._job.spec.steps:
            done = {"job": job_id, "steps": step.step + 1, "digest": step.digest.hex()}
            report("trained", f"job {job_id}: trained {self._count(step.step + 1)}", done)
        self._on_step(step)


def _pack(proof: list[Entry], state: TrainState) -> bytearray:
    return bytearray().join(messages.pack_state(proof, *state.buffers()))
