"""Chooses a trainer's next job, and checks it before staking, so that nothing is locked for a job that cannot run here.

A small dataset is downloaded before training starts. Sixteen trainers that each download 1.5 GB of samples from one
home would wait for hours, although each trains on a sixteenth of them in a pass. A trainer therefore fetches a large
dataset on demand: in each step, only the shards of its own samples.
"""

import asyncio
import logging
import math
import time
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import cached_property
from pathlib import Path
from typing import NamedTuple

from rich.filesize import decimal

from hydra_node.allreduce.options import MAX_FIRST_VIEW
from hydra_node.chain.bindings.events import TrainerBanned, TrainerJoined, TrainingOpened
from hydra_node.chain.contracts.client import ChainClient
from hydra_node.chain.contracts.lifecycle import job_state, training_terms
from hydra_node.chain.contracts.poller import Urgency
from hydra_node.chain.contracts.projection import running_jobs
from hydra_node.chain.enums import State
from hydra_node.chain.events.rollbacks import ChainReplacedError
from hydra_node.compute.data.samples import InvalidSamplesError, SampleSource
from hydra_node.compute.engine import profiler, state_cache
from hydra_node.compute.engine.model import Model, check_first_gradient
from hydra_node.compute.engine.workload import WorkerOptions
from hydra_node.compute.inputs import input_bytes
from hydra_node.compute.spec import TrainingSpec, describe_model
from hydra_node.datasets.errors import INVALID_DATA
from hydra_node.datasets.sharded import open_dataset
from hydra_node.errors import HydraError, RefusedInputError
from hydra_node.events import Listener, Notice, Topic
from hydra_node.ipfs.atomic_files import atomic_write
from hydra_node.ipfs.blocks import Blocks
from hydra_node.ipfs.errors import INVALID_CONTENT, StorageError
from hydra_node.ipfs.ipld.cid import Cid
from hydra_node.p2p.host import Host
from hydra_node.p2p.identity import Identity
from hydra_node.p2p.tasks import race
from hydra_node.protocol.jobs import certification_timing, registration
from hydra_node.protocol.jobs.certified_head import certified_head_of
from hydra_node.protocol.jobs.estimate import trainer_disk_bytes
from hydra_node.protocol.jobs.job_files import StoredJob, load_spec, pin_inputs, pin_program
from hydra_node.protocol.jobs.registration import RegistrationError
from hydra_node.protocol.jobs.seats import Occupancy, free_stake, occupancy_of
from hydra_node.runner import disk
from hydra_node.runner.sandbox import CacheGrant, JobSandbox, RunawayJobError
from hydra_node.session.recovery import Recovery, is_disk_full, transient_cause
from hydra_node.system import filesystem
from hydra_node.system.allocator import release_freed_memory
from hydra_node.system.terminal import format_number
from hydra_node.trainer.monitor import CHAIN_OUTAGES, RETRY_SECONDS, TICK_SECONDS
from hydra_node.trainer.options import TrainerOptions
from hydra_node.trainer.seat_search import FULL_JOB_PATIENCE, SeatSearch

MAX_PINNED_BYTES = 16 * 10**6
"""The size of the largest dataset that a trainer downloads completely before it starts training.

The first batches would need most of so small a dataset anyway. Of a larger one, each step fetches only what it needs.
"""
MAX_RETRY_SECONDS = 3600.0
PAUSE_POLL_SECONDS = 0.25
MAX_UNATTENDED_DAYS = 14  # the longest that a job which a trainer chose by itself may hold its stake
_BEST_SPEED = 1e12  # in samples/s; a job that is not worthwhile at this speed is refused before the speed is known


JOB_FAULTS = (RunawayJobError, InvalidSamplesError, *INVALID_DATA, *INVALID_CONTENT)
"""The errors for which a trainer gives up a job for good.

They follow from its files, so trying again would not help.
"""

_log = logging.getLogger(__name__)


@dataclass(frozen=True)
class DroppedJobs:
    """Remembers on disk which jobs a trainer has given up as faulty, so that it does not retry them after a restart.

    Each job has one file below the trainer's `folder`. Every network counts its jobs from 1, so the files are kept
    apart by the network of `client`. All methods block.
    """

    folder: Path
    client: ChainClient

    def add(self, job_id: int, reason: str) -> None:
        """Record that the trainer has given up a job, and why.

        A full disk must not keep the trainer from its pay, so a failure only causes a warning.
        """
        path = self._path(job_id)
        try:
            path.parent.mkdir(parents=True, exist_ok=True)
            with atomic_write(path) as file:
                file.write(reason.encode())
        except OSError as error:
            _log.warning("cannot note that job %d was dropped: %s", job_id, error)

    def reason(self, job_id: int) -> str:
        """Return why the trainer has given up a job, or an empty string if it has not."""
        path = self._path(job_id)
        return path.read_text(encoding="utf-8", errors="replace") if path.exists() else ""

    def discard(self, job_id: int) -> None:
        """Forget that the trainer has given up a job, so that it may try the job again."""
        filesystem.remove(self._path(job_id))

    def _path(self, job_id: int) -> Path:
        network = f"{self.client.deployment.chain_id}-{self.client.escrow.address}"
        return self.folder / "dropped" / network / str(job_id)


class ChosenJob(NamedTuple):
    """A job that `JobFinder` has selected for a `Trainer`, with the result of testing it on this machine.

    Attributes:
        job: The job's spec and terms.
        samples_per_s: This machine's speed, within its CPU limit.
        sandbox: The job's sandbox, which the trainer must close. It has reproduced the job's first gradient, unless
            `fault` or `needs_seat` is set.
        fault: Usually empty. Otherwise the reason why this machine cannot train a job that its wallet has already
            joined. The trainer then only leaves the job, and claims the pay for its earlier work.
        needs_seat: Whether a hosted network withholds the samples until this wallet has a seat (a place as a trainer).
            The speed is then unknown, and the trainer must call `JobFinder.benchmark` once it has one.
    """

    job: StoredJob
    samples_per_s: float
    sandbox: JobSandbox
    fault: str = ""
    needs_seat: bool = False


@dataclass
class JobFinder:
    """Finds training jobs that suit this machine and wallet, and tests each before any stake is locked.

    `train` explains the arguments.

    Attributes:
        retry_at: The monotonic time at which to try each skipped job again; infinite for one that is given up.
    """

    host: Host
    client: ChainClient
    options: TrainerOptions
    report: Listener
    attend: Callable[[set[int]], None] = lambda _: None
    retry_at: dict[int, float] = field(default_factory=dict, init=False)
    _deferrals: Counter[int] = field(default_factory=Counter, init=False)
    _taken: set[int] = field(default_factory=set, init=False)

    async def next_job(self) -> ChosenJob:
        """Wait until an open job suits this machine, and return it.

        If the options name a job, return that one at once, or raise a HydraError that says why it is unsuitable.
        """
        if self.options.job_id is not None:
            await asyncio.to_thread(self.client.history.refresh)
            return await self._take(self.options.job_id)
        return await self._wait_for_job()

    async def until_seat_elsewhere(self, job: StoredJob) -> int:
        """Wait a while for a place as a trainer in `job`, and then return the ID of another job that has a free one.

        Cancel this once the trainer has got its place. Another task must keep the chain's history current.
        """
        client = self.client
        clock = certification_timing.committee_timing(client.deployment.chain_id)
        patience = self.search.patience(clock)
        duration = job_state(client.history, job.job_id).duration
        move_at = time.monotonic() + certification_timing.application_seconds(job.spec, clock, duration) + patience
        while True:
            await asyncio.sleep(FULL_JOB_PATIENCE * patience)
            is_due = occupancy_of(client, job.job_id).is_full or time.monotonic() >= move_at
            if is_due and (other := await self.seat_elsewhere(job.job_id)):
                return other

    async def seat_elsewhere(self, job_id: int, *, frees_stake: bool = False) -> int | None:
        """Return the ID of another job that has a free place for this trainer, or None if there is none.

        From then on, that job is preferred to the current one, `job_id`. If leaving the current job `frees_stake`, that
        stake counts toward what the other one requires.
        """
        freed = 0
        if frees_stake:
            freed = (await asyncio.to_thread(self.client.training.trainer, job_id, self.client.address)).allocation
        vacancies = await asyncio.to_thread(self._vacancies, freed)
        if not vacancies:
            return None
        self.search.move_on(job_id)
        best = self.search.rank(vacancies)[0]
        self.retry_at.pop(best, None)  # or an earlier failure would put it behind the job that gave no seat
        return best

    @cached_property
    def search(self) -> SeatSearch:
        """The state of this wallet's search for a place as a trainer, which ranks the open jobs."""
        return SeatSearch(self.client.address)

    def _vacancies(self, freed: int = 0) -> dict[int, Occupancy]:
        """Return the other jobs that have work and a free seat, and that this wallet could try now. Blocking."""
        client = self.client
        untaken = set(_training_jobs(client, State.ACTIVE)) - self._taken
        due = {each: occupancy_of(client, each) for each in untaken if self.retry_at.get(each, 0) <= time.monotonic()}
        return {job_id: each for job_id, each in due.items() if self._could_work_in(job_id, each, freed)}

    def _could_work_in(self, job_id: int, occupancy: Occupancy, freed: int) -> bool:
        client = self.client
        wallet = client.address
        if occupancy.is_full and wallet not in occupancy.seated:
            return False
        if not registration.seconds_left(job_state(client.history, job_id), client.history.now):
            return False
        terms = training_terms(client.history, job_id)
        if certified_head_of(client.history, job_id).step == terms.steps:
            return False
        enrollment = registration.enrollment_of(client, job_id)
        if enrollment.has_wasted_offers(wallet):
            return False
        if wallet in enrollment.seated_in:  # its stake is still allocated there
            return wallet in (*occupancy.seated, *occupancy.waiting)
        stake = max(free_stake(client.history, wallet) + freed, self.options.planned_stake(client))
        return stake >= terms.stake

    def release(self, job_id: int) -> None:
        """Note that this process no longer works on a job, so that the job may be chosen again."""
        self._taken.discard(job_id)
        self.attend(self._taken)

    def defer(self, job_id: int, spent: float) -> None:
        """Skip a job for a while after it has failed: for ten times the seconds `spent` on it, and longer each time."""
        doubled = min(10 * spent * 2 ** self._deferrals[job_id], MAX_RETRY_SECONDS)
        if self.retry_at.get(job_id) != math.inf:
            self.retry_at[job_id] = time.monotonic() + max(RETRY_SECONDS, 10 * spent, doubled)
        self._deferrals[job_id] = min(self._deferrals[job_id] + 1, 8)

    async def _wait_for_job(self) -> ChosenJob:
        recovery = Recovery(self.options.folder.parent, self.report)
        reported = ""
        updates = self.client.poller.subscribe()
        while True:
            reason = self._pause_reason()
            try:
                await updates.next(self._urgency(), tick=TICK_SECONDS)
                # Trying jobs out takes as long as their sponsors like, and ends in locking stake.
                chosen = None if reason else await race(self._first_suitable(), self._until_paused())
            except ChainReplacedError:
                raise
            except HydraError as error:
                # A follower's earlier jobs still need this process.
                if not self.options.follow or transient_cause(error):
                    await recovery.wait(recovery.note(error))
                else:
                    self.report(Notice(f"chain unavailable: {error}", Topic.CHAIN_UNAVAILABLE))
                chosen = None
            if chosen is not None:
                return chosen
            text = f"taking no job while {reason}" if reason else "waiting for a training job"
            if text != reported:
                self.report(Notice(text, Topic.WAITING))
                reported = text

    def _urgency(self) -> Urgency:
        """Hurry while a job that this wallet can afford is forming, since its first roster is drawn soon after."""
        history = self.client.history
        stakes = [training_terms(history, job_id).stake for job_id in _training_jobs(self.client, State.FORMING)]
        if not stakes or self._pause_reason():
            return Urgency.IDLE
        is_affordable = min(stakes) <= self.options.stake or min(stakes) <= free_stake(history, self.client.address)
        return Urgency.WORKING if is_affordable else Urgency.IDLE

    def _pause_reason(self) -> str:
        return self.options.pause_reason() if self.options.follow else ""

    async def _until_paused(self) -> None:
        while True:
            await asyncio.sleep(PAUSE_POLL_SECONDS)
            if self._pause_reason():
                return

    async def _first_suitable(self) -> ChosenJob | None:
        """Try the open jobs, the skipped ones last, so that a broken job cannot starve the others."""
        jobs = await asyncio.to_thread(open_jobs, self.client, self.host.identity, self.search)
        for job_id in sorted(jobs, key=lambda each: self.retry_at.get(each, 0)):
            started = time.monotonic()
            if job_id in self._taken or self.retry_at.get(job_id, 0) > started:
                continue
            try:
                return await self._take(job_id)
            except asyncio.CancelledError:
                self.release(job_id)  # or it would not be tried again after a pause
                raise
            except (HydraError, OSError) as error:  # such as a disk that is too full for the weights
                self.release(job_id)
                if isinstance(error, CHAIN_OUTAGES):
                    raise
                if isinstance(error, RefusedInputError):
                    self.retry_at[job_id] = math.inf
                # A sponsor that is offline may return at any moment, and so may space on the disk.
                may_pass = (
                    isinstance(error, StorageError)
                    or transient_cause(error)
                    or is_disk_full(self.options.folder.parent)
                )
                self.defer(job_id, 0.0 if may_pass else time.monotonic() - started)
                self.report(Notice(f"skipping job {job_id}: {error}", Topic.PASSED_OVER, job=job_id))
        return None

    async def _take(self, job_id: int) -> ChosenJob:
        """Return a job if it suits this machine, or if it is dropped and still holds the stake. Raises HydraError."""
        self._taken.add(job_id)
        self.attend(self._taken)
        spec, terms = await asyncio.to_thread(load_spec, self.client, self.host.ipfs, job_id)
        job = StoredJob(job_id, spec, terms)
        is_new = self.client.address not in registration.enrollment_of(self.client, job_id).seated_in
        dropped = DroppedJobs(self.options.folder, self.client)
        if is_new and self.options.job_id is not None:
            await asyncio.to_thread(dropped.discard, job_id)

        fault = await asyncio.to_thread(dropped.reason, job_id)
        if not fault:
            sandbox = JobSandbox()
            try:
                await self._admit(job, is_new=is_new)
                if is_new and self.host.node.admission is not None:  # a hosted network
                    await self._require_worthwhile(job, _BEST_SPEED)
                    return ChosenJob(job, math.inf, sandbox, needs_seat=True)
                return ChosenJob(job, await self.benchmark(job, sandbox, is_new=is_new), sandbox)
            except BaseException as error:
                sandbox.close()
                if is_new:
                    filesystem.discard(disk.cache_folder(self.options.folder, job_id))
                if not isinstance(error, JOB_FAULTS):
                    raise
                fault = str(error)
            await asyncio.to_thread(dropped.add, job_id, fault)
        if is_new:
            self.retry_at[job_id] = math.inf
            raise HydraError(fault, remedy=f"it is tried again only with --job {job_id}")
        return ChosenJob(job, math.inf, JobSandbox(), fault)

    async def _admit(self, job: StoredJob, *, is_new: bool) -> None:
        """Check this machine's memory, stake and disk space for a job, which needs none of its samples."""
        job_id = job.job_id
        spec = job.spec
        profiler.check_memory(spec, self.options.worker.memory_limit)
        if self.options.remote:
            self.options.remote.admit(spec)
        if is_new:
            size = await asyncio.to_thread(self._check_before_download, job_id, spec)
            later = await asyncio.to_thread(on_demand_bytes, self.host.ipfs, spec)
            text = f"job {job_id}: fetching {decimal(max(0, size - later))} for {describe_model(spec)}"
            if later:
                text += f", and up to {decimal(later)} of samples while training"
            self.report(Notice(text, Topic.FETCHING, job=job_id))

    async def benchmark(self, job: StoredJob, sandbox: JobSandbox, *, is_new: bool) -> float:
        """Download a job into `sandbox`, check that this machine reproduces its first gradient, and return samples/s.

        Raises:
            RegistrationError: The job `is_new` to this wallet, and would not pay enough at that speed.
            HydraError: The job is unavailable or invalid, or this machine computes other bits.
        """
        job_id = job.job_id
        spec = job.spec
        tag = f"training/{job_id}"
        await asyncio.to_thread(load_spec, self.client, self.host.ipfs, job_id, tag=tag)
        is_on_demand = await asyncio.to_thread(on_demand_bytes, self.host.ipfs, spec)
        await asyncio.to_thread(pin_program if is_on_demand else pin_inputs, self.host.ipfs, spec, tag)
        speed = await asyncio.to_thread(self._check_and_measure, job, sandbox)
        release_freed_memory()
        if is_new:
            await self._require_worthwhile(job, speed)
        text = f"job {job_id}: reproduced the sponsor's first gradient; {format_number(speed)} samples/s"
        self.report(Notice(text, Topic.BENCHMARK))
        if self.options.remote:
            await self.options.remote.prepare(sandbox)
        return speed

    async def _require_worthwhile(self, job: StoredJob, speed: float) -> None:
        if self.options.job_id is None:
            min_pay = self.options.least_hourly_pay(self.client)
            await asyncio.to_thread(require_worthwhile, self.client, job.job_id, job.spec.global_batch, speed, min_pay)

    def _check_before_download(self, job_id: int, spec: TrainingSpec) -> int:
        """Check a job's terms, the stake and the disk, and return the bytes of the job's inputs that are missing."""
        client = self.client
        registration.require_offers_left(client, job_id)
        held = registration.allocations(client.history, client.address)
        if any(job_state(client.history, each).ended_at for each in held):
            registration.release_ended(client)
            client.history.refresh()
        require_feasible(client, job_id, spec.steps * spec.global_batch)
        staked = free_stake(client.history, client.address)
        registration.require_stake(client, job_id, staked, self.options.planned_stake(client))
        inputs = disk.StoredInputs.of(spec, input_bytes(self.host.ipfs, spec))
        disk.require_room(self.host.store, trainer_disk_bytes(spec, inputs.nbytes), inputs)
        return inputs.missing_bytes(self.host.store)

    def _check_and_measure(self, job: StoredJob, sandbox: JobSandbox) -> float:
        """Check that this machine computes the right bits, since one wrong bit is slashed. Return its samples/s."""
        worker = self.options.worker
        model, samples = open_in_sandbox(self.host, self.options.folder, job, worker, sandbox)  # with a self-test
        check_first_gradient(model, samples, job.spec.first_gradient)
        return profiler.measure_throughput(model, samples, worker.cpu_limit)


def open_in_sandbox(
    host: Host, training: Path, job: StoredJob, worker: WorkerOptions, sandbox: JobSandbox
) -> tuple[Model, SampleSource]:
    """Call `JobSandbox.open`, with a cache in the trainer's folder `training` that fits its disk quota. Blocking."""
    spec = job.spec
    cache = None
    if spec.frozen:
        folder = disk.cache_folder(training, job.job_id)
        inputs = disk.StoredInputs.of(spec, input_bytes(host.ipfs, spec))
        room = disk.room_for_cache(host.store, folder, trainer_disk_bytes(spec, inputs.nbytes), inputs)
        # Two networks may give their jobs the same number.
        cache = CacheGrant(folder / spec.digest().hex()[:32], min(room, state_cache.MAX_BYTES))
    return sandbox.open(host.ipfs, spec, worker, cache)


def on_demand_bytes(ipfs: Blocks, spec: TrainingSpec) -> int:
    """Return the size of a job's dataset if it is so large that trainers fetch samples as they need them, or else 0.

    Blocking.
    """
    size = open_dataset(ipfs, Cid.parse(spec.dataset)).nbytes
    return size if size > MAX_PINNED_BYTES else 0


def _training_jobs(client: ChainClient, state: State) -> list[int]:
    """Return the training jobs that admit this wallet and are forming or active, as `state` says, oldest first."""
    history = client.history
    openings = [each for job_id in running_jobs(history) for each in history.find(TrainingOpened, job_id=job_id)]
    admitting = [each.job_id for each in openings if not each.trainers or client.address in each.trainers]
    return [job_id for job_id in admitting if job_state(history, job_id).state == state]


def open_jobs(client: ChainClient, identity: Identity, search: SeatSearch) -> list[int]:
    """Return the IDs of the active training jobs that have work or pay for this wallet, the most urgent first.

    First come the jobs in which this peer already trains, because their other trainers may be unable to continue
    without it. Next are the jobs in which it could get a place, as `search` ranks them. Last are the jobs that it has
    finished training, and whose pay it awaits. Only locally stored events are read.
    """
    in_progress = []
    unseated = {}
    finished = []
    history = client.history
    wallet = client.address
    for job_id in reversed(_training_jobs(client, State.ACTIVE)):
        if history.latest(TrainerBanned, job_id=job_id, trainer=wallet):
            continue
        joined = history.latest(TrainerJoined, job_id=job_id, trainer=wallet)
        was_seated = wallet in registration.enrollment_of(client, job_id).seated_in
        has_steps_left = certified_head_of(history, job_id).step < training_terms(history, job_id).steps
        occupancy = occupancy_of(client, job_id)
        if not has_steps_left:
            if was_seated:
                finished.append(job_id)
        elif was_seated and joined and joined.peer_key == identity.public_key and wallet not in occupancy.waiting:
            in_progress.append(job_id)
        else:
            unseated[job_id] = occupancy
    return in_progress + search.rank(unseated) + finished


def require_feasible(client: ChainClient, job_id: int, samples: int) -> None:
    """Check that a job can be trained and paid for, given `samples`, the number of samples in all its steps together.

    Raises:
        RegistrationError: The job is closed to this wallet, its reward does not cover all samples, or it requires more
            trainers than can start training together.
    """
    registration.require_open(client, job_id)
    job = job_state(client.history, job_id)
    terms = training_terms(client.history, job_id)
    funds = job.reward - job.validator_fee
    pay = samples * terms.rate_per_sample
    if funds < pay:
        raise RegistrationError(
            f"job {job_id} has {client.currency.format(funds)} for trainers",
            expected=f"{client.currency.format(pay, 'up')} for its {samples:,} samples",
            remedy="join another job",
        )
    if terms.min_trainers > MAX_FIRST_VIEW:
        raise RegistrationError(
            f"job {job_id} needs {terms.min_trainers} trainers",
            expected=f"at most {MAX_FIRST_VIEW}",
            remedy="join another job",
        )


def require_worthwhile(client: ChainClient, job_id: int, batch: int, samples_per_s: float, min_pay: int) -> None:
    """Raise RegistrationError unless a job pays this machine `min_pay` wei per hour and leaves it time for one step.

    Stake stays allocated until a job ends, even if the job stalls. A job that may last over `MAX_UNATTENDED_DAYS` is
    therefore refused too, except on a hosted network, where the stake is worth nothing and a job has a week to spare by
    default.
    """
    terms = training_terms(client.history, job_id)
    remedy = f"to join it anyway, pass --job {job_id}"
    pay = int(3600 * samples_per_s * terms.rate_per_sample)
    if pay < min_pay:
        raise RegistrationError(
            f"it pays this machine {client.currency.format(pay)} per hour",
            expected=f"at least {client.currency.format(min_pay, 'up')} (--min-pay)",
            remedy=remedy,
        )
    needed = batch / terms.min_trainers / samples_per_s
    left = registration.seconds_left(job_state(client.history, job_id), client.history.now)
    if left < needed:
        raise RegistrationError(f"it ends in {left} s", expected=f"{needed:.0f} s for a step", remedy=remedy)
    if left > MAX_UNATTENDED_DAYS * 86_400 and client.rpc.host_key is None:
        raise RegistrationError(
            f"it may hold the stake for {left // 86_400} days", expected=f"at most {MAX_UNATTENDED_DAYS}", remedy=remedy
        )
