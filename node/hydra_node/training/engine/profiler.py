"""Profiling of a job on this machine: maximum micro-batch size and throughput."""

import time
import timeit
from collections.abc import Callable, Collection, Sequence
from functools import partial
from typing import Any, NamedTuple, cast

import numpy as np
import psutil
import torch
from torch.multiprocessing.reductions import StorageWeakRef
from torch.overrides import TorchFunctionMode

from hydra_node.allocator import bounded_allocations
from hydra_node.errors import HydraError
from hydra_node.training.config.spec import TrainingSpec, parameter_count, total_parameter_count
from hydra_node.training.data.sampler import Sampler
from hydra_node.training.data.samples import Samples, SampleSource
from hydra_node.training.engine.compute import MAX_MICRO_BATCH_SIZE, FlatModel, ModelFailedError, single_threaded
from hydra_node.training.engine.diloco import build_inner, typical_share
from hydra_node.training.optim.optimizers import Vector
from hydra_node.training.tasks.base import Task

MEASURE_SECONDS = 0.5
MAX_OPERATIONS = 2_000_000  # in one forward pass; a config can repeat shared layers without limit
CPU_ACTIVATION_BYTES = 1 << 29  # larger micro-batches are no faster on a CPU
# Model-sized buffers of a trainer: state 3, contribution 1, shards 1, results 2, checkpoint 1, journal entry 2,
# and 2 for temporaries that the allocator retains
VECTORS = 12


class InsufficientMemoryError(HydraError):
    """The model and a single sample exceed the memory limit."""


class Profile(NamedTuple):
    """Measured throughput and the largest micro-batch size that fits in memory."""

    samples_per_s: float
    micro_batch_size: int


def state_bytes(spec: TrainingSpec, vectors: int | None = None) -> int:
    """Return the memory of the model, its gradient and `vectors` more copies; by default, a trainer's peak."""
    if vectors is None:
        return max(state_bytes(spec, VECTORS), state_bytes(spec, 1) + reference_bytes(spec) if spec.audit_rate else 0)
    return 4 * (total_parameter_count(spec) + (1 + vectors + _inner_vectors(spec)) * parameter_count(spec))


def reference_bytes(spec: TrainingSpec) -> int:
    """Return the memory of the float64 model and gradients that calibration and disputed audits need."""
    return 12 * total_parameter_count(spec) + (24 + 8 * _inner_vectors(spec)) * parameter_count(spec)


def _inner_vectors(spec: TrainingSpec) -> int:
    """Return the vectors that local steps add: initial weights, current ones in float64, and the optimizer's state."""
    return 5 if spec.local else 0


def check_memory(spec: TrainingSpec, memory_limit: int | None, vectors: int | None = None) -> None:
    """Raise InsufficientMemoryError if `state_bytes` are not available."""
    _require(spec, state_bytes(spec, vectors), _free_memory(memory_limit))


def check_reference_memory(spec: TrainingSpec) -> None:
    """Raise InsufficientMemoryError if `reference_bytes` are not available."""
    _require(spec, reference_bytes(spec), _free_memory(None))


def build_model_within_memory(
    task: Task, samples: SampleSource, device: str, memory_limit: int | None, *, vectors: int = VECTORS
) -> FlatModel:
    """Build a task's model, with a micro-batch size at which even the longest samples fit in memory.

    Args:
        task: Task that defines the model.
        samples: At least one sample of the job.
        device: Torch device, or "auto".
        memory_limit: Maximum resident memory of this process in bytes, or None for all that is available.
        vectors: Number of vectors of the size of the trainable parameters to reserve memory for.

    Raises:
        InsufficientMemoryError: The model and one sample do not fit.
        ModelFailedError: The forward pass raised an exception.
    """
    spec = task.spec
    check_memory(spec, memory_limit, vectors=0)
    try:
        model = FlatModel.of(task, device)
        # Each saved activation also needs a gradient of the same size.
        per_sample = 2 * max(1, activation_bytes(model, task.largest(samples.draw_first(spec, 1))))
    except (torch.OutOfMemoryError, MemoryError) as error:
        raise InsufficientMemoryError(f"the model does not fit on {device}", remedy="choose another job") from error
    except (RuntimeError, ValueError, LookupError, TypeError, AttributeError, ArithmeticError, AssertionError) as error:
        raise ModelFailedError(f"the model fails on one sample of shape {list(spec.shape)}: {error}") from error
    reserved, free = 4 * (vectors + _inner_vectors(spec)) * model.size, _free_memory(memory_limit)
    if model.device.type == "cuda":
        _require(spec, reserved, free)
        budget = torch.cuda.mem_get_info(model.device)[0]
        _require(spec, per_sample, budget)
    else:
        _require(spec, reserved + per_sample, free)
        budget = min(free - reserved, CPU_ACTIVATION_BYTES)
    model.micro_batch_size = max(1, min(MAX_MICRO_BATCH_SIZE, budget // per_sample))
    return model


def _free_memory(memory_limit: int | None) -> int:
    available: int = psutil.virtual_memory().available
    return available if memory_limit is None else min(available, memory_limit - psutil.Process().memory_info().rss)


def _require(spec: TrainingSpec, needed: int, free: int) -> None:
    if needed > free:
        raise InsufficientMemoryError(
            f"a model with {total_parameter_count(spec):,} parameters does not fit in memory",
            expected=f"at least {(needed - free) / 1e6 + 1:,.0f} MB more",
            remedy="free memory, raise --memory-limit if it is set, or choose a smaller job",
        )


class _Operations(TorchFunctionMode):
    """Records the bytes of the largest new tensor, and raises ModelFailedError after MAX_OPERATIONS torch calls."""

    _calls = largest = 0

    def __init__(self, parameters: Collection[int]) -> None:
        self._parameters = parameters

    def __torch_function__(
        self, func: Callable[..., Any], types: object, args: Sequence[Any] = (), kwargs: dict[str, Any] | None = None
    ) -> Any:
        self._calls += 1
        if self._calls > MAX_OPERATIONS:
            raise ModelFailedError(f"the model's forward pass takes more than {MAX_OPERATIONS:,} operations")
        result = func(*args, **(kwargs or {}))
        storage = result.untyped_storage() if torch.is_tensor(result) and result.layout is torch.strided else None
        if storage is not None and storage.data_ptr() not in self._parameters:
            self.largest = max(self.largest, storage.nbytes())
        return result


@bounded_allocations()
def activation_bytes(model: FlatModel, samples: Samples) -> int:
    """Return the activation memory of a forward pass in bytes, without holding on to it.

    It is the larger of what the backward pass needs and the temporaries of one layer, which frozen layers have too.
    """
    parameters = {parameter.untyped_storage().data_ptr() for parameter in model.module.parameters()}
    saved: dict[StorageWeakRef, int] = {}

    def count(tensor: torch.Tensor) -> None:
        storage = tensor.untyped_storage()
        if storage.data_ptr() not in parameters:
            saved[StorageWeakRef(storage)] = storage.nbytes()  # type: ignore[no-untyped-call]

    model.task.set_training(model.module)
    operations = _Operations(parameters)
    with torch.autograd.graph.saved_tensors_hooks(count, lambda packed: packed), operations:
        model.loss(samples)
    return max(sum(saved.values()), 2 * operations.largest)


def _inner_step_seconds(model: FlatModel) -> float:
    """Return the time of a local step apart from its gradient. With Muon or small batches, it can dominate."""
    gradient = model.vector()  # any vector takes as long
    parameters, optimizer, times = gradient.astype(np.float64), build_inner(model, 0), []
    for step in range(2):  # the first one faults in the optimizer's memory
        started = time.perf_counter()
        optimizer.update(step, cast("Vector", parameters), gradient)
        model.load(gradient)
        times.append(time.perf_counter() - started)
    return min(times)


def is_overhead_bound(model: FlatModel, samples: SampleSource) -> bool:
    """Return whether a local step with one sample takes more than half as long as one with a typical batch."""
    spec = model.task.spec
    counts = (1, min(len(samples), -(-typical_share(spec) // spec.inner_steps)))
    works = [partial(model.gradient, samples.draw_first(spec, count)) for count in counts]
    times: list[list[float]] = []
    # Alternating exposes both sizes to the same load, and short steps need many repetitions to outlast the warmup.
    while len(times) < 2 or (len(times) < 20 and np.sum(times) < MEASURE_SECONDS):
        times.append([timeit.timeit(work, timer=time.thread_time, number=1) for work in works])
    single, typical = _inner_step_seconds(model) + np.min(times, axis=0)
    return bool(2 * single > typical)


def measure(model: FlatModel, spec: TrainingSpec, samples: SampleSource) -> Profile:
    """Measure single-threaded throughput with doubling batch sizes. Blocks for half a second or a few batches."""
    single_threaded()
    model.gradient(samples.draw_first(spec, 1))  # warmup: the first call includes torch's lazy initialization
    count, enough = 1, max(4, min(16, model.micro_batch_size))  # several, because samples differ in length
    per_step = -(-typical_share(spec) // spec.inner_steps) if spec.local else spec.global_batch
    largest, overhead = min(len(samples), per_step), _inner_step_seconds(model) / per_step if spec.local else 0.0
    order, random = Sampler(spec.seed, len(samples)), np.random.default_rng()
    while True:
        # The sponsor could put short samples at any positions that it can predict.
        positions = random.integers(spec.steps * spec.global_batch, size=count).tolist()
        batch = samples.draw(order, [(position, position + 1) for position in positions])
        started = time.perf_counter()
        model.gradient(batch)
        busy = time.perf_counter() - started
        if (busy >= MEASURE_SECONDS / 2 and count >= enough) or count >= largest:
            return Profile(1 / max(busy / count + overhead, 1e-9), model.micro_batch_size)
        count = min(2 * count, largest)
