"""A trainer's work with a job's swarm: it waits for a launch, restores the last certified state, trains and logs steps.

A *launch* is one run of the swarm between restarts. Each step is written to the trainer's journal, from which the
validators fetch it.
"""

import asyncio
import contextlib
import logging
import math
import time
from collections.abc import AsyncIterator
from contextlib import AbstractContextManager
from dataclasses import dataclass, field, replace
from enum import Enum, auto
from functools import cached_property, partial
from typing import Any

from hydra_node.allreduce.core import messages
from hydra_node.allreduce.core import record as records
from hydra_node.allreduce.core.events import MemberRole
from hydra_node.allreduce.core.log import Entry
from hydra_node.allreduce.core.policy import Roster
from hydra_node.allreduce.core.workload import CommittedStep
from hydra_node.allreduce.errors import EjectedError
from hydra_node.allreduce.options import CollectiveOptions
from hydra_node.allreduce.runtime.driver import Collective
from hydra_node.compute.data.sampler_state import Ranges
from hydra_node.compute.engine.state import TrainState
from hydra_node.compute.engine.workload import StepReport, TrainingWorkload, WorkerOptions
from hydra_node.compute.inputs import max_stored_bytes
from hydra_node.compute.spec import TrainingSpec, vector_format
from hydra_node.datasets.sharded import open_dataset
from hydra_node.events import Notice, Step, Topic
from hydra_node.ipfs.blockstore import tags
from hydra_node.ipfs.blockstore.fetching import DagBudget
from hydra_node.ipfs.blockstore.store import BlockStore
from hydra_node.ipfs.errors import ContentNotFoundError, StorageError
from hydra_node.ipfs.ipld.cid import Cid
from hydra_node.p2p.host import Host
from hydra_node.p2p.tasks import in_background, race
from hydra_node.protocol.jobs import certification_timing
from hydra_node.protocol.jobs.certified_head import LEAD_SEGMENTS, CertifiedHead
from hydra_node.protocol.jobs.job_files import StoredJob, pin_inputs, swarm_id
from hydra_node.runner.journal import Journal, JournalStatus, PeerActivity, PeerJournals, protocol_name, serve_journal
from hydra_node.runner.sandbox import JobSandbox
from hydra_node.system.terminal import pluralize
from hydra_node.trainer.monitor import TICK_SECONDS, JobMonitor
from hydra_node.trainer.options import TrainerOptions
from hydra_node.trainer.selection import ChosenJob, JobFinder, open_in_sandbox

LEAVE_SECONDS = 5.0  # how long a trainer waits for the swarm to remove it; after that, it looks like a crash
HANDOVER_SECONDS = 60.0  # how long the swarm's last member waits for a certificate, in addition to the transfer
OMITTED_FRACTION = 0.1  # the share of a trainer's credited samples that a swarm may omit, beyond one segment
PAUSE_SECONDS = 300.0  # after which a trainer that was left out tries again; it doubles each time
KEEP_UP_SECONDS = 120.0  # for which the CPU may always compute a share in place of a GPU; later shares shrink
_MIN_PASSES = 1.5
_BUDGET_POLL_SECONDS = 0.5

_log = logging.getLogger(__name__)


def grace_seconds(spec: TrainingSpec, samples_per_s: float) -> float:
    """Return the seconds that a slow but honest trainer needs to compute and send one gradient, for use in timeouts.

    The time is derived from this machine's own speed, `samples_per_s`. How fast other trainers deliver would be a bad
    measure, because one that has no samples or forges its gradient delivers at once.
    """
    compute = math.ceil(spec.global_batch / spec.min_trainers) / samples_per_s
    upload = vector_format(spec).width / (spec.min_link_speed / 2)  # validators may take half of the uplink
    return CollectiveOptions().straggler_factor * compute + upload


class StopReason(Enum):
    """Why a trainer has stopped working on an unfinished job.

    Attributes:
        NEVER_BEGAN: Training did not start for a long time, and another job has a free place.
        DROPPED: The job is faulty or unsuitable, and is given up for good.
        MOVED_ON: The job gave no place or has stalled, and another job has a free place.
    """

    NEVER_BEGAN = auto()
    DROPPED = auto()
    MOVED_ON = auto()


@dataclass
class _Participation:
    """A trainer's time in the swarm of one launch.

    Attributes:
        head: The job's certified head when this trainer entered the swarm.
        steps: The number of steps that the journal reaches.
        is_founding: Whether this trainer is among the swarm's first members, who must bring the state.
        has_successors: Whether the swarm went on without this trainer. It is set when `swarm` is released.
        was_ejected: Whether the swarm has ended this participation. The trainer may have a seat again by now.
        checkpoint: The last certified state with its place in the log, until the swarm takes it over.
        state_digest: The digest of the workload's state, if that is the launch's first.
        records: The digest of each uncertified step.
        committed_at: The monotonic time at which each uncertified step was committed.
    """

    head: CertifiedHead
    steps: int = 0
    is_founding: bool = False
    is_active: bool = False
    has_successors: bool = False
    was_ejected: bool = False
    checkpoint: bytearray | None = None
    state_digest: bytes = b""
    swarm: Collective | None = None
    records: dict[int, bytes] = field(default_factory=dict)
    committed_at: dict[int, float] = field(default_factory=dict)


class TrainingSession:
    """Does a trainer's computing in one job: it loads the model, trains with the other trainers, and stores each step.

    `Trainer.run` calls its methods in order. The steps are stored on disk, and outlast the process. `monitor` must be
    running.

    Attributes:
        samples_per_s: This machine's speed in the job, within its CPU limit.
        credited: How many samples this trainer has contributed to completed steps, whether or not validators have
            certified those steps yet.
        stop_reason: Why the trainer has stopped, or None if it has not. Setting it ends the training.
        needs_seat: Whether the host withholds the job's samples until this trainer has a place (a seat) in the job, so
            that its speed can be measured only then.
    """

    def __init__(self, host: Host, monitor: JobMonitor, chosen: ChosenJob, options: TrainerOptions) -> None:
        self.credited = 0
        self.stop_reason: StopReason | None = None
        self.needs_seat = chosen.needs_seat
        self._host = host
        self._monitor = monitor
        self._options = options
        self._job = chosen.job
        self._spec = chosen.job.spec
        self.samples_per_s = chosen.samples_per_s
        self._folder = options.folder / f"job-{monitor.job_id}"
        self._journal = Journal(self._folder / "journal")
        self._protocol = protocol_name(swarm_id(monitor.client, monitor.job_id, 0))
        self._sources = PeerJournals(host, self._protocol, self._spec)
        self._grace = grace_seconds(self._spec, chosen.samples_per_s)
        self._sandbox = chosen.sandbox
        self._loaded: TrainingWorkload | None = None
        self._loaded_under = options.worker
        self._part = _Participation(CertifiedHead())
        self._journal_failed = False
        self._pause_seconds = PAUSE_SECONDS

    @property
    def wants_work(self) -> bool:
        """Whether the job is open and has steps left, and this trainer is enrolled in it and has not given it up."""
        return self._has_work() and self.stop_reason is None

    @property
    def awaits_seat(self) -> bool:
        """Whether this trainer waits for the validators to give it a place in the job, for the first time or again."""
        return self._host.peer_id in self._monitor.waiting

    @property
    def may_train(self) -> bool:
        """Whether this trainer should compute now: the job has work, and the owner has not paused or changed limits."""
        needs_reload = self._loaded_under != self._options.worker or self._sandbox.is_closed
        is_outdated = self._loaded is not None and needs_reload
        return self.wants_work and not is_outdated and not self._options.pause_reason()

    def serving(self) -> AbstractContextManager[None]:
        """Return a context in which the job's validators and trainers can download this trainer's stored steps."""

        def admits(peer: str) -> bool:
            return peer in self._monitor.validators or peer in self._monitor.active

        return serve_journal(self._host, self._protocol, self._journal, self._status, admits)

    async def benchmark_once_seated(self, finder: JobFinder) -> None:
        """Wait until this trainer first gets a place in the job, and then download the job and measure its speed here.

        A hosted network gives the samples only to a job's trainers. It returns early if this trainer may not train.
        """
        monitor = self._monitor
        await monitor.until(lambda: monitor.client.address in monitor.enrollment.seated_in or not self.may_train)
        if not self.may_train:
            return
        self._loaded_under = self._options.worker
        trying = finder.benchmark(self._job, self._sandbox, is_new=True)
        speed: float | None = await race(trying, monitor.until(lambda: not self.may_train))
        if speed is None:
            self.unload()  # the thread of the canceled trial computes until its sandbox ends
            return
        self.samples_per_s = speed
        self.needs_seat = False

    @contextlib.asynccontextmanager
    async def loaded(self, worker: WorkerOptions) -> AsyncIterator[None]:
        """Return a context in which the job's model is loaded in its sandbox, so that this trainer is ready to train.

        `worker` gives the device and the limits. Leaving the context frees the model.
        """
        self.samples_per_s *= worker.cpu_limit / self._loaded_under.cpu_limit  # the owner may have changed it
        self._grace = grace_seconds(self._spec, self.samples_per_s)
        self._loaded_under = worker
        job = self._job
        remote = self._options.remote
        sandbox = self._sandbox
        sandbox.patience = max(KEEP_UP_SECONDS, self._grace)
        async with contextlib.AsyncExitStack() as stack:
            stack.callback(self.unload)
            self._folder.mkdir(parents=True, exist_ok=True)  # a download of the journal needs it before the first step
            model, samples = await asyncio.to_thread(
                open_in_sandbox, self._host, self._options.folder, job, worker, sandbox
            )
            if remote:
                worker = replace(worker, remote=await stack.enter_async_context(remote.serving(job, sandbox)))
            self._loaded = await asyncio.to_thread(
                self._options.workload, model, samples, self._host.peer_id, options=worker, observer=self._observe
            )
            if not has_pinned_dataset(self._host.store, job):
                await stack.enter_async_context(in_background(download_rest(self._host, job)))
            # The sandbox closes first, since the workload waits for its thread, which may be waiting for a gradient.
            with self._loaded, sandbox:
                yield

    def unload(self) -> None:
        """Close the job's sandbox, and free the model and everything else of its size. It can be loaded again later."""
        self._sandbox.close()
        self._sandbox = JobSandbox()
        self._loaded = None
        part = self._part
        part.has_successors = self._has_successors()
        part.swarm = part.checkpoint = None
        part.is_active = False

    async def wait_for_launch(self) -> bool:
        """Wait until the validators have started a run of the job's swarm (a launch) that admits this trainer.

        Returns:
            True, or False as soon as this trainer may no longer train.
        """
        monitor = self._monitor
        await monitor.until(lambda: self._host.peer_id in monitor.admitted or not self.may_train)
        if not self.may_train:
            return False
        head = monitor.head
        if head.launch != self._part.head.launch:
            text = f"job {monitor.job_id}: launch {head.launch} continues after {pluralize(head.step, 'step')}"
            details = {"launch": head.launch, "steps": head.step}
            monitor.report(Notice(text if head.launch > 1 else "", Topic.LAUNCH, details=details))
        is_founding = head.step == head.first_step and monitor.client.address in head.roster
        self._part = _Participation(head, head.step, is_founding, is_active=True)
        return True

    async def fetch_checkpoint(self) -> None:
        """Restore the job's last certified training state from this trainer's disk, before it joins the other trainers.

        If the state is not on disk, and this trainer is among those with which the training starts or restarts, it
        downloads the state from peers. A trainer that joins later downloads nothing here, because those that are
        already training send it their current state.
        """
        part = self._part
        head = part.head
        state = await asyncio.to_thread(self._journal.rebuild, self._workload.program, head.step, head.state)
        if state is None and part.is_founding:
            state = await self._download_state(head)
        if state is None:
            return
        # With the certified step's place in the log, this trainer catches up by steps. Without it, it needs a snapshot.
        proof = await asyncio.to_thread(self._journal.proof, head)
        if proof:
            part.checkpoint = await asyncio.to_thread(_pack, proof, state)
        if head.step == head.first_step:
            part.state_digest = await self._workload.resume(state)

    async def train(self) -> None:
        """Train with the job's swarm until this trainer should stop, and then leave the swarm.

        In each step, the all-reduce calls `TrainingWorkload.contribute` for a gradient, averages all members'
        gradients, and calls `TrainingWorkload.apply` with the result.
        """
        part = self._part
        if self._should_stop():
            part.is_active = False
            part.checkpoint = None
            return
        part.swarm = swarm = self._build_swarm(part.head)
        self._workload.on_applied = partial(self._record, part, swarm)
        async with in_background(self._run_swarm(part, swarm)) as (running,):
            try:
                await self._monitor.until(self._should_stop)
            finally:
                if not running.done() and not self._is_superseded():
                    self._leave(swarm)
                    await asyncio.wait([running], timeout=LEAVE_SECONDS)
        part.is_active = False

    async def back_off_if_unpaid(self) -> None:
        """Pause before training again if this trainer's recent work will not be paid, and otherwise return at once.

        Work is unpaid if the other trainers have left too many of its gradients out of their sums, or if validators
        have certified other steps than those in which it took part. Without a pause, it could waste its work again and
        again. The pause doubles each time, and ends early if the validators restart the training.
        """
        if self._is_left_out():
            omitted = self._workload.omitted
            text = (
                f"job {self._job.job_id}: the swarm left out {omitted:,} samples that this trainer computed, so it"
                f" pauses for up to {self._pause_seconds / 60:.0f} min; check its link"
            )
            self._monitor.report(Notice(text, Topic.WORK_OMITTED))
            self._workload.omitted = 0
        elif not self._is_on_rival_branch():
            return
        next_launch = self._monitor.until(lambda: self._has_restarted() or not self.may_train)
        await race(next_launch, asyncio.sleep(self._pause_seconds))
        self._pause_seconds *= 2

    async def hand_over(self) -> bool:
        """Before exiting, wait a while for the validators to certify the steps that only this trainer may have stored.

        Returns:
            Whether exiting loses nothing more: the steps are certified, other trainers hold them, or the job had
            already been restarted without them.
        """
        if self._has_successors() or self._has_restarted():
            return True

        def is_certified() -> bool:
            return self._monitor.head.step >= self._part.steps

        spec = self._spec
        transfer = LEAD_SEGMENTS * self._segment_steps * vector_format(spec).width / spec.min_link_speed
        decided = self._monitor.until(lambda: is_certified() or self._has_restarted())
        await race(decided, asyncio.sleep(HANDOVER_SECONDS + transfer))
        return is_certified()

    # When to stop

    @cached_property
    def _segment_steps(self) -> int:
        return certification_timing.segment_steps(self._spec, self._job.terms)

    def _may_start(self, step: int) -> bool:
        """Bound the work that stays unpaid if the committee never certifies again."""
        head = self._monitor.head
        return head.is_due(step, self._segment_steps) and not certification_timing.is_lead_too_long(
            self._part.committed_at, head.step
        )

    def _should_stop(self) -> bool:
        return self._part.was_ejected or self._is_superseded() or self._is_left_out() or not self.may_train

    def _is_superseded(self) -> bool:
        return not self._has_work() or self.awaits_seat or self._has_restarted() or self._is_on_rival_branch()

    def _has_work(self) -> bool:
        monitor = self._monitor
        is_enrolled = self._host.peer_id in monitor.active or self.awaits_seat
        return not monitor.is_closed and is_enrolled and monitor.head.step < self._spec.steps

    def _has_successors(self) -> bool:
        swarm = self._part.swarm
        if swarm is None:
            return self._part.has_successors
        return swarm.view is not None and self._host.peer_id not in swarm.view.members

    def _has_restarted(self) -> bool:
        return self._monitor.head.restarts != self._part.head.restarts

    def _is_on_rival_branch(self) -> bool:
        """Return whether the committee has certified other steps than those of this trainer's swarm."""
        head = self._monitor.head
        return not self._has_restarted() and self._part.records.get(head.step - 1, head.record) != head.record

    def _is_left_out(self) -> bool:
        batch = self._spec.global_batch
        by_time = max(batch, certification_timing.MAX_LEAD_SECONDS * self.samples_per_s)
        tolerated = min(self._segment_steps * batch, by_time) + OMITTED_FRACTION * self.credited
        return self._workload.omitted > tolerated

    # The swarm

    @property
    def _workload(self) -> TrainingWorkload:
        assert self._loaded is not None, "training needs the context `loaded`"
        return self._loaded

    async def _download_state(self, head: CertifiedHead) -> TrainState | None:
        monitor = self._monitor
        text = f"job {monitor.job_id}: downloading the checkpoint after {pluralize(head.step, 'step')}"
        monitor.report(Notice(text, Topic.FETCHING_CHECKPOINT, details={"steps": head.step}))

        async def download() -> TrainState | None:
            while True:
                program = self._workload.program
                state = await self._sources.download_state(program, head.step, head.state, self._journal)
                if state is not None:
                    return state
                await asyncio.sleep(TICK_SECONDS)

        # If further steps are certified, the swarm has formed without this trainer.
        unwanted = monitor.until(lambda: monitor.head.step != head.step or self._should_stop())
        return await race(download(), unwanted, self._sources.watch(lambda: monitor.validators.union(monitor.active)))

    def _build_swarm(self, head: CertifiedHead) -> Collective:
        spec = self._spec
        monitor = self._monitor
        self._workload.swarm = swarm_id(monitor.client, monitor.job_id, head.launch)
        return Collective(
            self._host.node,
            self._host.identity,
            self._workload.swarm,
            self._workload,
            CollectiveOptions(clip_slack=spec.clip, max_norm=spec.max_grad_norm, codec=spec.codec, grace=self._grace),
            policy=Roster(monitor.enrollment.peers(head.roster), head.first_step),
            may_start=self._may_start,
            fetch=None if has_pinned_dataset(self._host.store, self._job) else self._fetch_samples,
            uploads=self._host.exchange.uploads,
        )

    async def _fetch_samples(self, ranges: Ranges) -> bool:
        """Fetch the samples of a local batch, and return whether all have arrived. If not, tell the owner once."""
        try:
            await self._workload.fetch(ranges)
        except ContentNotFoundError as error:
            self._monitor.recovery.note(error)
            return False
        return True

    async def _run_swarm(self, part: _Participation, swarm: Collective) -> None:
        running = swarm.run(
            self._spec.steps,
            eject=lambda peer: peer not in self._monitor.admitted,
            checkpoint=part.checkpoint,
            state_digest=part.state_digest,
            has_state=bool(part.state_digest),
        )
        part.checkpoint = None  # it is several times the model's size
        try:
            await running
        except EjectedError:
            part.was_ejected = True
        part.is_active = False

    def _leave(self, swarm: Collective) -> None:
        """Give up this trainer's share of the current step, which a later step retries, and free the processor."""
        swarm.leave()
        if not self._is_left_out():  # a trainer that was left out keeps the model, to try again later
            self._workload.stop_computing()
            self._sandbox.close()  # one call computes the whole share, so only this ends it

    def _record(self, part: _Participation, swarm: Collective, committed: CommittedStep, state: TrainState) -> None:
        """Write a step to the journal. Runs in the worker thread; training continues if the disk is full."""
        # The worker thread may still be applying a step of an abandoned launch, which must not enter the journal.
        if part.head.launch != self._part.head.launch:
            return
        head = self._monitor.head
        uncertified = {step: digest for step, digest in part.records.items() if step >= head.step - 1}
        part.records = uncertified | {committed.step: records.digest(committed.record)}
        now = time.monotonic()
        part.committed_at = {step: part.committed_at.get(step, now) for step in part.records}
        try:
            entry = Entry(committed.record, committed.commit_proof, committed.result)
            self._journal.add_step(part.head.launch, swarm.view_entries, entry)
            part.steps = state.step
            self._journal.checkpoint(state, head.step, self._segment_steps)
        except OSError as error:
            if not self._journal_failed:
                _log.warning("cannot write the journal (%s); validators now depend on the other trainers", error)
            self._journal_failed = True
        else:
            self._journal_failed = False

    # Reporting

    def _status(self) -> JournalStatus:
        """Tell validators whether to wait for this trainer's swarm, or to put it on a new roster."""
        part = self._part
        role = part.swarm.role if part.swarm is not None else MemberRole.FORMING
        has_swarm = role is MemberRole.MEMBER or (role is MemberRole.FORMING and part.is_founding)
        if self.needs_seat and self._host.peer_id in self._monitor.enrollment.applicants and self.may_train:
            activity = PeerActivity.APPLYING
        elif self._loaded is None:
            activity = PeerActivity.SERVING
        elif part.is_active and has_swarm:
            activity = PeerActivity.TRAINING
        else:
            activity = PeerActivity.WAITING
        return JournalStatus(activity, part.head.launch, part.steps)

    def _observe(self, step: StepReport) -> None:
        report = self._monitor.report
        self.credited = step.credited
        report(Step("", launch=self._part.head.launch, **step_metrics(step)))
        if step.step + 1 == self._spec.steps:
            text = f"job {self._job.job_id}: trained {pluralize(self._spec.steps, 'step')}"
            report(Notice(text, Topic.TRAINED, details={"digest": step.digest.hex()}))


def has_pinned_dataset(store: BlockStore, job: StoredJob) -> bool:
    """Return whether this trainer has downloaded a job's whole dataset, so that no step needs to fetch samples."""
    return tags.exists(store, f"training/{job.job_id}/dataset", Cid.parse(job.spec.dataset))


async def download_rest(host: Host, job: StoredJob) -> None:
    """Download and pin a job's whole dataset during training, if the job makes at least one and a half passes over it.

    Such a job would otherwise wait for the same samples in every pass. Downloaders serve each other, so the sponsor
    need not send a copy to each. A failure is only logged, because each step fetches the samples that it still lacks,
    and reports what is wrong with those.
    """
    spec = job.spec
    try:
        dataset = await asyncio.to_thread(open_dataset, host.ipfs, Cid.parse(spec.dataset))
        if spec.steps * spec.global_batch < _MIN_PASSES * len(dataset):
            return
        # Pinning would download too, but in a thread that a pause could not cancel.
        budget = DagBudget(host.store, max_stored_bytes(dataset.nbytes))
        await race(host.reader.fetch_dag(dataset.cid, budget), _enforce(budget))
        await asyncio.to_thread(pin_inputs, host.ipfs, spec, f"training/{job.job_id}")
    except StorageError as error:
        _log.warning("the download of the job's samples has stopped, so each step fetches its own: %s", error)


async def _enforce(budget: DagBudget) -> None:
    """Raise TooLargeError once a download exceeds its budget, which the download checks only between large batches."""
    while True:
        await asyncio.sleep(_BUDGET_POLL_SECONDS)
        await asyncio.to_thread(budget.count_arrivals)


def _pack(proof: list[Entry], state: TrainState) -> bytearray:
    return bytearray().join(messages.pack_state(proof, *state.buffers()))


def step_metrics(report: StepReport) -> dict[str, Any]:
    """Convert the report of a training step to the JSON values of a `Step` event.

    `samples_per_s` is the whole swarm's.
    """
    return {
        "step": report.step,
        "loss": None if report.loss is None else round(report.loss, 5),
        "share": report.shares.get(report.me, 0),
        "shares": report.shares,
        "seconds": round(report.seconds, 4),
        "compute": report.timing and {name: round(value, 4) for name, value in report.timing._asdict().items()},
        "peers": len(report.shares),
        "contributors": len(report.contributors),
        "samples": report.samples,
        "credited": report.credited,
        "samples_per_s": round(report.samples / max(report.seconds, 1e-6), 1),
        "digest": report.digest.hex(),
    }
