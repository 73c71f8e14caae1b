"""Verifies a whole job by recomputing its certified steps, trusting neither its trainers nor its validators.

This needs no stake or wallet. The inputs are the job's program and data, and the records that the chain names. Every
gradient is computed anew, so a run that arrives at the certified digest proves that the model is the one that the spec
describes.

Checkpoints divide the steps into *stretches*, which workers can replay in parallel. A checkpoint with the certified
digest is not yet true, since it may follow a false step. So a stretch counts only once the stretch before it has
arrived at its first state. The two are then joined, and the verdict is always that of the first stretch: the same as in
a replay from the first step to the last.

Workers never give a verdict. Whenever one does not deliver a later state with the certified digest, the verifier
repeats the task in its own sandbox.
"""

import asyncio
import contextlib
import logging
import time
from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Self

import numpy as np

from hydra_node.allreduce.tensor.vectors import raw
from hydra_node.chain.bindings.structs import Certificate
from hydra_node.chain.contracts.client import ChainClient
from hydra_node.compute.data.samples import SampleSource
from hydra_node.compute.engine.model import Model
from hydra_node.compute.engine.state import InvalidStateError, TrainState, max_state_bytes, read_checkpoint
from hydra_node.compute.engine.workload import WorkerOptions
from hydra_node.compute.spec import TrainingSpec
from hydra_node.errors import HydraError
from hydra_node.ipfs.blocks import Blocks
from hydra_node.p2p.tasks import in_background
from hydra_node.protocol.jobs.certified_head import CertifiedHead, certified_head_of
from hydra_node.protocol.jobs.job_files import checkpoint_limit, load_spec, pin_inputs, swarm_id
from hydra_node.protocol.jobs.registration import enrollment_of
from hydra_node.protocol.jobs.segments import (
    InvalidEvidenceError,
    InvalidStepError,
    SignedStep,
    check_signed,
    fetch_segment,
    read_evidence,
)
from hydra_node.runner.accusations import AccusedPart
from hydra_node.runner.checkpoints import KeptCheckpoints
from hydra_node.runner.replay import Offense, replay, sampler_after
from hydra_node.runner.sandbox import JobSandbox
from hydra_node.system.sandbox.device_names import own_device

_log = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class FalseCertifiedStep:
    """A training step that validators have certified, but that turns out to be false when it is recomputed.

    Attributes:
        accused_part: The step, and the part of it that an accusation should name.
        culprits: The offense of each guilty trainer, by wallet.
    """

    accused_part: AccusedPart
    culprits: Mapping[str, Offense]


@dataclass(frozen=True, slots=True)
class ReplayTask:
    """Consecutive certified steps for a worker to recompute, with all that it needs without access to the chain.

    The steps belong to one *segment*, the steps that the validators certified at once.

    Attributes:
        spec: The job's training spec.
        steps: The steps, whose signatures remain to be checked.
        certificate: The validators' certificate of the segment.
        swarm: The ID of the swarm that took the steps.
        wallets: The wallet of each trainer, by peer ID.
        seconds: The time after which no further step begins.
    """

    spec: TrainingSpec
    steps: Sequence[SignedStep]
    certificate: Certificate
    swarm: bytes
    wallets: Mapping[str, str]
    seconds: float

    def run(self, model: Model, samples: SampleSource, state: TrainState) -> FalseCertifiedStep | None:
        """Recompute the task's steps and apply them to `state`, until one is false or the time is up. Blocking.

        Returns:
            The first false step, which is not applied, or None if there was none.

        Raises:
            InvalidStepError: The validators certified a step or a state that does not follow.
        """
        deadline = time.monotonic() + self.seconds
        for step in self.steps:
            _check(step, self.spec, self.swarm, self.wallets)
            verdict = replay(model, samples, state, step)
            if verdict.culprits:
                culprits = {self.wallets[peer]: offense for peer, offense in verdict.culprits.items()}
                return FalseCertifiedStep(AccusedPart.of(step, verdict.culprits), culprits)
            assert verdict.result is not None
            state.apply(verdict.result, sampler_after(self.spec, state, step.record))
            if time.monotonic() >= deadline:
                break
        if state.step == self.certificate.step and state.digest() != self.certificate.state:
            raise InvalidStepError(f"the certified state after {state.step:,} steps does not follow from these steps")
        return None


@dataclass(frozen=True, slots=True)
class CertifiedJob:
    """A training job that is loaded for verification, with access to the steps that its validators have certified.

    Attributes:
        spec: The job's training spec.
        model: Runs the job's program.
        samples: The job's training split.
        head: The certified head: the validators' certificates and restarts so far.
        wallets: The wallet of each trainer, by peer ID.
        swarms: The swarm ID of each launch (a run of the job between restarts), by its number.
        ipfs: Provides the files with the certified steps.
    """

    spec: TrainingSpec
    model: Model
    samples: SampleSource
    head: CertifiedHead
    wallets: Mapping[str, str]
    swarms: Mapping[int, bytes]
    ipfs: Blocks

    @classmethod
    def load(cls, client: ChainClient, ipfs: Blocks, job_id: int, sandbox: JobSandbox, threads: int = 1) -> Self:
        """Download a job's program and data, open them in `sandbox`, and read its certificates from the chain.

        Blocking.

        It raises the errors of `JobSandbox.open`.
        """
        tag = f"verify/{job_id}"
        spec, _ = load_spec(client, ipfs, job_id, tag=tag)
        pin_inputs(ipfs, spec, tag)
        model, samples = sandbox.open(ipfs, spec, WorkerOptions(device=own_device.get()(), threads=threads))
        return cls.of(client, ipfs, job_id, model, samples, spec=spec)

    @classmethod
    def of(
        cls,
        client: ChainClient,
        ipfs: Blocks,
        job_id: int,
        model: Model,
        samples: SampleSource,
        *,
        spec: TrainingSpec,
    ) -> Self:
        """Read the certificates of a job whose `model` and training `samples` the caller has opened. Blocking."""
        head = certified_head_of(client.history, job_id)
        swarms = {launch: swarm_id(client, job_id, launch) for launch in range(1, head.launch + 1)}
        return cls(spec, model, samples, head, enrollment_of(client, job_id).wallets, swarms, ipfs)

    def steps(self, first: int, stop: int) -> Iterator[SignedStep]:
        """Download the certified steps from `first` to before `stop`, check their signatures, and yield them. Blocking.

        Raises:
            InvalidEvidenceError: A certificate names a file that does not hold its steps.
            InvalidStepError: A step is not properly signed.
            StorageError: No peer provides a file of steps.
        """
        for certification in self.head.certifications:
            if certification.certificate.step <= first or certification.first_step >= stop:
                continue
            for step in fetch_segment(self.ipfs, certification):
                if first <= step.record.step < stop:
                    _check(step, self.spec, self.swarms[certification.launch], self.wallets)
                    yield step

    def state_digest(self, step: int) -> bytes:
        """Return the digest that the validators have certified for the training state after `step` steps.

        `step` lies between 1 and the last certified step. It raises the errors of `steps`.
        """
        for certification in self.head.certifications:
            if certification.certificate.step == step:
                return certification.certificate.state
        return next(self.steps(step, step + 1)).record.state_digest

    def is_certified(self, state: TrainState) -> bool:
        """Return whether a training state has the digest that the validators certified for its step.

        That does not prove that the steps before it were true. It raises the errors of `steps`.
        """
        return state.digest() == self.state_digest(state.step)

    def read_state(self, path: Path, step: int) -> TrainState | None:
        """Read a checkpoint, and return it if it is the certified state after `step` steps. Blocking.

        Otherwise log a warning and return None.
        """
        try:
            # The limit keeps a wrong or damaged file from filling the memory.
            size = min(path.stat().st_size, max_state_bytes(self.spec))
            state = TrainState.from_bytes(self.model.program, np.fromfile(path, np.uint8, size).data)
            if state.step != step or not self.is_certified(state):
                raise InvalidStateError("it does not hold the certified state")
        except (OSError, HydraError) as error:
            # If the certified steps are at fault, the replay says so when it arrives there.
            _log.warning("ignoring %s: %s", path, error.what if isinstance(error, HydraError) else error.strerror)
            return None
        return state

    def latest_state(self, checkpoints: KeptCheckpoints, last_step: int) -> TrainState | None:
        """Return the latest of the `checkpoints` up to `last_step` that holds a certified state, or None. Blocking."""
        for step in reversed(checkpoints.steps()):
            state = self.read_state(checkpoints.path(step), step) if 0 < step <= last_step else None
            if state is not None:
                return state
        return None

    def task(self, first: int, stop: int, seconds: float) -> ReplayTask:
        """Download the certified steps from `first` to before `stop`, and return a task for a worker to recompute them.

        A task holds only steps that validators certified together with `first`, so it may end before `stop`. The worker
        begins no further step after `seconds`. Blocking.

        Raises:
            InvalidEvidenceError: The validators' certificate names a file that does not hold its steps.
            StorageError: No peer provides the file of steps.
        """
        certification = next(each for each in self.head.certifications if first < each.certificate.step)
        steps = [step for step in fetch_segment(self.ipfs, certification) if first <= step.record.step < stop]
        swarm = self.swarms[certification.launch]
        return ReplayTask(self.spec, steps, certification.certificate, swarm, dict(self.wallets), seconds)


TASK_SECONDS = 5.0
STATE_BYTES_PER_SECOND = 5e6  # a task lasts longer if its state is large, because the state is copied for each task
SAVE_SECONDS = 30.0
SAVE_COST_RATIO = 10  # the lowest ratio of the time spent replaying to the time spent saving
MAX_STARTS = 3  # of a worker that keeps failing

ReplayWorker = Callable[[TrainState, ReplayTask], Awaitable[TrainState]]
"""A function that has a worker recompute a task's steps from a training state, and returns the state that it reaches.

The given state stays unchanged. A failure raises HydraError.
"""


StartWorker = Callable[[], contextlib.AbstractAsyncContextManager[ReplayWorker]]
"""A function that starts a `ReplayWorker`, which runs until the returned context ends. A failure raises HydraError."""


@dataclass(eq=False, slots=True)
class Stretch:
    """The training steps between two checkpoints, which can be recomputed independently of the others.

    Attributes:
        step: The next step to recompute.
        stop: The step before which the stretch ends.
        file: Holds the state after `step` steps. None once it has been read.
        state: The state from which the replay continues. Without it or a file, the stretch waits for the one before.
        is_taken: Whether it is being replayed.
        has_ended: Whether the replay has arrived at `stop`, or at a failure.
        failure: The false step or the error that the verifier's own sandbox found.
    """

    step: int
    stop: int
    file: Path | None = None
    state: TrainState | None = None
    is_taken: bool = False
    has_ended: bool = False
    failure: FalseCertifiedStep | HydraError | None = None

    @property
    def is_ready(self) -> bool:
        """Whether a worker can start on these steps: their first state is available, and nobody has taken them."""
        has_start = self.file is not None or self.state is not None
        return has_start and not self.is_taken and not self.has_ended


class _WorkerFailedError(HydraError):
    """A worker did not complete a task."""


def plan_stretches(
    certified: CertifiedJob, start: TrainState, stop: int, checkpoints: KeptCheckpoints
) -> list[Stretch]:
    """Divide the steps from `start` to before `stop` into ranges that can be recomputed in parallel. Blocking.

    A new range begins at each of the `checkpoints` that holds a certified state.
    """
    stretches = [Stretch(start.step, stop, state=start)]
    for step in checkpoints.steps():
        file = checkpoints.path(step)
        if start.step < step < stop and certified.read_state(file, step) is not None:
            stretches[-1].stop = step
            stretches.append(Stretch(step, stop, file))
    return stretches


@dataclass
class StretchReplay:
    """Verifies a job by recomputing the ranges of steps between its checkpoints, in parallel if there are workers.

    Attributes:
        certified: The job, opened in the verifier's own sandbox.
        stretches: The result of `plan_stretches`. Ranges leave this list when they are joined, or follow a failure.
        saved: Receives the latest state that is known to be true, from which an interrupted replay can resume.
        on_progress: Called with the number of steps that have just been replayed.
    """

    certified: CertifiedJob
    stretches: list[Stretch]
    saved: KeptCheckpoints
    on_progress: Callable[[int], None] = lambda _: None
    _save_at: float = 0.0  # the monotonic time at which to save next, or 0 before the first save
    _changed: asyncio.Condition = field(default_factory=asyncio.Condition)
    _own_sandbox: asyncio.Lock = field(default_factory=asyncio.Lock)

    async def run(self, workers: Sequence[StartWorker] = ()) -> tuple[TrainState, FalseCertifiedStep | None]:
        """Recompute the job's steps until all have proved true, or the first false one is known.

        Args:
            workers: Each starts one worker. Without any, or once none is left, the verifier's own sandbox replays.

        Returns:
            The last true training state, and the false step that follows it, if there is one.

        Raises:
            InvalidStepError: The validators certified a step or a state that does not follow. No trainer is to blame.
            InvalidEvidenceError: A certificate names a file that does not hold its steps.
            StorageError: No peer provides a file of steps.
        """
        async with (
            in_background(*map(self._supervise, workers)) as supervisors,
            in_background(self._replay_after(supervisors)),
        ):
            async with self._changed:
                await self._changed.wait_for(lambda: self.stretches[0].has_ended)
            # A thread cannot be canceled, and must not go on using the caller's model.
            await self._own_sandbox.acquire()

        [whole] = self.stretches
        if isinstance(whole.failure, HydraError):
            raise whole.failure
        assert whole.state is not None
        await self._save(whole, whole.state)
        return whole.state, whole.failure

    async def _supervise(self, start_worker: StartWorker) -> None:
        """Keep one worker busy, and replace it if it fails. Returns on giving up."""
        for _ in range(MAX_STARTS):
            try:
                async with start_worker() as worker:
                    await self._take_stretches(worker)
            except _WorkerFailedError as error:
                _log.warning("a worker failed, so its task was repeated here: %s", error)
            except HydraError as error:
                _log.warning("a worker could not start: %s", error)
                return

    async def _replay_after(self, supervisors: Sequence[asyncio.Task[None]]) -> None:
        if supervisors:
            await asyncio.wait(supervisors)
            _log.warning("no worker is left, so this machine replays the remaining steps")
        await self._take_stretches(None)

    async def _take_stretches(self, worker: ReplayWorker | None) -> None:
        """Replay the earliest free stretch on a worker, or else in the verifier's own sandbox, until canceled."""
        while True:
            async with self._changed:
                await self._changed.wait_for(lambda: any(each.is_ready for each in self.stretches))
                stretch = next(each for each in self.stretches if each.is_ready)
                stretch.is_taken = True
            try:
                await self._replay(stretch, worker)
            except _WorkerFailedError:
                raise
            except HydraError as error:  # it must not hide a false step in an earlier stretch
                stretch.failure = error
                self._end(stretch)
            finally:
                stretch.is_taken = False
                async with self._changed:
                    self._changed.notify_all()

    async def _replay(self, stretch: Stretch, worker: ReplayWorker | None) -> None:
        if stretch.file is not None:
            loaded = await asyncio.to_thread(self.certified.read_state, stretch.file, stretch.step)
            stretch.file = None
            stretch.state = loaded or stretch.state
        if stretch.state is None:  # the file has been deleted since the plan was made
            return

        while stretch.state.step < stretch.stop and stretch.failure is None:
            if stretch not in self.stretches:
                return
            await self._run_task(stretch, stretch.state, worker)
        if stretch.failure is None and stretch in self.stretches[:-1]:
            await asyncio.to_thread(self._check_next_step_follows, stretch.state)
        await self._save(stretch, stretch.state)
        self._end(stretch)

    async def _run_task(self, stretch: Stretch, state: TrainState, worker: ReplayWorker | None) -> None:
        """Advance a stretch from its `state` for some seconds. Raises _WorkerFailedError only after doing so."""
        seconds = max(TASK_SECONDS, max_state_bytes(self.certified.spec) / STATE_BYTES_PER_SECOND)
        if not self._save_at:  # save after one step, so that a full disk shows before hours are spent
            seconds = 0.0
        task = await asyncio.to_thread(self.certified.task, state.step, stretch.stop, seconds)

        worker_error = None
        if worker is not None:
            try:
                state = stretch.state = await self._delegate(worker, state, task)
            except HydraError as error:
                worker_error = error
        if worker is None or worker_error is not None:
            async with self._own_sandbox:
                if stretch not in self.stretches:
                    return
                stretch.failure = await asyncio.to_thread(task.run, self.certified.model, self.certified.samples, state)

        if time.monotonic() >= self._save_at:
            await self._save(stretch, state)
        self.on_progress(state.step - stretch.step)
        stretch.step = state.step
        if worker_error is not None and stretch.failure is None:
            raise _WorkerFailedError(worker_error.what) from worker_error

    async def _delegate(self, worker: ReplayWorker, state: TrainState, task: ReplayTask) -> TrainState:
        """Return the later, certified state that a worker reaches. Raises HydraError if it reaches none."""
        reached = await worker(state, task)
        if not 0 < reached.step - state.step <= len(task.steps):
            raise HydraError(f"it did not reproduce step {state.step:,}")
        if not await asyncio.to_thread(self.certified.is_certified, reached):
            raise HydraError(f"its state after {reached.step:,} steps is not the certified one")
        return reached

    def _check_next_step_follows(self, state: TrainState) -> None:
        """Raise InvalidStepError unless the next stretch begins at `state`. Trainers could have swapped the state."""
        following = next(self.certified.steps(state.step, state.step + 1))
        sampler_after(self.certified.spec, state, following.record)

    def _end(self, stretch: Stretch) -> None:
        """Join a true stretch to the next one, or drop all that follow a failed one."""
        if stretch not in self.stretches:
            return
        stretch.has_ended = True
        index = self.stretches.index(stretch)
        if stretch.failure is not None:
            del self.stretches[index + 1 :]
        elif stretch is not self.stretches[-1]:
            following = self.stretches[index + 1]
            following.state = following.state or stretch.state  # in case its file is gone
            del self.stretches[index]

    async def _save(self, stretch: Stretch, state: TrainState) -> None:
        # The state of a later stretch is not known to be true yet, so no replay may resume from it.
        if stretch is not self.stretches[0]:
            return
        started = time.monotonic()
        await asyncio.to_thread(self.saved.keep_only, state)
        finished = time.monotonic()
        self._save_at = finished + max(SAVE_SECONDS, SAVE_COST_RATIO * (finished - started))


def _check(step: SignedStep, spec: TrainingSpec, swarm: bytes, wallets: Mapping[str, str]) -> None:
    check_signed(step, {swarm}, wallets, spec.parameters)
    # Nobody signs the weights of the sum, so a replay takes them as given.
    if not step.record.is_clipped_correctly(spec.clip, spec.max_grad_norm):
        raise InvalidStepError(f"step {step.record.step} weighs its contributions wrongly")


def check_model(certified: CertifiedJob, cid: str, state: TrainState) -> None:
    """Raise InvalidEvidenceError unless the published model `cid` has exactly the parameters of `state`. Blocking."""
    data = read_evidence(certified.ipfs, cid, checkpoint_limit(certified.spec))
    try:
        published = read_checkpoint(certified.model.program, data)
    except InvalidStateError as error:
        raise InvalidEvidenceError(f"the published model {cid} is invalid: {error.what}") from error
    if raw(published) != raw(state.parameters):
        raise InvalidEvidenceError(f"the published model {cid} does not hold the parameters that the steps lead to")
