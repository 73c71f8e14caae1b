"""The time and memory that a stranger's training job may use in its sandbox, from what was counted for the job.

Counts can be far too low: subnormal numbers or scattered reads make a valid graph over 30 times slower. The limits are
in CPU time, so a machine that sleeps, is busy or has a CPU limit comes no closer to them. Waiting for a GPU takes no
CPU time, so there the limit is on the time that the sandbox's parent sees pass.
"""

from collections.abc import Sequence
from dataclasses import dataclass, field

from hydra_node.compute.engine import profiler
from hydra_node.compute.engine.model import spare_memory
from hydra_node.compute.engine.workload import WorkerOptions
from hydra_node.compute.exact import devices
from hydra_node.compute.inputs import PROGRAM_EXTRA_BYTES
from hydra_node.compute.spec import TrainingSpec
from hydra_node.runner.sandboxed import JobSummary
from hydra_node.system.sandbox.process import CallLimits, TimeBasis

TIME_TOLERANCE = 16  # times as long as this machine takes for equally many operations of a matrix product
MEMORY_TOLERANCE = 2
RESERVE_SECONDS = 10.0  # the total by which gradients may exceed their time, until faster ones make up for it
BASE_SECONDS = 30.0  # for reading even the smallest file
BASE_BYTES = 10**9  # for the libraries and the dataset's cache
COMPILE_SECONDS = 1800.0  # for the kernels after an installation, or for a graph in a GPU's driver
DRIVER_BYTES = 3 * 10**9  # for a GPU's driver and compiler
GPU_TIME_TOLERANCE = 64  # a card's products are far faster than its memory, which most other operations wait for
GPU_RESERVE_SECONDS = 60.0  # time passes also while other programs have the card or the CPU

_CHAIN_SECONDS = 6.0  # the executor's limit on compiling a graph's elementwise chains, and the chain that exceeds it
_SECONDS_PER_RUN = 5e-3  # of Python around a graph, and in addition for each of its weights:
_SECONDS_PER_TENSOR = 1e-4
_CARD_COPIES = 2  # a card runs several small micro-batches side by side, each with its own working memory
_SECONDS_PER_GPU_RUN = 0.25  # for its launches
_SLOWEST_COPYING = 10**8  # bytes of trained weights or their gradient per second, to or from a GPU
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
    """The time and memory that a job's sandbox may use for gradients. A job that exceeds them is given up.

    On the CPU, all seconds are CPU time. On a GPU, they are the time that passes, apart from the owner's pauses.

    Each gradient is allowed a time that follows from its number of operations. Overruns are taken from one `reserve`
    that all gradients share, and faster gradients refill it. A fixed margin for each gradient would instead let a job
    with many tiny gradients run arbitrarily slowly.

    Attributes:
        spec: The job's spec.
        summary: The job's operations and memory, as the sandbox has counted them.
        worker: The device, threads and limits with which the sandbox computes.
        speed: The operations that this machine computes in one CPU second, or its slowest card in one second.
        reserve: The seconds that remain for overruns, at most `RESERVE_SECONDS` or `GPU_RESERVE_SECONDS`.
        extra_seconds: Seconds that every gradient may take in addition.
    """

    spec: TrainingSpec
    summary: JobSummary
    worker: WorkerOptions
    speed: float
    reserve: float = field(init=False)
    extra_seconds: float = 0.0
    _used_buckets: set[tuple[int, bool]] = field(default_factory=set)

    def __post_init__(self) -> None:
        self.reserve = self._full_reserve = GPU_RESERVE_SECONDS if self.is_on_gpu else RESERVE_SECONDS

    @property
    def is_on_gpu(self) -> bool:
        """Whether the sandbox computes on one or more cards."""
        return devices.is_gpu(self.worker.device)

    @property
    def memory(self) -> int:
        """The bytes that the sandbox may use for the model, in addition to those for reading the job's files."""
        counted = self.spec.frozen_bytes + profiler.vector_bytes(self.spec.parameters, 0) + self.summary.working_bytes
        copies = 2 if self.is_on_gpu else 1  # a device's memory may be the machine's
        return MEMORY_TOLERANCE * (copies * counted + spare_memory(self.worker.threads))

    @property
    def card_memory(self) -> int:
        """The bytes that the sandbox may hold on each card."""
        return DRIVER_BYTES + _CARD_COPIES * self.memory

    def counted_seconds(self, buckets: Sequence[int], *, is_whole: bool = True) -> float:
        """Return the seconds that one thread or card needs for a gradient at `speed`. See `seconds`."""
        counted = sum(self.summary.operations[bucket] for bucket in buckets) / self.speed
        return counted if is_whole else counted * self.summary.frozen_share

    def seconds(self, buckets: Sequence[int], *, is_whole: bool = True) -> float:
        """Return the most seconds that one gradient may take, including the reserve.

        `buckets` has the padded sample length of each of its micro-batches, which selects the graph that runs. Unless
        it `is_whole`, only the graph's frozen layers run.
        """
        manifest = self.summary.manifest
        counted = self.counted_seconds(buckets, is_whole=is_whole)
        overhead = _SECONDS_PER_RUN + _SECONDS_PER_TENSOR * (len(manifest.parameters) + len(manifest.frozen))
        if self.is_on_gpu:
            overhead += _SECONDS_PER_GPU_RUN + 4 * self.spec.parameters / _SLOWEST_COPYING
            running = GPU_TIME_TOLERANCE * counted + (1 + len(buckets)) * overhead
        else:  # a thread spins while it waits for another
            running = self.worker.threads * (TIME_TOLERANCE * counted + (1 + len(buckets)) * overhead)

        # A graph's first run quantizes the frozen weights, and compiles.
        first_run = self.spec.frozen_bytes / _SLOWEST_LOADING + (COMPILE_SECONDS if self.is_on_gpu else _CHAIN_SECONDS)
        first_runs = len({(bucket, is_whole) for bucket in buckets} - self._used_buckets)
        return self.reserve + self.extra_seconds + running + first_run * first_runs

    def charge(self, buckets: Sequence[int], spent: float, *, is_whole: bool = True) -> None:
        """Record that a gradient took `spent` seconds: an overrun shrinks `reserve`, and time saved refills it.

        `seconds` explains the other arguments.
        """
        self.reserve = min(self._full_reserve, self.seconds(buckets, is_whole=is_whole) - spent)
        self._used_buckets.update((bucket, is_whole) for bucket in buckets)
