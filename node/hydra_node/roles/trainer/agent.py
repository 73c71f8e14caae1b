"""The trainer's lifecycle: register for a job, train and claim the reward."""

import asyncio
import math
import threading
import time
from collections import Counter
from collections.abc import Callable
from contextlib import AbstractAsyncContextManager, nullcontext
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Protocol

from rich.filesize import decimal

from hydra_node.chain.abi.reverts import TokenRefusedError
from hydra_node.chain.amounts import pluralize
from hydra_node.chain.bindings.events import ResultProposed, RoundSettled, TrainerBanned
from hydra_node.chain.contracts import lifecycle
from hydra_node.chain.contracts.client import ChainClient
from hydra_node.chain.contracts.phases import display_name
from hydra_node.chain.enums import Kind, Role
from hydra_node.chain.events.base import Event
from hydra_node.chain.rewards.tree import RewardTree, claim
from hydra_node.chain.rpc.clock import format_timestamp
from hydra_node.compute.data.samples import InvalidSamplesError
from hydra_node.compute.engine import profiler
from hydra_node.compute.engine.model import check_first_gradient
from hydra_node.compute.engine.workload import RemoteGradient, StepReport, WorkerOptions
from hydra_node.compute.spec import TrainingSpec, describe_model, job_title
from hydra_node.datasets.errors import INVALID_DATA
from hydra_node.errors import HydraError
from hydra_node.ipfs.errors import StorageError
from hydra_node.p2p.host import Host
from hydra_node.p2p.tasks import race
from hydra_node.protocol import settlements
from hydra_node.protocol.jobs import disk, registration
from hydra_node.protocol.jobs.estimate import check_disk, estimate
from hydra_node.protocol.jobs.head import head_of
from hydra_node.protocol.jobs.job import Job, input_bytes, load, load_spec
from hydra_node.roles.trainer.availability import Availability
from hydra_node.roles.trainer.monitor import JobMonitor
from hydra_node.roles.trainer.prefetch import prefetch
from hydra_node.roles.trainer.reporting import Reporter
from hydra_node.roles.trainer.review import find_problem
from hydra_node.roles.trainer.rpc_retry import CHAIN_OUTAGES, POLL_SECONDS, retry_rpc
from hydra_node.roles.trainer.session import TrainingSession
from hydra_node.system.allocator import release_freed_memory
from hydra_node.system.logs import bind_context

JOB_RETRY_SECONDS = 20.0  # before retrying a job that failed to load
MAX_RETRY_SECONDS = 3600.0
FORMATION_SECONDS = 600.0  # that a following trainer waits for a job's other trainers
STALL_SECONDS = 3600.0  # that it waits once work has begun, when leaving is final
MIN_UTILIZATION = 0.1  # the fraction of `min_pay` below which a job counts as stalled


class BannedError(HydraError):
    """The trainer failed an audit, so it was slashed and removed from the job."""


class NoOpenJobError(HydraError):
    """No training job is open."""


class RemoteWorkers(Protocol):
    """Other devices that compute for a trainer, such as a gateway's browsers."""

    def admit(self, spec: TrainingSpec) -> None:
        """Raise HydraError unless the job's terms allow them."""

    async def prepare(self, job: Job) -> None:
        """Raise HydraError unless they can compute the job's gradients."""

    def serving(self, job: Job) -> AbstractAsyncContextManager[RemoteGradient]:
        """Offer them the job for the duration of a session."""


@dataclass(frozen=True, slots=True)
class TrainerOptions:
    """Configuration of a `Trainer`.

    Attributes:
        folder: Directory for journals, checkpoints and metrics, with one subdirectory per job.
        job_id: Job to train. None resumes an unfinished job, else takes the newest open one, else waits for one.
        stake: Unallocated stake to reach before joining, in wei; 0 leaves the stake unchanged.
        min_pay: Without a `job_id`, skip jobs that pay less per hour of computation, in wei. Default: 0.1 tokens.
        worker: Device, threads, CPU limit and memory limit.
        availability: When this machine may train.
        job_timeout: Maximum wait for a job to open, in seconds.
        follow: Leave jobs that stall, take none while paused, and treat `stake` as the total for all jobs.
        remote: The devices to share the work with.
    """

    folder: Path
    job_id: int | None = None
    stake: int = 0
    min_pay: int | None = None
    worker: WorkerOptions = field(default_factory=WorkerOptions)
    availability: Availability = field(default_factory=Availability)
    job_timeout: float = 86_400.0
    follow: bool = False
    remote: RemoteWorkers | None = None


class SharedState:
    """What the trainers of one process share. `on_change` is called with `jobs`, the jobs that they have taken."""

    def __init__(self, on_change: Callable[[set[int]], None] = lambda _: None) -> None:
        self.compute = asyncio.Lock()
        self.jobs: set[int] = set()
        self.retry_at: dict[int, float] = {}
        self._on_change, self._deferrals = on_change, Counter[int]()

    def take(self, job_id: int) -> None:
        self.jobs.add(job_id)
        self._on_change(self.jobs)

    def release(self, job_id: int) -> None:
        self.jobs.discard(job_id)
        self._on_change(self.jobs)

    def defer(self, job_id: int, spent: float = JOB_RETRY_SECONDS) -> None:
        """Skip a job for ten times the seconds `spent` on it, and for twice as long with each repetition."""
        delay = min(10 * spent * 2 ** self._deferrals[job_id], max(10 * spent, MAX_RETRY_SECONDS))
        self.retry_at[job_id] = time.monotonic() + max(JOB_RETRY_SECONDS, delay)
        self._deferrals[job_id] = min(self._deferrals[job_id] + 1, 8)


@dataclass(frozen=True, slots=True)
class TrainerResult:
    """The totals of a job: its certified `steps`, and this trainer's `claimed` wei and paid `samples`."""

    job_id: int
    steps: int
    claimed: int
    samples: int


class Trainer:
    """An agent that takes part in one on-chain training job.

    Args:
        host: Running peer and block store.
        client: Chain client with the trainer's wallet.
        options: Job selection, stake and resource limits.
        report: Called with `(event name, message, fields)` for every event. The message may be empty.
        on_step: Called on the event loop after each committed step; must not block.
        shared: State shared with the other trainers of this process.

    Attributes:
        job_id: The job, or 0 until one is chosen.
        idle: Whether it only awaits the settlement.
    """

    def __init__(
        self,
        host: Host,
        client: ChainClient,
        options: TrainerOptions,
        report: Reporter,
        on_step: Callable[[StepReport], None] | None = None,
        *,
        shared: SharedState | None = None,
    ) -> None:
        self.job_id, self.idle = options.job_id or 0, False
        self._shared = shared or SharedState()
        self._host = host
        self._client = client
        self._options = options
        self._report = report
        self._on_step = on_step
        self._history = client.history
        self._banned = self._stalled = False
        self._credited = 0
        self._claiming = threading.Lock()
        self._explained: RoundSettled | None = None
        self._samples_per_s = float("inf")

    async def run(self) -> TrainerResult:
        """Register, train, wait for settlement and claim. Safe to cancel at any time; the next call resumes.

        Returns:
            The job ID, the number of certified steps and the amount claimed.

        Raises:
            NoOpenJobError: No job opened within `job_timeout`.
            InvalidJobError: The job does not exist, or its spec contradicts its on-chain terms.
            SelfTestError: This machine's arithmetic is wrong.
            GradientMismatchError: This machine does not reproduce the job's first gradient.
            RegistrationError: The wallet cannot stake or join the job.
            BannedError: The trainer failed an audit.
            HydraError: An unrecoverable chain, storage or collective error.
        """
        # Check the job before staking, so that nothing is locked for a job that this machine cannot run.
        job = await self._find_job()
        self.job_id = job_id = job.job_id
        self._shared.take(job_id)
        bind_context(job=job_id)
        is_new = await retry_rpc(lambda: self._join(job_id), self._report)
        fields = {"job": job_id, "steps": job.spec.steps, "rate_wei": job.terms.rate_per_sample}
        name = display_name(Kind.TRAINING, job_id, job_title(job.spec))
        if not is_new:
            text = f"rejoined {name}; resuming training"
        else:
            minimum = pluralize(job.spec.min_trainers, "trainer")
            text = f"joined {name}; training starts with at least {minimum}"
        self._report("joined", text, fields | {"local_steps": job.spec.inner_steps})
        monitor = JobMonitor(self._client, job_id, self._report)
        try:
            await race(self._work(job, monitor), self._follow_results(monitor), monitor.run(), self._await_end(job_id))
        except asyncio.CancelledError:
            await self._say_goodbye(job_id)
            raise
        return await retry_rpc(lambda: self._conclude(job_id), self._report)

    async def _join(self, job_id: int) -> bool:
        """Wait for the committee, then stake and join; return False if this wallet had joined before."""
        client, identity = self._client, self._host.identity
        if not lifecycle.job_state(self._history, job_id).started_at:
            self._report("awaiting_committee", f"job {job_id}: waiting for validators to accept it", {"job": job_id})
            await lifecycle.wait_for(client, job_id, lambda job: job.started_at, "it started")
        if not await asyncio.to_thread(registration.has_joined, client, job_id):
            if added := await asyncio.to_thread(registration.stake_up_to, client, await self._planned_stake()):
                self._report("staked", f"staked {self._client.currency.format(added)}", {"amount_wei": added})
            if await asyncio.to_thread(registration.bind_peer, client, identity):
                self._report("bound", f"bound peer {self._host.peer_id}", {"peer": str(self._host.peer_id)})
        return await asyncio.to_thread(registration.join, client, identity, job_id)

    @property
    def _min_pay(self) -> int:
        chosen = self._options.min_pay
        return self._client.currency.at_least("0.1") if chosen is None else chosen

    async def _planned_stake(self) -> int:
        """Return the unallocated stake to reach before joining, in wei."""
        if not self._options.follow:
            return self._options.stake
        account = await asyncio.to_thread(self._client.stakes.account_of, Role.TRAINER, self._client.address)
        return max(0, self._options.stake - account.allocated)

    async def _until_stalled(self, job: Job) -> None:
        """When following, return once the job has paid next to nothing for a while, and set `_stalled`."""
        if not self._options.follow:
            await asyncio.Event().wait()
        spec = job.spec
        step_seconds = estimate(spec, self._samples_per_s, 0, 0).slow_link_seconds / spec.steps
        while not self._stalled:
            credited, begun = self._credited, lifecycle.job_state(self._history, job.job_id).has_work
            await asyncio.sleep(seconds := STALL_SECONDS + 10 * step_seconds if begun else FORMATION_SECONDS)
            pay = (self._credited - credited) * job.terms.rate_per_sample * 3600 / seconds
            same_phase = begun == lifecycle.job_state(self._history, job.job_id).has_work
            self._stalled = same_phase and pay < MIN_UTILIZATION * self._min_pay

    async def _leave(self, job_id: int) -> None:
        """Leave a stalled job. Raises RegistrationError if it has not begun; otherwise its settlement is still due."""
        await retry_rpc(lambda: asyncio.to_thread(registration.leave, self._client, job_id), self._report)
        if not await retry_rpc(lambda: asyncio.to_thread(registration.has_joined, self._client, job_id), self._report):
            raise registration.RegistrationError("too few trainers joined, so this trainer left")
        self._report("left", f"left job {job_id}, which has stalled; earlier work is still paid", {"job": job_id})

    async def _find_job(self) -> Job:
        if self._options.job_id is not None:
            self._shared.take(self._options.job_id)
            return await self._load(self._options.job_id)
        prefetching = prefetch(self._host, self._client, self._options.availability, self._report)
        return await race(self._await_job(), prefetching)

    async def _await_job(self) -> Job:
        options, reported = self._options, ""
        try:
            async with asyncio.timeout(None if options.follow else options.job_timeout):
                while True:
                    reason = options.availability.current_pause_reason() if options.follow else ""
                    if not reason and (job := await retry_rpc(self._open_job, self._report)):
                        return job
                    text = f"taking no job while {reason}" if reason else "waiting for a training job"
                    if text != reported:
                        self._report("waiting", reported := text, {})
                    await asyncio.sleep(POLL_SECONDS)
        except TimeoutError:
            raise NoOpenJobError(
                f"no training job was opened in {self._options.job_timeout:.0f} s", remedy="see: hydra-node job list"
            ) from None

    async def _open_job(self) -> Job | None:
        """Return the first open job that loads, so that a broken job cannot starve the others."""
        await asyncio.to_thread(self._history.refresh)
        jobs = await asyncio.to_thread(registration.open_jobs, self._client, self._host.identity)
        for job_id in sorted(jobs, key=lambda each: self._shared.retry_at.get(each, 0)):
            if job_id in self._shared.jobs or self._shared.retry_at.get(job_id, 0) > time.monotonic():
                continue
            if self._options.follow and not await asyncio.to_thread(registration.needs_trainers, self._client, job_id):
                continue
            started = time.monotonic()
            self._shared.take(job_id)
            try:
                return await self._load(job_id)
            except HydraError as error:
                self._shared.release(job_id)
                if isinstance(error, CHAIN_OUTAGES):
                    raise
                # A sponsor that is offline may return at any moment.
                self._shared.defer(job_id, 0.0 if isinstance(error, StorageError) else time.monotonic() - started)
                self._report("passed_over", f"skipping job {job_id}: {error}", {"job": job_id})
        return None

    async def _load(self, job_id: int) -> Job:
        """Fetch a job and check that this machine has the memory, disk space and arithmetic for it."""
        spec, _ = await asyncio.to_thread(load_spec, self._client, self._host.ipfs, job_id)
        profiler.check_memory(spec, self._options.worker.memory_limit)
        if remote := self._options.remote:
            remote.admit(spec)
        if is_new := not await asyncio.to_thread(registration.has_joined, self._client, job_id):
            await asyncio.to_thread(registration.release_ended, self._client)
            await asyncio.to_thread(registration.require_feasible, self._client, job_id, spec.steps * spec.global_batch)
            await asyncio.to_thread(registration.require_stake, self._client, job_id, await self._planned_stake())
            size = await asyncio.to_thread(input_bytes, self._host.ipfs, spec)
            check_disk(spec, size, self._host.directory)
            await asyncio.to_thread(disk.require_quota, self._host.store, estimate(spec, math.inf, size, 0).disk_bytes)
            text = f"job {job_id}: fetching {decimal(size)} for {describe_model(spec)}"
            self._report("fetching", text, {"job": job_id, "bytes": size})
        job = await asyncio.to_thread(load, self._client, self._host.ipfs, job_id, tag=f"training/{job_id}")
        async with self._shared.compute:
            await self._benchmark(job, is_new=is_new)
            if remote:
                await remote.prepare(job)
        return job

    async def _benchmark(self, job: Job, *, is_new: bool) -> None:
        """Report throughput, and fail before the stake is locked if the job does not suit this machine."""
        speed = await asyncio.to_thread(self._check_and_measure, job)
        release_freed_memory()
        if is_new and self._options.job_id is None:
            needs = (job.spec.global_batch, speed, self._min_pay)
            await asyncio.to_thread(registration.require_worthwhile, self._client, job.job_id, *needs)
        self._samples_per_s = speed
        text = f"job {job.job_id}: reproduced the sponsor's first gradient; {speed:,.1f} samples/s"
        self._report("benchmark", text, {"samples_per_s": round(speed, 1)})

    def _check_and_measure(self, job: Job) -> float:
        """Check that this machine computes the right bits, since one wrong bit is slashed. Return its samples/s."""
        worker = self._options.worker
        # Building the model runs the self-test of its device.
        model = profiler.build_model_within_memory(
            job.program, worker.device, worker.memory_limit, threads=worker.threads
        )
        check_first_gradient(model, job.samples)
        return profiler.measure(model, job.samples)

    async def _work(self, job: Job, monitor: JobMonitor) -> None:
        """Train whenever the job and the machine allow it, and serve the journal until canceled."""
        job_id = job.job_id
        folder = self._options.folder / f"job-{job_id}"
        session = TrainingSession(
            self._host, monitor, job, folder, samples_per_s=self._samples_per_s, on_step=self._observe
        )
        await monitor.wait()
        with session.serving():
            try:
                while session.has_work and not self._stalled and await self._train_until_paused(job, session):
                    release_freed_memory()
            except asyncio.CancelledError:
                has_ended = lifecycle.job_state(self._history, job_id).ended_at
                if not has_ended and not await session.hand_over():
                    text = "validators have not certified the last steps; rerun soon, or they will not be paid"
                    self._report("handover_failed", text, {"job": job_id})
                raise
            if self._stalled:
                await self._leave(job_id)
            if self._client.address in monitor.head.expelled:
                text = f"job {job_id}: validators found a false step by this trainer and expelled it"
                self._report("expelled", f"{text}; check this machine with: hydra-node doctor", {"job": job_id})
            text = f"job {job_id}: pay follows once validators have confirmed it; see: hydra-node job show {job_id}"
            self._report("awaiting_settlement", text, {"job": job_id})
            self.idle = True
            await asyncio.Event().wait()

    async def _train_until_paused(self, job: Job, session: TrainingSession) -> bool:
        """Train, or wait for the machine to become available. Return False if the job cannot be trained further."""
        options, availability = self._options, self._options.availability
        if reason := availability.current_pause_reason():
            self._report("paused", f"paused: {reason}", {"reason": reason})
            await availability.until(allowed=True)
            self._report("resumed", "resumed", {})
            return True
        async with self._shared.compute, options.remote.serving(job) if options.remote else nullcontext() as remote:
            training = session.run(replace(options.worker, remote=remote))
            try:
                await race(training, availability.until(allowed=False), self._until_stalled(job))
            except (InvalidSamplesError, *INVALID_DATA) as error:
                # This trainer stays, to claim the pay for its earlier work.
                self._report("job_failed", f"job {job.job_id} cannot be trained further: {error}", {"job": job.job_id})
                return False
        return True

    async def _say_goodbye(self, job_id: int) -> None:
        """After an interruption, leave a job that has not begun, and otherwise say how to resume."""
        fields = {"job": job_id}
        try:
            has_begun = lifecycle.job_state(self._history, job_id).has_work
            if not has_begun and await asyncio.to_thread(registration.leave_if_unused, self._client, job_id):
                self._report("left", f"left job {job_id} before it began; the stake is unallocated again", fields)
                return
        except (HydraError, OSError) as error:
            self._report("leave_failed", f"could not leave job {job_id}: {error}", fields)
        option = "" if self._options.follow else f" with --job {job_id}"  # the two cannot be combined
        text = (
            f"to resume, rerun this command{option} before the job ends. Certified work is paid in any case: check"
            f" with `hydra-node job show {job_id}`, and collect with `hydra-node claim`"
        )
        self._report("interrupted", text, fields)

    def _observe(self, step: StepReport) -> None:
        self._credited = step.credited
        if self._on_step is not None:
            self._on_step(step)

    async def _follow_results(self, monitor: JobMonitor) -> None:
        """Act on each proposed and each final result, until canceled."""
        job_id, seen = monitor.job_id, list[Event]()
        while True:
            await monitor.wait()
            try:
                for event in (monitor.proposed, *settlements.settled_rounds(self._history, job_id)[-1:]):
                    if event is not None and event not in seen:
                        await (self._review(event) if isinstance(event, ResultProposed) else self._apply(event))
                        seen = [*seen[-2:], event]
            except (HydraError, OSError) as error:
                self._report("settlement_unavailable", f"job {job_id}: {error}", {"job": job_id})
                await asyncio.sleep(JOB_RETRY_SECONDS)

    async def _review(self, proposed: ResultProposed) -> None:
        """Warn of a result that slashes or underpays this trainer, while it can be appealed."""
        problem = await asyncio.to_thread(find_problem, self._host, self._client, proposed)
        if problem:
            text = (
                f"job {proposed.job_id}: the proposed result {problem}. If it is wrong, run before"
                f" {format_timestamp(proposed.appeal_end)}: hydra-validator verify {proposed.job_id} --appeal"
            )
            self._report("result_adverse", text, {"job": proposed.job_id, "appeal_end": proposed.appeal_end})

    async def _apply(self, settled: RoundSettled) -> None:
        """Report a final result, and claim."""
        document = await self._explain(settled)
        await asyncio.to_thread(self._claim, document.tree(settled))

    def _claim(self, tree: RewardTree) -> None:
        # The thread of a canceled task may still be claiming.
        with self._claiming:
            if self._client.escrow.ledger(tree.job_id).root == tree.root:
                try:
                    claim(self._client, tree, self._client.address)
                except TokenRefusedError as error:
                    text = f"job {tree.job_id}: {error}. The pay stays in escrow for: {self._client.command('claim')}"
                    self._report("claim_refused", text, {"job": tree.job_id})

    async def _explain(self, settled: RoundSettled) -> settlements.SettlementDocument:
        job_id, number, last = settled.job_id, settled.round, settled.result.last
        if not self._banned and self._history.find(TrainerBanned, job_id=job_id, trainer=self._client.address):
            self._banned = True
            self._report("banned", f"banned from job {job_id}", {"job": job_id})
        document = await asyncio.to_thread(settlements.read, self._host.ipfs, settled)
        mine = document.statement(self._client.address)
        if settled != self._explained:
            self._explained = settled
            fields = {"job": job_id, "round": number, "last": last, **mine.summary()}
            self._report("round_settled", f"job {job_id}: {mine.explain()}", fields)
        return document

    async def _await_end(self, job_id: int) -> None:
        await retry_rpc(
            lambda: lifecycle.wait_for(self._client, job_id, lambda job: job.ended_at, "its end"), self._report
        )

    async def _conclude(self, job_id: int) -> TrainerResult:
        """Release the stake, report the outcome, claim the reward and free the disk space."""
        await asyncio.to_thread(registration.release_ended, self._client)
        client, rounds = self._client, settlements.settled_rounds(self._history, job_id)
        mine, paid = settlements.TrainerStatement(client.address), 0
        if not (rounds and rounds[-1].result.last):
            text = f"job {job_id} ended: {lifecycle.end_reason(self._history, job_id)}. Unsettled work is unpaid"
            self._report("job_expired", text, {"job": job_id})
        if rounds:
            document = await self._explain(rounds[-1])
            mine = document.statement(client.address)
            await asyncio.to_thread(self._claim, document.tree(rounds[-1]))
            paid = await asyncio.to_thread(client.escrow.claimed, job_id, client.address)
            self._report(
                "claimed", f"{self._client.currency.format(paid)} claimed", {"job": job_id, "amount_wei": paid}
            )
        await asyncio.to_thread(disk.discard_journal, self._options.folder, job_id)
        if not self._options.follow:  # a follower deletes them
            await asyncio.to_thread(disk.unpin_inputs, self._host.store, lambda each: each == job_id)
        if self._banned:
            raise BannedError(
                f"{client.address} was banned from job {job_id} and slashed: it {mine.offence or 'failed an audit'}",
                remedy="check this machine's hardware; withdraw the remaining stake with: " + client.command("unstake"),
            )
        return TrainerResult(job_id, head_of(self._history, job_id).step, paid, mine.samples)
