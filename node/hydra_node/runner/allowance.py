"""How much CPU time and memory a job may take in its sandbox, given what was counted for it.

Counts can be far too low: subnormal numbers or scattered reads make a valid graph over 30 times slower. The limits
are in CPU time, so a machine that sleeps, is busy or has a CPU limit comes no closer to them.
"""

from collections.abc import Sequence
from dataclasses import dataclass, field

from hydra_node.compute.engine import profiler
from hydra_node.compute.engine.model import spare_memory
from hydra_node.compute.engine.workload import WorkerOptions
from hydra_node.compute.exact.execution import CPU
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
DRIVER_THREADS = 64  # with which a driver may compute or wait

_CHAIN_SECONDS = 6.0  # the executor's limit on compiling a graph's elementwise chains, and the chain that exceeds it
_SECONDS_PER_RUN = 5e-3  # of Python around a graph, and in addition for each of its weights:
_SECONDS_PER_TENSOR = 1e-4
_SECONDS_PER_SAMPLE = 0.1  # each may lie in another shard
_SLOWEST_PARSING = 10**5  # bytes of graphs or samples per second
_SLOWEST_LOADING = 10**7  # bytes of weights per second
_DECODED_SIZE = 10  # the memory of decoded graphs and samples, as a multiple of their file size


def reading_limits(spec: TrainingSpec, input_bytes: int, samples: int = 0) -> CallLimits:
    """Return the limits for opening a job whose files have `input_bytes`, or for reading some of its `samples`."""
    weights = min(input_bytes, spec.frozen_bytes + 4 * spec.parameters)
    parsed = input_bytes - weights
    seconds = weights / _SLOWEST_LOADING + parsed / _SLOWEST_PARSING + samples * _SECONDS_PER_SAMPLE
    memory = _DECODED_SIZE * min(parsed, PROGRAM_EXTRA_BYTES)
    return CallLimits(BASE_SECONDS + seconds, BASE_BYTES + memory, TimeBasis.CPU)


@dataclass
class Allowance:
    """The CPU time and memory that one sandbox process may use for gradients.

    A margin for each call would let a job with short calls be arbitrarily slow. They therefore share one `reserve`.

    Attributes:
        spec: The job's spec.
        summary: The job's operations and memory, as the sandbox has counted them.
        worker: The device, threads and limits with which the sandbox computes.
        speed: The operations of one CPU second on this machine.
        reserve: The seconds that are left of RESERVE_SECONDS.
        extra_seconds: CPU seconds that every gradient may take in addition.
    """

    spec: TrainingSpec
    summary: JobSummary
    worker: WorkerOptions
    speed: float
    reserve: float = field(default_factory=lambda: RESERVE_SECONDS)
    extra_seconds: float = 0.0
    _used_buckets: set[int] = field(default_factory=set)

    @property
    def memory(self) -> int:
        """The bytes that the model may take, in addition to those for reading."""
        counted = self.spec.frozen_bytes + profiler.vector_bytes(self.spec.parameters, 0) + self.summary.working_bytes
        copies = 1 if self.worker.device == CPU else 2  # a device's memory may be the machine's
        return MEMORY_TOLERANCE * (copies * counted + spare_memory(self.worker.threads))

    def seconds(self, buckets: Sequence[int]) -> float:
        """Return the CPU seconds for a gradient whose micro-batches have these buckets, including the reserve."""
        manifest = self.summary.manifest
        is_on_cpu = self.worker.device == CPU
        counted = sum(self.summary.operations[bucket] for bucket in buckets) / self.speed
        threads = self.worker.threads if is_on_cpu else DRIVER_THREADS  # a thread spins while it waits for another
        overhead = _SECONDS_PER_RUN + _SECONDS_PER_TENSOR * (len(manifest.parameters) + len(manifest.frozen))
        running = threads * (TIME_TOLERANCE * counted + (1 + len(buckets)) * overhead)

        # A graph's first run quantizes the frozen weights, and compiles.
        first_run = self.spec.frozen_bytes / _SLOWEST_LOADING + (_CHAIN_SECONDS if is_on_cpu else COMPILE_SECONDS)
        return self.reserve + self.extra_seconds + running + first_run * len(set(buckets) - self._used_buckets)

    def charge(self, buckets: Sequence[int], spent: float) -> None:
        """Note that such a gradient took `spent` CPU seconds."""
        self.reserve = min(RESERVE_SECONDS, self.seconds(buckets) - spent)
        self._used_buckets.update(buckets)
