"""Estimate what a training job costs: its memory on a computer or in a browser tab, and its time.

Memory and work are counted from the graphs before anything is allocated, because the graphs come from a stranger.
Throughput is measured on this machine.
"""

import math
import time
import timeit
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import NamedTuple

import numpy as np
import psutil
from numpy.typing import NDArray

from hydra_node.compute.data.sampler import Sampler
from hydra_node.compute.data.samples import Samples, SampleSource
from hydra_node.compute.engine.manifest import ProgramLayout, split_into_micro_batches
from hydra_node.compute.engine.model import FlatModel, Model
from hydra_node.compute.engine.program import Program
from hydra_node.compute.engine.state_cache import StateCache
from hydra_node.compute.exact.backends import memory_bytes
from hydra_node.compute.exact.devices import is_gpu
from hydra_node.compute.exact.graph import Graph
from hydra_node.compute.exact.weights import Encoding
from hydra_node.compute.spec import EngineSpec, total_parameter_count
from hydra_node.errors import HydraError, UnsupportedModelError

MAX_TYPICAL_BATCH = 256  # a larger one has hardly less padding
TYPICAL_SAMPLES = 128  # whose lengths stand for those of the dataset
MEASURE_SECONDS = 0.5
_TIMED_RUNS = 5  # of a short micro-batch, since another process may interrupt any one of them
TYPICAL_TRAINERS = 4
COST_TOLERANCE = 4  # even an honest sponsor's bucket costs are only roughly proportional to their work
# Model-sized buffers of a trainer or validator: state 3, contribution 1, shards 1, results 2, checkpoint 1,
# journal entry 2, and 2 for temporaries that the allocator retains
VECTORS = 12
TRAINER_VECTORS = VECTORS + 2  # its weights and gradient are on both sides of its sandbox
NODE_BYTES = 1000  # memory per node of a parsed graph, including its plan
TRAINER_RUNTIME_BYTES = 450_000_000  # resident in a trainer and its sandbox together, with all their libraries


class InsufficientMemoryError(HydraError):
    """A training job needs more memory than this machine has available, or than its owner allows."""


def state_bytes(spec: EngineSpec, vectors: int = VECTORS) -> int:
    """Return the memory in bytes that a process needs for a job's weights and for all buffers of the same size.

    It covers the frozen weights, the trainable weights, their gradient, and `vectors` further float32 buffers as large
    as the trainable weights, such as the optimizer's state. The default is what a process needs to train or validate
    the job.
    """
    return spec.frozen_bytes + vector_bytes(spec.parameters, vectors)


def vector_bytes(parameters: int, vectors: int = TRAINER_VECTORS) -> int:
    """Return the memory in bytes for a model's trainable weights, their gradient, and further buffers of the same size.

    Args:
        parameters: The number of trainable parameters, each a float32.
        vectors: The number of further buffers, such as the optimizer's state. The default is what a trainer needs
            together with its sandbox, the restricted process in which it computes gradients.
    """
    return 4 * (2 + vectors) * parameters


def batch_bytes(samples: int, sample_bytes: int) -> int:
    """Return the peak memory in bytes of a batch with this number of `samples`, which take `sample_bytes` each.

    Each sample exists three times: as a row of the dataset, in the batch's stacked arrays, and in the copy of those
    arrays in the sandbox, the restricted process that computes the gradient.
    """
    return 3 * samples * sample_bytes


def executor_bytes(graphs: Sequence[Graph], encodings: Mapping[str, Encoding], cache_weights: bool) -> int:
    """Return the memory that parsing and running some graphs takes on a CPU, apart from their inputs and outputs.

    Args:
        graphs: The graphs that one executor runs.
        encodings: How each frozen input is stored.
        cache_weights: Whether the executor also keeps the frozen weights in quantized form.
    """
    parsed = NODE_BYTES * sum(len(graph.nodes) for graph in graphs)
    return parsed + memory_bytes(graphs, encodings, cache_weights=cache_weights)


def working_bytes(program: Program) -> int:
    """Estimate the peak memory in bytes that a job needs for temporary data, without running the job.

    The result is the larger of two needs: reading a file of weights while the job loads, and holding a whole step's
    samples, the parsed graphs and their intermediate results while it trains. It excludes the weights, the gradient and
    the optimizer's state, which `state_bytes` counts.
    """
    spec = program.spec
    # Reading copies the tensors out of their file.
    loading = 2 * program.largest_shard_bytes()
    # One trainer may be assigned a whole batch.
    batch = spec.global_batch + program.manifest.micro_batch
    training = batch_bytes(batch, program.manifest.sample_bytes)

    graphs = [graph for pair in program.graphs.values() for graph in pair]
    manifest = program.manifest
    training += program.executor_bytes or executor_bytes(graphs, manifest.encodings, manifest.cache_weights)
    return max(loading, training)


def check_memory(spec: EngineSpec, memory_limit: int | None, vectors: int = TRAINER_VECTORS, working: int = 0) -> int:
    """Check that this process has the memory for a job, and return the bytes that would remain free.

    Args:
        spec: The job's spec.
        memory_limit: The maximum resident memory of this process in bytes, or None for all that is available.
        vectors: The model-sized vectors that are needed besides the weights and a gradient.
        working: The further bytes that are needed; see `working_bytes`.

    Raises:
        InsufficientMemoryError: The job does not fit.
    """
    free: int = psutil.virtual_memory().available
    if memory_limit is not None:
        free = min(free, memory_limit - psutil.Process().memory_info().rss)
    needed = state_bytes(spec, vectors) + working
    if needed > free:
        raise InsufficientMemoryError(
            f"a model with {total_parameter_count(spec):,} parameters does not fit in memory",
            expected=f"at least {(needed - free) / 1e6 + 1:,.0f} MB more",
            remedy="free memory, raise the setting `memory_limit`, or choose a smaller job",
        )
    return free - needed


def build_model_within_memory(
    program: Program,
    device: str = "cpu",
    memory_limit: int | None = None,
    *,
    vectors: int = VECTORS,
    threads: int = 1,
    states: StateCache | None = None,
) -> FlatModel:
    """Load an untrusted program as a model, like `FlatModel.of`, after checking that its longest samples fit in memory.

    See `check_memory` for `memory_limit` and `vectors`.

    Raises:
        InsufficientMemoryError: The program does not fit. Nothing has been allocated.
    """
    free_bytes = check_memory(program.spec, memory_limit, vectors, working_bytes(program))
    return FlatModel.of(program, device, threads, free_bytes, states)


PHONE_TAB_BYTES = 700_000_000
"""The memory in bytes that a browser tab should stay within while it trains: about a third of a cheap phone's memory.

A tab that would need more does without its cache of quantized weights, and so computes more slowly.
"""
MAX_TAB_BYTES = 3 << 30
"""The most memory that a browser tab may use on any device. WebAssembly has addresses of 32 bits."""

_PAGE_BYTES = 200_000_000  # the browser's process, the page and its threads
_MESSAGE_COPIES = 4  # of the parameters or the gradient, on their way or awaiting garbage collection


class TabPlan(NamedTuple):
    """How a browser tab runs a job: whether it caches the frozen weights in quantized form, and its estimated bytes."""

    cache_weights: bool
    nbytes: int


def plan_tab(program: Program) -> TabPlan:
    """Estimate the memory that a browser tab needs for a job, and decide whether the tab caches the quantized weights.

    The cache saves time, and is used only if the tab then still fits a phone. It changes no result, so a browser need
    not choose as other trainers do.

    Raises:
        UnsupportedModelError: No browser would have the memory.
    """
    graphs = [pair.gradient for pair in program.graphs.values()]
    needed = tab_bytes(graphs, program.manifest.encodings, cache_weights=True)
    if needed <= PHONE_TAB_BYTES:
        return TabPlan(cache_weights=True, nbytes=needed)
    needed = tab_bytes(graphs, program.manifest.encodings, cache_weights=False)
    if needed > MAX_TAB_BYTES:
        raise UnsupportedModelError(
            f"a browser would need about {needed:,} bytes of memory for the job",
            expected=f"at most {MAX_TAB_BYTES:,}",
            remedy="train it without browsers, or create it with a smaller model or micro-batch",
        )
    return TabPlan(cache_weights=False, nbytes=needed)


def tab_bytes(graphs: Sequence[Graph], encodings: Mapping[str, Encoding], *, cache_weights: bool) -> int:
    """Estimate the resident memory of a browser tab that computes a job's gradients.

    Args:
        graphs: The job's gradient graphs, one for each shape of micro-batch.
        encodings: How each frozen input is stored.
        cache_weights: Whether the tab also keeps the frozen weights in quantized form.
    """
    inputs = sum(encodings.get(name, Encoding.FLOAT32).nbytes(size) for name, size in input_sizes(graphs).items())
    result = 4 * sum(view.size for view in graphs[0].outputs.values())
    machine = memory_bytes(graphs, encodings, cache_weights=cache_weights)
    return _PAGE_BYTES + inputs + (1 + _MESSAGE_COPIES) * result + machine


def input_sizes(graphs: Sequence[Graph]) -> dict[str, int]:
    """Return, for the name of each input of the `graphs`, the most elements that it has in any of them."""
    sizes: dict[str, int] = {}
    for graph in graphs:
        for name, (_, shape) in graph.inputs.items():
            sizes[name] = max(sizes.get(name, 0), math.prod(shape))
    return sizes


def measure_throughput(model: Model, samples: SampleSource, cpu_limit: float = 1.0, *, is_warm: bool = False) -> float:
    """Time a job's gradient on random samples, and return how many samples per second this machine can train on.

    This blocks for about half a second, or for a few batches if those take longer. The job's sponsor states a cost for
    each shape of micro-batch. If a shape takes far more work for its stated cost than the timed ones do, the result is
    lowered, so that a sponsor cannot make a job look faster than it is.

    Args:
        model: Computes the job's gradients.
        samples: The job's training split.
        cpu_limit: The fraction of the time that the model will be allowed to compute.
        is_warm: Whether the model has already computed a gradient.
    """
    spec = model.program.spec
    if not is_warm:
        model.gradient(samples.draw_first(spec, 1))  # the first call loads the kernels
    order = Sampler(spec.seed, len(samples))
    random = np.random.default_rng()

    def draw(count: int) -> Samples:
        # The sponsor could put short samples at any positions that it can predict.
        positions = random.integers(spec.steps * spec.global_batch, size=count).tolist()
        return samples.draw(order, [(position, position + 1) for position in positions])

    count = min(model.program.manifest.granularity, spec.global_batch)
    while True:
        batch = draw(count)
        if is_gpu(model.device):  # which compiles and checks its kernels at each bucket's first micro-batch
            model.gradient(batch)
        started = time.perf_counter()
        cpu_started = model.cpu_seconds()
        model.gradient(batch)
        throttled = (model.cpu_seconds() - cpu_started) / cpu_limit
        busy = max(time.perf_counter() - started, throttled)
        if busy >= MEASURE_SECONDS / 2 or count >= spec.global_batch:
            busy *= max(1.0, _hidden_work(model.program, batch) / COST_TOLERANCE)
            if len(model.program.manifest.buckets) > 1:
                # The few samples that were timed may be unusually long or short, or mostly padding.
                busy *= _typical_cost(model.program, draw) / _cost_per_sample(model.program, batch)
            return 1 / max(busy / count, 1e-9)
        count = min(2 * count, spec.global_batch)


def _typical_cost(program: ProgramLayout, draw: Callable[[int], Samples]) -> float:
    """Return the mean stated cost of a sample in a trainer's local batches, given a source of random samples."""
    trainers = max(program.spec.min_trainers, TYPICAL_TRAINERS)
    size = min(math.ceil(program.spec.global_batch / trainers), MAX_TYPICAL_BATCH)
    costs = [_cost_per_sample(program, draw(size)) for _ in range(math.ceil(TYPICAL_SAMPLES / size))]
    return sum(costs) / len(costs)


def _cost_per_sample(program: ProgramLayout, batch: Samples) -> float:
    return sum(bucket.cost for bucket in program.buckets_of(batch)) / len(batch)


def _hidden_work(program: ProgramLayout, batch: Samples) -> float:
    """Return how many times the operations of `batch` the sponsor could hide in another batch of equal stated cost."""
    selected = program.buckets_of(batch)
    cost = sum(bucket.cost for bucket in selected)
    operations = sum(program.gradient_operations(bucket.length) for bucket in selected)
    return _highest_rate(program) * cost / operations


def _highest_rate(program: ProgramLayout) -> float:
    """Return the operations for each unit of stated cost, in the bucket that understates its cost most."""
    return max(program.gradient_operations(bucket.length) / bucket.cost for bucket in program.manifest.buckets)


def mean_operations(program: Program, lengths: NDArray[np.integer]) -> float:
    """Return an upper bound on the mean number of multiply-adds per sample in a job's gradients, without running the
    job.

    Timing a few samples would miss rare samples that are very expensive. This function instead splits all samples into
    steps and micro-batches, as if one trainer computed each step, and adds up the costs that the sponsor has stated for
    those micro-batches. The sponsor may have understated some costs. So the total is converted to multiply-adds at the
    highest ratio of real work to stated cost that any shape of micro-batch has.

    No part of a step costs more than the whole step, so the bound for a step also holds for each trainer's part.

    Args:
        program: The job's graphs and their description, which are untrusted.
        lengths: The sequence lengths of all samples that the job trains on; zeros if they have no sequences.
    """
    spec, buckets = program.spec, program.manifest.buckets
    # In the sponsor's order, long samples could share micro-batches that they will not share in training.
    shuffled = np.random.default_rng().permutation(lengths)
    cost = 0
    for start in range(0, len(shuffled), spec.global_batch):
        batch = np.sort(shuffled[start : start + spec.global_batch])
        cost += sum(bucket.cost for bucket, _ in split_into_micro_batches(buckets, batch))
    return _highest_rate(program) * cost / len(lengths)


def worst_step_operations(program: ProgramLayout) -> float:
    """Return an upper bound on the multiply-adds of one training step of a job, whichever samples the step has.

    The bound holds for any one trainer's part of a step, and for a whole step that is divided among up to the spec's
    `min_trainers`. It assumes the costliest possible samples, and not typical ones, because an attacker can choose the
    samples: a sponsor through the shuffling seed, and somebody who accuses a step of being wrong through the training
    state from which validators must recompute that step.
    """
    spec = program.spec
    buckets = program.manifest.buckets
    longest = buckets[-1]
    # The longest bucket holds any sample, and each batch may leave its last micro-batch almost empty.
    batches = min(spec.global_batch, spec.min_trainers)
    micro_batches = batches + (spec.global_batch - batches) // longest.rows
    # Samples are put into other buckets only if the stated cost of those is lower.
    return _highest_rate(program) * longest.cost * micro_batches


def worst_step_seconds(model: Model, samples: SampleSource) -> float:
    """Estimate how many seconds this machine needs for the most expensive step that a job's program allows.

    One micro-batch is timed, and the time is scaled up to `worst_step_operations`. Call `measure_throughput` first, so
    that loading the kernels is not timed.
    """
    program = model.program
    sample = samples.draw_first(program.spec, 1)
    (bucket,) = program.buckets_of(sample)
    times: list[float] = []
    while len(times) < _TIMED_RUNS and sum(times) < MEASURE_SECONDS / 2:
        times.append(timeit.timeit(partial(model.gradient, sample), number=1))
    return min(times) * worst_step_operations(program) / program.gradient_operations(bucket.length)
