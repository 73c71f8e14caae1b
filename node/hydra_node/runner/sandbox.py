"""Runs a stranger's training job without parsing its files or running its graphs in the process that holds the wallet.

`JobSandbox.open` returns a model and samples that behave like local ones, but pass each call to a child process. Only
arrays of numbers and the checked manifest come back.

The child's time and memory are limited by what was counted for the job; see `budget`. A card that fails, errs or
exceeds a limit is given up, and a new child repeats the whole call on the other cards or on the CPU.

Example:
    >>> with JobSandbox() as sandbox:
    ...     model, samples = sandbox.open(host.ipfs, spec, WorkerOptions())
    ...     gradient = model.gradient(samples.draw_first(spec, 32))
"""

import contextlib
import logging
import math
import threading
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import CancelledError
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import NamedTuple, Self

from hydra_node.compute.data.sampler import Indices
from hydra_node.compute.data.samples import LazySamples, Samples, SampleSource
from hydra_node.compute.engine import profiler, state_cache
from hydra_node.compute.engine.manifest import MicroBatch, ProgramLayout
from hydra_node.compute.engine.model import Gradient, Model, device_for, spare_memory
from hydra_node.compute.engine.precompile import compile_kernels
from hydra_node.compute.engine.workload import WorkerOptions
from hydra_node.compute.exact import devices
from hydra_node.compute.exact.execution import CPU, DeviceError, WrongResultError, cancellation_check
from hydra_node.compute.exact.guard import CardFault
from hydra_node.compute.inputs import input_bytes, max_stored_bytes
from hydra_node.compute.optim.optimizers import Vector
from hydra_node.compute.spec import TrainingSpec
from hydra_node.datasets.sharded import CACHE_BYTES
from hydra_node.errors import HydraError
from hydra_node.ipfs.blocks import Blocks
from hydra_node.ipfs.sandbox_pipe import BlockService
from hydra_node.runner import sandboxed
from hydra_node.runner.budget import (
    BASE_BYTES,
    COMPILE_SECONDS,
    DRIVER_BYTES,
    GPU_TIME_TOLERANCE,
    TIME_TOLERANCE,
    ResourceBudget,
    reading_limits,
)
from hydra_node.runner.sandboxed import JobSummary
from hydra_node.system import allocator, filesystem
from hydra_node.system.sandbox import wire
from hydra_node.system.sandbox.confinement import DeviceAccess, SandboxGrant
from hydra_node.system.sandbox.device_names import AUTO, drivers_of
from hydra_node.system.sandbox.process import (
    CallLimits,
    LimitExceededError,
    SandboxFailedError,
    SandboxProcess,
    TimeBasis,
)

MAX_CRASHES = 3  # in one call

_log = logging.getLogger(__name__)


class RunawayJobError(HydraError):
    """A training job takes far more CPU time or memory than its graphs should need, or crashes every sandbox."""


class TooSlowWithoutGpuError(HydraError):
    """A trainer has lost its GPU, and its CPU would take too long for its share of a step."""


class CacheGrant(NamedTuple):
    """Where a job's sandbox keeps the results of the model's frozen layers, and how many bytes they may take.

    Without a `folder`, they are lost with the sandbox. No folder may serve two jobs, since a job that has taken over
    its sandbox could write false results, for which the trainer would be convicted in the other job.
    """

    folder: Path | None = None
    max_bytes: int = state_cache.MAX_BYTES


@dataclass
class _Job:
    """What a new child needs in order to take over.

    Attributes:
        device: What is left of `worker.device`: "auto" until that is resolved, the cards that still work, or "cpu".
        vectors: The model-sized buffers that the parent has yet to allocate.
        has_overrun: Whether a child on the CPU has exceeded its limits.
        is_on_fallback: Whether it now runs on one CPU thread, whatever `worker` says.
        is_worth_gpu: Whether the job has been found large enough for "auto" to look for cards.
        has_overrun_on_gpu: Whether a child on a GPU has exceeded its limits.
        has_had_card: Whether a card has passed its tests for this job. If `device` is the CPU, it has been given up.
        is_confirming: Whether it runs on the CPU for now, to check a GPU's result.
    """

    blocks: BlockService
    spec: TrainingSpec
    input_bytes: int
    worker: WorkerOptions
    cache: CacheGrant
    device: str
    vectors: int = profiler.TRAINER_VECTORS
    has_overrun: bool = False
    is_on_fallback: bool = False
    is_worth_gpu: bool = False
    has_overrun_on_gpu: bool = False
    has_had_card: bool = False
    is_confirming: bool = False


class JobSandbox:
    """Runs one untrusted training job in a confined child process, which is replaced if it dies.

    Calls block, and run one at a time.

    Attributes:
        cpu_seconds: The CPU time of the children's calls so far, without loading. A gradient on a GPU counts as if all
            threads were busy while it ran.
        patience: The most seconds for which the CPU may compute one gradient in place of a card that was given up.
        is_closed: Whether `close` was called. Calls then raise `concurrent.futures.CancelledError`.
    """

    def __init__(self, *, extra_seconds: float = 0.0) -> None:
        self._extra_seconds = extra_seconds  # see `ResourceBudget`
        self.cpu_seconds = 0.0
        self.patience = math.inf
        self.is_closed = False
        self._job: _Job | None = None
        self._reach = DeviceAccess.CPU
        self._child: SandboxProcess | None = None
        self._budget: ResourceBudget | None = None  # set once the child has loaded the job
        self._turn = threading.RLock()
        self._starting = threading.Lock()

    def open(
        self, ipfs: Blocks, spec: TrainingSpec, worker: WorkerOptions, cache: CacheGrant | None = None
    ) -> tuple[Model, SampleSource]:
        """Load a job into the sandbox, and return a model and samples that forward their calls to it.

        A job that is already loaded with the same options is not loaded again.

        Args:
            ipfs: Holds the job's inputs, or fetches their blocks from peers when they are read.
            spec: The job's spec.
            worker: The device and the limits. The limit on memory covers this process too.
            cache: Where to keep the frozen layers' results, unless the job is already loaded.

        Returns:
            A new model with the initial weights, and the training split. Using them may raise the same errors.

        Raises:
            RunawayJobError: The job should be dropped.
            SandboxFailedError: This machine cannot run any sandbox at present.
            InsufficientMemoryError: The memory that the job is estimated to need is not available.
            HydraError: An input is invalid or unavailable, or this machine's arithmetic is wrong.
        """
        worker = replace(worker, remote=None)
        with self._turn:
            if self._job is not None and (self._job.spec, self._job.worker) != (spec, worker):
                self._kill()
                self._job = None
            if self._job is None:
                size = input_bytes(ipfs, spec)
                # The limit of `pin_inputs`, for a dataset that is not pinned but fetched as the child reads it.
                blocks = BlockService(ipfs, max_bytes=max_stored_bytes(size, roots=2))
                blocks.allow(spec.program, spec.dataset)
                device = CPU if worker.device == AUTO and not drivers_of(AUTO) else worker.device
                self._job = _Job(blocks, spec, size, worker, cache or CacheGrant(), device)
            summary = self._retry(lambda _job, budget: budget.summary)
        program = _SandboxedProgram(spec, summary.manifest, summary, self)
        train, _ = LazySamples(summary.samples, self._read_samples).split(spec)
        return _SandboxedModel(program, program.read_parameters(), worker.threads), train

    @property
    def device(self) -> str:
        """The device on which the open job's next gradient is computed: "cpu", or cards such as "cuda:0,cuda:1"."""
        job = self._job
        return CPU if job is None or job.is_confirming or job.device == AUTO else job.device

    @contextlib.contextmanager
    def on_cpu(self) -> Iterator[None]:
        """Return a context in which the open job runs on the CPU. A child on a GPU is replaced for that time."""
        with self._turn:
            job = self._job
            if job is None or not devices.is_gpu(self.device):
                yield
                return
            self._kill()
            job.is_confirming = True
            try:
                yield
            finally:
                job.is_confirming = False
                self._kill()

    def reject_cards(self, error: WrongResultError) -> None:
        """Give up the open job's cards for good, because the caller has found the `error` in their result."""
        with self._turn:
            if self._job is not None and devices.is_gpu(self._job.device):
                self._give_up(self._job, [CardFault.of(card, error) for card in self._job.device.split(",")])

    def counted_bytes(self) -> int:
        """Return the estimated memory for training or replaying the open job, in this process and its sandbox."""

        def count(job: _Job, budget: ResourceBudget) -> int:
            state_bytes = profiler.state_bytes(job.spec, profiler.TRAINER_VECTORS)
            return state_bytes + budget.summary.working_bytes + profiler.TRAINER_RUNTIME_BYTES

        return self._retry(count)

    def read[T](self, call: partial[T], samples: int = 0) -> T:
        """Run `call` in the sandbox with limits for reading the job's files and `samples` rows; return its result."""
        return self._retry(lambda job, budget: self._ask(call, _limits(job, budget, samples)))

    def convert[T](self, call: partial[T], memory: int) -> T:
        """Run `call` in the sandbox with the open job's memory limit raised by `memory` bytes, and return its result.

        Use it for a call that needs much temporary memory, such as one that converts the job's model to another format.
        That memory is returned to the operating system afterward.
        """

        def attempt(job: _Job, budget: ResourceBudget) -> T:
            usual = _limits(job, budget)
            limits = usual._replace(memory=usual.memory + memory)
            result = self._ask(call, limits)
            self._ask(partial(allocator.release_freed_memory), limits)
            return result

        return self._retry(attempt)

    def compute[T](self, call: partial[T], buckets: Sequence[int], *, is_whole: bool = True) -> T:
        """Run the gradient computation `call` in the sandbox within the job's time budget, and return its result.

        `buckets` has the padded sample length of each micro-batch, from which the allowed time follows. Unless
        it `is_whole`, the call runs only the frozen layers.

        Raises:
            TooSlowWithoutGpuError: The job's cards have been given up, and the CPU would exceed `patience`.
        """

        def attempt(job: _Job, budget: ResourceBudget) -> T:
            # Charging the overdraft afterwards also catches calls that end between two checks of the limits.
            limits = _limits(job, budget)._replace(seconds=max(1.0, budget.seconds(buckets, is_whole=is_whole)))
            if budget.is_on_gpu:
                result, spent = self._time_on_gpu(job, call, limits)
                overrun = f"{GPU_TIME_TOLERANCE} times their counted time"
            else:
                if job.has_had_card and job.device == CPU:
                    self._require_keeping_up(budget, budget.counted_seconds(buckets, is_whole=is_whole))
                result, spent = self._time_on_cpu(call, limits)
                overrun = f"{TIME_TOLERANCE} times their counted CPU time"
            budget.charge(buckets, spent, is_whole=is_whole)
            if budget.reserve < 0:
                raise LimitExceededError(f"its gradients took over {overrun}")
            return result

        cancellation_check.get()()
        return self._retry(attempt)

    def close(self) -> None:
        """Kill the sandbox's process for good, which frees its memory. This also ends a call in another thread."""
        with self._starting:  # or that call could start a child that nobody kills
            self.is_closed = True
            child = self._child
        if child is not None:
            child.kill()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def _time_on_cpu[T](self, call: partial[T], limits: CallLimits) -> tuple[T, float]:
        child = self._running_child()
        started = child.cpu_time.user
        return self._ask(call, limits), child.cpu_time.user - started

    def _time_on_gpu[T](self, job: _Job, call: partial[T], limits: CallLimits) -> tuple[T, float]:
        """Return the result of a call, and its seconds without the pauses that the owner's CPU limit asks for."""
        child = self._running_child()
        started, counted = child.awake_seconds, self.cpu_seconds
        busy_share = job.worker.cpu_limit
        result = self._ask(call, limits._replace(seconds=limits.seconds / busy_share, clock=TimeBasis.AWAKE))
        spent = (child.awake_seconds - started) * busy_share
        self.cpu_seconds = counted + spent * job.worker.threads
        return result, spent

    def _require_keeping_up(self, budget: ResourceBudget, counted_seconds: float) -> None:
        seconds = counted_seconds / (budget.worker.threads * budget.worker.cpu_limit)
        if seconds > self.patience:
            raise TooSlowWithoutGpuError(
                f"without its GPU, this machine would need {seconds:,.0f} s for its share of a step",
                expected=f"at most {self.patience:,.0f} s",
                remedy="to check the GPU, run: hydra-node doctor",
            )

    def _read_samples(self, indices: Indices) -> Samples:
        return self.read(partial(sandboxed.read_samples, indices), len(indices))

    def _retry[T](self, attempt: Callable[[_Job, ResourceBudget], T]) -> T:
        """Repeat an attempt in new children, until it succeeds or the job is to blame."""
        crashes = 0
        with self._turn:
            job = self._job
            assert job is not None, "the job must be opened first"
            # Another sandbox, such as a survey's, may have found a wrong bit since this one has tested its cards.
            wrong = [fault for fault in devices.wrong_cards() if fault.card in job.device.split(",")]
            if wrong and job.has_had_card:
                self._give_up(job, wrong)
            while True:
                try:
                    self._budget = self._budget or self._load(job)
                    return attempt(job, self._budget)
                except (SandboxFailedError, DeviceError) as error:
                    self._kill()
                    if self._reach is not DeviceAccess.CPU:
                        self._blame_cards(job, error, has_crashed=crashes > 0)
                        crashes = int(job.device != CPU)
                    elif isinstance(error, LimitExceededError):
                        self._blame_overrun(job, error)
                    else:
                        crashes += 1
                        self._blame_crash(job, error, crashes)

    def _blame_overrun(self, job: _Job, error: LimitExceededError) -> None:
        if job.has_overrun:
            self._rule_out_machine()
            raise RunawayJobError(f"the job costs far more than it states: {error.what}") from error
        # The cause may be threads that wait for each other, or a CPU that has slowed down. One thread in a new child,
        # which measures the CPU again, rules these out.
        job.has_overrun = job.is_on_fallback = True
        _log.warning("the job exceeded its limits (%s); continuing on one CPU thread", error.what)

    def _blame_crash(self, job: _Job, error: HydraError, crashes: int) -> None:
        if crashes == MAX_CRASHES:
            self._rule_out_machine()
            raise RunawayJobError(f"the job crashed {crashes} sandboxes in a row: {error.what}") from error
        job.is_on_fallback |= crashes == MAX_CRASHES - 1  # in case it is the threads that crash
        _log.warning("replacing the job's sandbox, because %s", error.what)

    def _blame_cards(self, job: _Job, error: HydraError, *, has_crashed: bool) -> None:
        """Give up the card that has raised an error, or all cards if their sandbox has failed for the second time.

        Nothing that happens on a GPU is held against the job, since the driver or another program may be the cause.
        """
        cards = job.device.split(",")
        if isinstance(error, DeviceError):
            name, _, reason = error.what.partition(" ")  # from the child, which may name anything
            is_wrong = isinstance(error, WrongResultError)
            self._give_up(job, [CardFault(card, reason, is_wrong) for card in ([name] if name in cards else cards)])
            return
        is_overrun = isinstance(error, LimitExceededError)
        if has_crashed or (is_overrun and job.has_overrun_on_gpu):
            cause = "it is busy, or too slow or small for the job" if is_overrun else "its driver fails in the sandbox"
            reason = f"{cause} ({error.what}); to check it, run: hydra-node doctor"
            self._give_up(job, [CardFault("cuda" if card == AUTO else card, reason) for card in cards])
            return
        job.has_overrun_on_gpu |= is_overrun
        _log.info("replacing the job's sandbox on the GPU, because %s", error.what)

    def _give_up(self, job: _Job, faults: Sequence[CardFault]) -> None:
        """Go on without some cards, in a new child. That frees their memory, and on the CPU it is confined further."""
        self._kill()
        for fault in faults:
            devices.report_fault(fault)
        if job.cache.folder and any(fault.is_wrong for fault in faults):
            filesystem.discard(job.cache.folder)  # or a later process, which tries the card again, would read it
        faulty = {fault.card for fault in faults}
        job.device = ",".join(card for card in job.device.split(",") if card not in {*faulty, AUTO}) or CPU

    def _rule_out_machine(self) -> None:
        """Raise SandboxFailedError if a child fails even without the job.

        Dropping a job is final, but no child survives while the system shuts down or Hydra is being upgraded.
        """
        try:
            self._check_machine()
        except SandboxFailedError as error:
            what = f"this machine cannot run a sandbox: {error.what}"
            raise SandboxFailedError(what, remedy="free memory, or restart Hydra") from error
        finally:
            self._kill()

    def _load(self, job: _Job) -> ResourceBudget:
        budget = None
        if job.device == AUTO and not job.is_worth_gpu:
            # Only a child can count the operations, and one that has read the job must not be trusted to test a card.
            budget = self._open_job(job, CPU)
            layout = _SandboxedProgram(job.spec, budget.summary.manifest, budget.summary, self)
            job.device = device_for(layout, AUTO)
            job.is_worth_gpu = job.device == AUTO
        if budget is None or job.is_worth_gpu:
            budget = self._open_job(job, CPU if job.is_confirming else job.device)
        worker = budget.worker

        # A child that was killed because the owner needs the memory ends here, and is not held against the job.
        memory_limit = worker.memory_limit and worker.memory_limit - self._running_child().memory()
        free_bytes = profiler.check_memory(job.spec, memory_limit, job.vectors, budget.summary.working_bytes)
        # The parent allocates them only once, so a replacement child must not count them against the free memory again.
        job.vectors = 0

        spare_bytes = spare_memory(worker.threads, free_bytes)
        settings = (worker.device, worker.threads, worker.cpu_limit, spare_bytes)
        cache = (str(job.cache.folder or ""), job.cache.max_bytes)
        self._ask(partial(sandboxed.load_weights, *settings, cache), _limits(job, budget))
        return budget

    def _open_job(self, job: _Job, device: str) -> ResourceBudget:
        """Start a child that is confined for a `device`, have it test that device and open the job, but no weights."""
        self._kill()  # an earlier child may be confined for another device
        self._reach = DeviceAccess.of(device)
        speed = self._check_machine()
        if self._reach is not DeviceAccess.CPU:
            limits = CallLimits(COMPILE_SECONDS, 2 * BASE_BYTES + DRIVER_BYTES, TimeBasis.AWAKE)
            device, speed, faults = self._ask(partial(sandboxed.check_cards, device, devices.wrong_cards()), limits)
            for fault in faults:
                devices.report_fault(fault)
            job.device = device
            job.has_had_card |= device != CPU
            if device == CPU:
                return self._open_job(job, CPU)
        summary = self._ask(partial(sandboxed.open_job, job.spec), _limits(job, is_on_gpu=devices.is_gpu(device)))
        worker = replace(job.worker, device=device, threads=1 if job.is_on_fallback else job.worker.threads)
        return ResourceBudget(job.spec, summary, worker, speed, extra_seconds=self._extra_seconds)

    def _serve(self, query: bytes) -> bytes:
        assert self._job is not None, "a child asks for nothing before it opens the job"
        return self._job.blocks.serve(query)

    def _check_machine(self) -> float:
        return self._ask(partial(sandboxed.check_machine), CallLimits(COMPILE_SECONDS, 2 * BASE_BYTES, TimeBasis.CPU))

    def _ask[T](self, call: partial[T], limits: CallLimits) -> T:
        child = self._running_child()
        started = child.cpu_time.total
        try:
            outcome = child.ask(call, limits)
        except SandboxFailedError:
            self._kill()
            if self.is_closed:
                raise CancelledError from None
            raise
        if self._budget is not None:
            self.cpu_seconds += child.cpu_time.total - started
        if isinstance(outcome, wire.Raised):
            raise outcome.error()
        return outcome

    def _running_child(self) -> SandboxProcess:
        with self._starting:
            if self.is_closed:
                raise CancelledError
            if self._child is None:
                folder = self._job.cache.folder if self._job else None
                grant = SandboxGrant(self._reach, folder, serve=self._serve, kernels=compile_kernels)
                self._child = SandboxProcess.start(grant, sandboxed.__name__)
            return self._child

    def _kill(self) -> None:
        if self._child is not None:
            self._child.kill()
        self._child = self._budget = None


def _limits(
    job: _Job, budget: ResourceBudget | None = None, samples: int = 0, *, is_on_gpu: bool = False
) -> CallLimits:
    """Return the limits for reading. With a `budget`, the child holds the model too."""
    limits = reading_limits(job.spec, job.input_bytes, samples)
    if is_on_gpu or (budget and budget.is_on_gpu):
        limits = limits._replace(memory=limits.memory + DRIVER_BYTES)
    if budget is None:
        return limits  # the owner's limit may be too low for any job, which `check_memory` will say
    if budget.is_on_gpu:
        limits = limits._replace(card_memory=budget.card_memory)
    memory = limits.memory + budget.memory
    if job.worker.memory_limit is not None:
        # The dataset's cache is not counted, and must not make an honest job that barely fits look like a runaway.
        memory = min(memory, job.worker.memory_limit + CACHE_BYTES)
    return limits._replace(memory=memory)


@dataclass(frozen=True, slots=True)
class _SandboxedProgram(ProgramLayout):
    summary: JobSummary
    sandbox: JobSandbox

    def read_parameters(self) -> Vector:
        return self.sandbox.read(partial(sandboxed.read_parameters))

    def gradient_operations(self, bucket: int) -> int:
        return self.summary.operations[bucket]

    def frozen_share(self) -> float:
        return self.summary.frozen_share if 0 < self.summary.frozen_share < 1 else 0.0  # the child is not trusted


class _SandboxedModel(Model):
    program: _SandboxedProgram

    @property
    def device(self) -> str:
        return self.program.sandbox.device

    def on_cpu(self) -> contextlib.AbstractContextManager[None]:
        return self.program.sandbox.on_cpu()

    def reject_cards(self, error: WrongResultError) -> None:
        self.program.sandbox.reject_cards(error)

    def gradient(self, samples: Samples) -> Gradient:
        buckets = [bucket.length for bucket in self.program.buckets_of(samples)]
        return self.program.sandbox.compute(partial(sandboxed.gradient, self.parameters, samples), buckets)

    def micro_gradient(self, batch: MicroBatch) -> Gradient:
        return self.program.sandbox.compute(partial(sandboxed.micro_gradient, self.parameters, batch), [batch.bucket])

    def prepare(self, samples: Samples) -> None:
        if self.program.frozen_share():
            buckets = [bucket.length for bucket in self.program.buckets_of(samples)]
            self.program.sandbox.compute(partial(sandboxed.prepare, self.parameters, samples), buckets, is_whole=False)

    def cpu_seconds(self) -> float:
        return super().cpu_seconds() + self.program.sandbox.cpu_seconds / self.threads
