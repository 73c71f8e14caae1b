"""Find how fast one core of this machine trains a job, with as little computing as gives a reliable figure.

A small model is timed. For a large one, a single micro-batch takes minutes, so its speed follows from its operations
and the time of its first gradient. A dry run without weights times one typical matrix of the model instead.
"""

import math
import time
import timeit
from collections import Counter
from collections.abc import Callable
from dataclasses import replace
from typing import NamedTuple

import numpy as np

from hydra_node.compute.data.samples import SampleSource
from hydra_node.compute.engine import profiler
from hydra_node.compute.engine.model import first_gradient
from hydra_node.compute.engine.program import Program
from hydra_node.compute.exact import backends
from hydra_node.compute.exact.builder import Builder, ValueKind, matmul
from hydra_node.compute.exact.weights import CompactWeight, Encoding, Frozen
from hydra_node.compute.spec import EngineSpec
from hydra_node.events import report_stage

UNKNOWN_GRADIENT = "0" * 64
"""The digest of the first gradient in a plan that has no weights."""
LONG_SECONDS = 15.0
"""The time of a first gradient beside which its preparations, such as compiling, hardly count."""
_COUNTED_SAMPLES = 512
_TIMED_TOKENS, _TIMED_ROWS, _TIMED_RUNS = 256, 1024, 3  # at most, for a fraction of a second in all


class Speed(NamedTuple):
    """What running a job's program on one core of this machine shows.

    Attributes:
        first_gradient: The digest that all trainers and cards must reproduce.
        samples_per_s: The throughput of training.
        worst_step_seconds: Returns the time of the costliest step, given the job's final spec.
    """

    first_gradient: str
    samples_per_s: float
    worst_step_seconds: Callable[[EngineSpec], float]


def measure_speed(program: Program, train: SampleSource) -> Speed:
    """Run a program as a trainer would on a CPU. Raises InsufficientMemoryError if it does not fit this machine."""
    report_stage("computing the first gradient")
    model = profiler.build_model_within_memory(program, vectors=0)
    started = time.thread_time()
    digest = first_gradient(model, train)
    seconds = time.thread_time() - started
    if seconds >= LONG_SECONDS:
        first = program.first_micro_batch(train.draw_first(program.spec, program.manifest.micro_batch))
        operations = sum(program.gradient_operations(each.length) for each in program.buckets_of(first))
        return _from_operations(program, train, operations / seconds, digest)

    def worst_step_seconds(spec: EngineSpec) -> float:
        model.program = replace(program, spec=spec)
        return profiler.worst_step_seconds(model, train)

    report_stage("timing the model on this computer")
    return Speed(digest, profiler.measure_throughput(model, train, is_warm=True), worst_step_seconds)


def predict_speed(program: Program, train: SampleSource) -> Speed:
    """Like `measure_speed`, but without running the program, which therefore needs no weights."""
    return _from_operations(program, train, _operations_per_second(program), UNKNOWN_GRADIENT)


def operations_per_sample(program: Program, train: SampleSource) -> float:
    """Return the mean multiply-adds of a training sample with its padding, if the fewest trainers share each step."""
    spec = program.spec
    share = min(math.ceil(spec.global_batch / spec.min_trainers), _COUNTED_SAMPLES)
    samples = train.draw_first(spec, share * (_COUNTED_SAMPLES // share))
    shares = map(samples.take, np.arange(len(samples)).reshape(-1, share))
    lengths = [bucket.length for each in shares for bucket in program.buckets_of(each)]
    return sum(map(program.gradient_operations, lengths)) / len(samples)


def _operations_per_second(program: Program) -> float:
    """Time a forward and a backward product with the kind of matrix that holds most of a program's weights.

    The speed depends on its shape, on its encoding and on the tokens in a micro-batch, but not on its values.
    """
    manifest = program.manifest
    matrices = [(each.shape, each.encoding) for each in manifest.frozen if each.name.startswith("state/")]
    matrices += [(each.shape, Encoding.FLOAT32) for each in manifest.parameters]
    elements = Counter[tuple[int, int, Encoding]]()
    for shape, encoding in matrices:
        elements[min(math.prod(shape[:1]), _TIMED_ROWS), math.prod(shape[1:]), encoding] += math.prod(shape)
    [((rows, width, encoding), _)] = elements.most_common(1)
    weight: Frozen = np.zeros((rows, width), np.float32)
    if encoding is not Encoding.FLOAT32:
        weight = CompactWeight.of_buffer(
            encoding, np.zeros(encoding.nbytes(rows * width), np.uint8).data, (rows, width)
        )
    usual = manifest.buckets[0]
    tokens = min(usual.rows * usual.length or _TIMED_TOKENS, _TIMED_TOKENS)

    builder = Builder()
    matrix = builder.input("weight", ValueKind.FLOAT, (rows, width)).reshape((1, rows, width))
    forward = matmul(builder.input("tokens", ValueKind.FLOAT, (1, tokens, width)), matrix)
    graph = builder.finish({"result": matmul(forward, matrix.move(1, 2)).sum([2])})
    executor = backends.executor({"weight": weight}, cache_weights=manifest.cache_weights)
    inputs = {"tokens": np.ones((1, tokens, width), np.float32)}
    # The first run also prepares, so the fastest counts.
    seconds = min(timeit.repeat(lambda: executor.run(graph, inputs), number=1, repeat=_TIMED_RUNS))
    return graph.operations / seconds


def _from_operations(program: Program, train: SampleSource, operations_per_s: float, digest: str) -> Speed:
    def worst_step_seconds(spec: EngineSpec) -> float:
        return profiler.worst_step_operations(replace(program, spec=spec)) / operations_per_s

    return Speed(digest, operations_per_s / operations_per_sample(program, train), worst_step_seconds)
