"""The functions that run inside a `JobSandbox`: everything that parses a sponsor's files or runs its graphs.

The child process keeps only what it can load again. Trainable weights come with each call, so it can be killed at any
time.
"""

import contextlib
import tempfile
import threading
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import NamedTuple

from hydra_node.compute.data.sampler import Indices
from hydra_node.compute.data.samples import Samples, SampleSource
from hydra_node.compute.engine import profiler
from hydra_node.compute.engine.manifest import MicroBatch, ProgramManifest
from hydra_node.compute.engine.model import FlatModel, Gradient, load_executor
from hydra_node.compute.engine.program import Program
from hydra_node.compute.engine.state_cache import STATES_FOLDER, StateCache
from hydra_node.compute.engine.throttle import Throttle
from hydra_node.compute.exact import devices
from hydra_node.compute.exact.execution import CPU, DeviceError, Executor, WrongResultError, cancellation_check
from hydra_node.compute.exact.guard import CardFault
from hydra_node.compute.inputs import open_program, open_samples
from hydra_node.compute.optim.optimizers import Vector
from hydra_node.compute.spec import TrainingSpec
from hydra_node.errors import HydraError
from hydra_node.ipfs.sandbox_pipe import PipedClient


class JobSummary(NamedTuple):
    """What a sandbox reports about an untrusted job's files after parsing them. The parent process learns nothing else.

    Attributes:
        manifest: The program's manifest.
        operations: The counted operations of one micro-batch's gradient, by the padded length of its samples.
        frozen_share: See `ProgramLayout.frozen_share`.
        working_bytes: The memory needed to run the graphs; see `profiler.working_bytes`.
        samples: The number of rows in the dataset.
    """

    manifest: ProgramManifest
    operations: dict[int, int]
    working_bytes: int
    samples: int
    frozen_share: float = 0.0


class TestedCards(NamedTuple):
    """What a sandbox reports about its GPUs, before it has read anything of a job.

    Attributes:
        device: The cards that pass their tests, separated by commas, or "cpu" if none does.
        speed: The operations per second of the slowest of them.
        faults: Why the other cards are not used.
    """

    device: str
    speed: float
    faults: list[CardFault]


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
    """Test that this CPU computes the exact kernels correctly, and return its operations per CPU second.

    Raises:
        SelfTestError: A kernel gives a wrong result.
    """
    devices.require(CPU)
    return devices.speed(CPU, time.thread_time)


def check_cards(device: str, wrong: list[CardFault]) -> TestedCards:
    """Test and time the cards that a `device` such as "auto" selects, except those that are known to be `wrong`."""
    for fault in wrong:
        devices.remember_fault(fault)
    faults: list[CardFault] = []
    speeds = {}
    for name in filter(devices.is_gpu, devices.resolve(device, faults.append).split(",")):
        try:
            speeds[name] = devices.speed(name)
        except DeviceError as error:
            faults.append(CardFault.of(name, error))
    return TestedCards(",".join(speeds) or CPU, min(speeds.values(), default=0.0), faults)


def open_job(spec: TrainingSpec) -> JobSummary:
    """Inside the sandbox, parse and check a job's graphs and first sample, and keep them for later calls.

    No tensor is allocated yet. Raises HydraError for an invalid job.
    """
    ipfs = PipedClient()
    program = _kept.program = open_program(ipfs, spec)
    with report_disk_errors():
        _kept.samples = open_samples(ipfs, program)
    operations = {bucket: program.gradient_operations(bucket) for bucket in program.graphs}
    working_bytes = profiler.working_bytes(program)
    return JobSummary(program.manifest, operations, working_bytes, len(_kept.samples), program.frozen_share())


def load_weights(device: str, threads: int, cpu_limit: float, spare_bytes: int, cache: tuple[str, int]) -> None:
    """Inside the sandbox, load the open job's frozen weights onto `device`, and set the limits for computing gradients.

    `WorkerOptions` and `FlatModel` explain the first arguments. `cache` has the folder for the frozen layers' results,
    or "" for the sandbox's own, and the bytes that they may take.
    """
    folder, cache_bytes = cache
    states = StateCache(Path(folder or tempfile.gettempdir(), STATES_FOLDER), cache_bytes)
    with report_disk_errors():
        _kept.executor = load_executor(_kept.program, device, threads, states, _tell_parent)
    _kept.threads = threads
    _kept.cpu_limit = cpu_limit
    _kept.spare_bytes = spare_bytes


def _tell_parent(fault: CardFault) -> None:
    """End the current call with an error that begins with the card's name. The parent decides what takes over."""
    raise (WrongResultError if fault.is_wrong else DeviceError)(f"{fault.card} {fault.reason}")


def opened_program() -> Program:
    """Return the program of the job that this sandbox has opened, for other functions that run inside it."""
    return _kept.program


def read_parameters() -> Vector:
    """Return the initial trainable weights of the job that this sandbox has opened, as one flat vector."""
    return _kept.program.read_parameters()


def read_samples(indices: Indices) -> Samples:
    """Inside the sandbox, decode and check the rows of the open job's dataset at `indices`, and return them."""
    with report_disk_errors():
        return _kept.samples.take(indices)


def gradient(parameters: Vector, samples: Samples) -> Gradient:
    """Inside the sandbox, compute the gradient and loss of the job's model with these `parameters` on `samples`."""
    return _throttled(parameters, lambda model: model.gradient(samples))


def micro_gradient(parameters: Vector, batch: MicroBatch) -> Gradient:
    """Inside the sandbox, compute the gradient of the open job's model with these `parameters` on one micro-batch."""
    return _throttled(parameters, lambda model: model.micro_gradient(batch))


def prepare(parameters: Vector, samples: Samples) -> None:
    """Inside the sandbox, run the frozen layers of the open job's model on `samples`, and keep their results."""
    _throttled(parameters, lambda model: model.prepare(samples))


def _throttled[T](parameters: Vector, compute: Callable[[FlatModel], T]) -> T:
    """Call `compute` with a model that pauses between the parts of its work.

    On the CPU, the parent pauses after the last part. On a GPU, all the time between the pauses counts as work. The
    parent cannot tell the two apart, so this process makes the last pause too.
    """
    is_on_gpu = devices.is_gpu(_kept.executor.device)
    paused = 0.0
    pausing = threading.Lock()  # each of several cards has a thread

    def busy_seconds() -> float:
        return time.perf_counter() - paused if is_on_gpu else time.process_time() / _kept.threads

    throttle = Throttle.start(_kept.cpu_limit, busy_seconds)

    def pause(*, is_last: bool = False) -> None:
        nonlocal paused
        with pausing:
            seconds = throttle.pause_seconds(is_last=is_last)
            if seconds:  # even a sleep of no length gives up the core
                started = time.perf_counter()
                time.sleep(seconds)
                paused += time.perf_counter() - started

    cancellation_check.set(pause)
    result = compute(FlatModel(_kept.program, parameters, _kept.executor, _kept.threads, _kept.spare_bytes))
    if is_on_gpu:
        pause(is_last=True)
    return result


@contextlib.contextmanager
def report_disk_errors() -> Iterator[None]:
    """Return a context that turns an OSError, such as from a full disk, into a HydraError with a remedy.

    In a sandbox, the OSError would count as a crash, and be blamed on the job.
    """
    try:
        yield
    except OSError as error:
        raise HydraError(f"cannot write a temporary file: {error.strerror}", remedy="free up disk space") from error
