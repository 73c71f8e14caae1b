"""The child's side of a `JobSandbox`: everything that parses a sponsor's files or runs its graphs.

The child keeps only what it can load again. Trainable weights come with each call, so it can be killed at any time.
"""

import contextlib
import time
from collections.abc import Iterator
from dataclasses import dataclass
from typing import NamedTuple

from hydra_node.compute.data.sampler import Indices
from hydra_node.compute.data.samples import Samples, SampleSource
from hydra_node.compute.engine import profiler
from hydra_node.compute.engine.manifest import MicroBatch, ProgramManifest
from hydra_node.compute.engine.model import FlatModel, Gradient, load_executor
from hydra_node.compute.engine.program import Program
from hydra_node.compute.engine.throttle import Throttle
from hydra_node.compute.exact import devices
from hydra_node.compute.exact.execution import CPU, Executor, cancellation_check
from hydra_node.compute.inputs import open_program, open_samples
from hydra_node.compute.optim.optimizers import Vector
from hydra_node.compute.spec import TrainingSpec
from hydra_node.errors import HydraError
from hydra_node.ipfs.kubo.sandbox_pipe import PipedClient


class JobSummary(NamedTuple):
    """All that the parent learns of a job's files.

    Attributes:
        manifest: The program's manifest.
        operations: The counted operations of each bucket's gradient, by the bucket's length.
        working_bytes: The memory needed to run the graphs; see `profiler.working_bytes`.
        samples: The size of the dataset.
    """

    manifest: ProgramManifest
    operations: dict[int, int]
    working_bytes: int
    samples: int


@dataclass(init=False)
class _Kept:
    """What `open_job` and `load_weights` leave for later calls. A child serves only one job."""

    program: Program
    samples: SampleSource
    executor: Executor
    spare_bytes: int
    threads: int
    cpu_limit: float


_kept = _Kept()


def check_machine() -> float:
    """Load and test the kernels, and return the operations of one CPU second. Raises SelfTestError."""
    devices.require(CPU)
    return devices.speed(CPU, time.thread_time)


def open_job(spec: TrainingSpec) -> JobSummary:
    """Parse and check a job's graphs and its first sample, without allocating any tensor. Raises HydraError."""
    ipfs = PipedClient()
    program = _kept.program = open_program(ipfs, spec)
    with report_disk_errors():
        _kept.samples = open_samples(ipfs, program)
    operations = {bucket: program.gradient_operations(bucket) for bucket in program.graphs}
    return JobSummary(program.manifest, operations, profiler.working_bytes(program), len(_kept.samples))


def load_weights(device: str, threads: int, cpu_limit: float, spare_bytes: int) -> None:
    """Load the frozen weights, and set how gradients are computed. See `WorkerOptions` and `FlatModel`."""
    with report_disk_errors():
        _kept.executor = load_executor(_kept.program, device, threads)
    _kept.threads = threads
    _kept.cpu_limit = cpu_limit
    _kept.spare_bytes = spare_bytes


def opened_program() -> Program:
    """Return the job's program, for other functions that run in the child."""
    return _kept.program


def current_device() -> str:
    """Return where the graphs run at present."""
    return _kept.executor.device


def read_parameters() -> Vector:
    """Return the initial trainable weights."""
    return _kept.program.read_parameters()


def read_samples(indices: Indices) -> Samples:
    """Decode and check some rows of the dataset."""
    with report_disk_errors():
        return _kept.samples.take(indices)


def gradient(parameters: Vector, samples: Samples) -> Gradient:
    """Return `Model.gradient` at `parameters`."""
    return _throttled_model(parameters).gradient(samples)


def micro_gradient(parameters: Vector, batch: MicroBatch) -> Gradient:
    """Return `Model.micro_gradient` at `parameters`."""
    return _throttled_model(parameters).micro_gradient(batch)


def _throttled_model(parameters: Vector) -> FlatModel:
    """Return a model that pauses between the parts of its work. The parent pauses after the last part."""
    throttle = Throttle.start(_kept.cpu_limit, lambda: time.process_time() / _kept.threads)

    def pause() -> None:
        seconds = throttle.pause_seconds()
        if seconds:  # even a sleep of no length gives up the core
            time.sleep(seconds)

    cancellation_check.set(pause)
    return FlatModel(_kept.program, parameters, _kept.executor, _kept.threads, _kept.spare_bytes)


@contextlib.contextmanager
def report_disk_errors() -> Iterator[None]:
    """Report a full disk as an ordinary error. As a crash, it would be blamed on the job."""
    try:
        yield
    except OSError as error:
        raise HydraError(f"cannot write a temporary file: {error.strerror}", remedy="free up disk space") from error
