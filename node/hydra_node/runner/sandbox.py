"""Runs a stranger's training job without parsing its files or running its graphs in the process that holds the wallet.

`JobSandbox.open` returns a model and samples that behave like local ones, but pass each call to a child process. Only
arrays of numbers and the checked manifest come back.

The child's CPU time and memory are limited by what was counted for the job (`ResourceBudget`). Counts can be far too
low: subnormal numbers or scattered reads make a valid graph over 30 times slower. The limits are in CPU time, so a
machine that sleeps, is busy or has a CPU limit comes no closer to them.

Example:
    >>> with JobSandbox() as sandbox:
    ...     model, samples = sandbox.open(host.ipfs, spec, WorkerOptions())
    ...     gradient = model.gradient(samples.draw_first(spec, 32))
"""

import logging
import threading
from collections.abc import Callable, Sequence
from concurrent.futures import CancelledError
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path
from typing import NamedTuple, Self

from hydra_node.compute.data.sampler import Indices
from hydra_node.compute.data.samples import LazySamples, Samples, SampleSource
from hydra_node.compute.engine import profiler, state_cache
from hydra_node.compute.engine.manifest import MicroBatch, ProgramLayout
from hydra_node.compute.engine.model import Gradient, Model, spare_memory
from hydra_node.compute.engine.precompile import compile_kernels
from hydra_node.compute.engine.workload import WorkerOptions
from hydra_node.compute.exact.execution import CPU, cancellation_check
from hydra_node.compute.inputs import PROGRAM_EXTRA_BYTES, input_bytes, max_stored_bytes
from hydra_node.compute.optim.optimizers import Vector
from hydra_node.compute.spec import TrainingSpec
from hydra_node.datasets.sharded import CACHE_BYTES
from hydra_node.errors import HydraError
from hydra_node.ipfs.kubo.client import IpfsClient
from hydra_node.ipfs.kubo.sandbox_pipe import BlockService
from hydra_node.runner import sandboxed
from hydra_node.runner.sandboxed import JobSummary
from hydra_node.system import allocator
from hydra_node.system.sandbox import wire
from hydra_node.system.sandbox.confinement import DeviceAccess, SandboxGrant
from hydra_node.system.sandbox.process import (
    CallLimits,
    LimitExceededError,
    SandboxFailedError,
    SandboxProcess,
    TimeBasis,
)

MAX_CRASHES = 3  # in one call

_log = logging.getLogger(__name__)


TIME_TOLERANCE = 16  # times as long as this machine takes for equally many operations of a matrix product
MEMORY_TOLERANCE = 2
RESERVE_SECONDS = 10.0  # the total by which gradients may exceed their time, until faster ones make up for it
BASE_SECONDS = 30.0  # for reading even the smallest file
BASE_BYTES = 10**9  # for the libraries and the dataset's cache
COMPILE_SECONDS = 1800.0  # for the kernels after an installation, or for a graph in a GPU's driver
DRIVER_THREADS = 64  # with which a driver may compute or wait

_CHAIN_SECONDS = 6.0  # the executor's limit on compiling a graph's elementwise chains, and the chain that exceeds it
_SECONDS_PER_RUN = 5e-3  # of Python around a graph, and in addition for each of its weights:
_SECONDS_PER_TENSOR = 1e-4
_SECONDS_PER_SAMPLE = 0.1  # each may lie in another shard
_SLOWEST_PARSING = 10**5  # bytes of graphs or samples per second
_SLOWEST_LOADING = 10**7  # bytes of weights per second
_DECODED_SIZE = 10  # the memory of decoded graphs and samples, as a multiple of their file size


def reading_limits(spec: TrainingSpec, input_bytes: int, samples: int = 0) -> CallLimits:
    """Return the CPU time and memory that a sandbox may use to open a job, or to read a number of its `samples`.

    `input_bytes` is the size of the job's program and dataset.
    """
    weights = min(input_bytes, spec.frozen_bytes + 4 * spec.parameters)
    parsed = input_bytes - weights
    seconds = weights / _SLOWEST_LOADING + parsed / _SLOWEST_PARSING + samples * _SECONDS_PER_SAMPLE
    memory = _DECODED_SIZE * min(parsed, PROGRAM_EXTRA_BYTES)
    return CallLimits(BASE_SECONDS + seconds, BASE_BYTES + memory, TimeBasis.CPU)


@dataclass
class ResourceBudget:
    """The CPU time and memory that a job's sandbox may use for gradients. A job that exceeds them is given up.

    Each gradient is allowed a time that follows from its number of operations. Overruns are taken from one `reserve`
    that all gradients share, and faster gradients refill it. A fixed margin for each gradient would instead let a job
    with many tiny gradients run arbitrarily slowly.

    Attributes:
        spec: The job's spec.
        summary: The job's operations and memory, as the sandbox has counted them.
        worker: The device, threads and limits with which the sandbox computes.
        speed: The operations that this machine computes in one CPU second.
        reserve: The CPU seconds that remain for overruns, at most `RESERVE_SECONDS`.
        extra_seconds: CPU seconds that every gradient may take in addition.
    """

    spec: TrainingSpec
    summary: JobSummary
    worker: WorkerOptions
    speed: float
    reserve: float = field(default_factory=lambda: RESERVE_SECONDS)
    extra_seconds: float = 0.0
    _used_buckets: set[tuple[int, bool]] = field(default_factory=set)

    @property
    def memory(self) -> int:
        """The bytes that the sandbox may use for the model, in addition to those for reading the job's files."""
        counted = self.spec.frozen_bytes + profiler.vector_bytes(self.spec.parameters, 0) + self.summary.working_bytes
        copies = 1 if self.worker.device == CPU else 2  # a device's memory may be the machine's
        return MEMORY_TOLERANCE * (copies * counted + spare_memory(self.worker.threads))

    def seconds(self, buckets: Sequence[int], *, is_whole: bool = True) -> float:
        """Return the most CPU seconds that one gradient may take, including the reserve.

        `buckets` has the padded sample length of each of its micro-batches, which selects the graph that runs. Unless
        it `is_whole`, only the graph's frozen layers run.
        """
        manifest = self.summary.manifest
        is_on_cpu = self.worker.device == CPU
        counted = sum(self.summary.operations[bucket] for bucket in buckets) / self.speed
        counted *= 1 if is_whole else self.summary.frozen_share
        threads = self.worker.threads if is_on_cpu else DRIVER_THREADS  # a thread spins while it waits for another
        overhead = _SECONDS_PER_RUN + _SECONDS_PER_TENSOR * (len(manifest.parameters) + len(manifest.frozen))
        running = threads * (TIME_TOLERANCE * counted + (1 + len(buckets)) * overhead)

        # A graph's first run quantizes the frozen weights, and compiles.
        first_run = self.spec.frozen_bytes / _SLOWEST_LOADING + (_CHAIN_SECONDS if is_on_cpu else COMPILE_SECONDS)
        first_runs = len({(bucket, is_whole) for bucket in buckets} - self._used_buckets)
        return self.reserve + self.extra_seconds + running + first_run * first_runs

    def charge(self, buckets: Sequence[int], spent: float, *, is_whole: bool = True) -> None:
        """Record that a gradient took `spent` CPU seconds: an overrun shrinks `reserve`, and time saved refills it.

        `seconds` explains the other arguments.
        """
        self.reserve = min(RESERVE_SECONDS, self.seconds(buckets, is_whole=is_whole) - spent)
        self._used_buckets.update((bucket, is_whole) for bucket in buckets)


class RunawayJobError(HydraError):
    """A training job takes far more CPU time or memory than its graphs should need, or crashes every sandbox."""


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
        vectors: The model-sized buffers that the parent has yet to allocate.
        has_overrun: Whether a child has exceeded its limits.
        is_on_fallback: Whether it now runs on one CPU thread, whatever `worker` says.
    """

    blocks: BlockService
    spec: TrainingSpec
    input_bytes: int
    worker: WorkerOptions
    cache: CacheGrant
    vectors: int = profiler.TRAINER_VECTORS
    has_overrun: bool = False
    is_on_fallback: bool = False


class JobSandbox:
    """Runs one untrusted training job in a confined child process, which is replaced if it dies.

    Calls block, and run one at a time.

    Attributes:
        cpu_seconds: The CPU time of the children's calls so far, without loading.
        is_closed: Whether `close` was called. Calls then raise `concurrent.futures.CancelledError`.
    """

    def __init__(self, *, extra_seconds: float = 0.0) -> None:
        self._extra_seconds = extra_seconds  # see `ResourceBudget`
        self.cpu_seconds = 0.0
        self.is_closed = False
        self._job: _Job | None = None
        self._reach = DeviceAccess.CPU
        self._child: SandboxProcess | None = None
        self._budget: ResourceBudget | None = None  # set once the child has loaded the job
        self._turn = threading.RLock()
        self._starting = threading.Lock()

    def open(
        self, ipfs: IpfsClient, spec: TrainingSpec, worker: WorkerOptions, cache: CacheGrant | None = None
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
        worker = replace(worker, remote=None, device=worker.device if worker.device != "auto" else CPU)
        with self._turn:
            if self._job is not None and (self._job.spec, self._job.worker) != (spec, worker):
                self._kill()
                self._job = None
            if self._job is None:
                size = input_bytes(ipfs, spec)
                # The limit of `pin_inputs`, for a dataset that is not pinned but fetched as the child reads it.
                blocks = BlockService(ipfs, max_bytes=max_stored_bytes(size, roots=2))
                blocks.allow(spec.program, spec.dataset)
                self._job = _Job(blocks, spec, size, worker, cache or CacheGrant())
            summary = self._retry(lambda _job, budget: budget.summary)
        program = _SandboxedProgram(spec, summary.manifest, summary, self)
        train, _ = LazySamples(summary.samples, self._read_samples).split(spec)
        return _SandboxedModel(program, program.read_parameters(), worker.threads), train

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
        """Run the gradient computation `call` in the sandbox within the job's CPU time budget, and return its result.

        `buckets` has the padded sample length of each micro-batch, from which the allowed time follows. Unless
        it `is_whole`, the call runs only the frozen layers.
        """

        def attempt(job: _Job, budget: ResourceBudget) -> T:
            child = self._running_child()
            started = child.cpu_time.user
            # Charging the overdraft afterwards also catches calls that end between two checks of the limits.
            seconds = max(1.0, budget.seconds(buckets, is_whole=is_whole))
            result = self._ask(call, _limits(job, budget)._replace(seconds=seconds))
            budget.charge(buckets, child.cpu_time.user - started, is_whole=is_whole)
            if budget.reserve < 0:
                raise LimitExceededError(f"its gradients took over {TIME_TOLERANCE} times their counted CPU time")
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

    def _read_samples(self, indices: Indices) -> Samples:
        return self.read(partial(sandboxed.read_samples, indices), len(indices))

    def _retry[T](self, attempt: Callable[[_Job, ResourceBudget], T]) -> T:
        """Repeat an attempt in new children, until it succeeds or the job is to blame."""
        crashes = 0
        with self._turn:
            job = self._job
            assert job is not None, "the job must be opened first"
            while True:
                try:
                    self._budget = self._budget or self._load(job)
                    return attempt(job, self._budget)
                except LimitExceededError as error:
                    self._kill()
                    if job.has_overrun:
                        self._rule_out_machine()
                        raise RunawayJobError(f"the job costs far more than it states: {error.what}") from error
                    # The cause may be a driver, threads that wait for each other, or a CPU that has slowed down.
                    # One thread in a new child, which measures the CPU again, rules these out.
                    job.has_overrun = job.is_on_fallback = True
                    _log.warning("the job exceeded its limits (%s); continuing on one CPU thread", error.what)
                except SandboxFailedError as error:
                    crashes += 1
                    if crashes == MAX_CRASHES:
                        self._rule_out_machine()
                        raise RunawayJobError(f"the job crashed {crashes} sandboxes in a row: {error.what}") from error
                    job.is_on_fallback |= crashes == MAX_CRASHES - 1  # in case it is the driver that crashes
                    _log.warning("replacing the job's sandbox, because %s", error.what)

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
        worker = replace(job.worker, device=CPU, threads=1) if job.is_on_fallback else job.worker
        self._kill()  # a child from a failed attempt may be confined for another device
        self._reach = DeviceAccess.of(worker.device)
        speed = self._check_machine()
        summary = self._ask(partial(sandboxed.open_job, job.spec), _limits(job))

        # A child that was killed because the owner needs the memory ends here, and is not held against the job.
        memory_limit = worker.memory_limit and worker.memory_limit - self._running_child().memory()
        free_bytes = profiler.check_memory(job.spec, memory_limit, job.vectors, summary.working_bytes)
        # The parent allocates them only once, so a replacement child must not count them against the free memory again.
        job.vectors = 0

        budget = ResourceBudget(job.spec, summary, worker, speed, extra_seconds=self._extra_seconds)
        limits = _limits(job, budget)
        if worker.device != CPU:
            limits = limits._replace(seconds=limits.seconds + COMPILE_SECONDS)
        spare_bytes = spare_memory(worker.threads, free_bytes)
        settings = (worker.device, worker.threads, worker.cpu_limit, spare_bytes)
        self._ask(
            partial(sandboxed.load_weights, *settings, (str(job.cache.folder or ""), job.cache.max_bytes)), limits
        )
        return budget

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


def _limits(job: _Job, budget: ResourceBudget | None = None, samples: int = 0) -> CallLimits:
    """Return the limits for reading. With an `budget`, the child holds the model too."""
    limits = reading_limits(job.spec, job.input_bytes, samples)
    if budget is None:
        return limits  # the owner's limit may be too low for any job, which `check_memory` will say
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
        return self.program.sandbox.read(partial(sandboxed.current_device))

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
