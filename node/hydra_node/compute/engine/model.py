"""Compute a job's gradients and validation scores in exact arithmetic, with the weights in one flat float32 vector."""

import math
import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Iterator
from contextlib import AbstractContextManager, nullcontext
from typing import NamedTuple, Self

import numpy as np
from blake3 import blake3

from hydra_node.allreduce.tensor.vectors import raw
from hydra_node.compute.data.samples import Samples, SampleSource
from hydra_node.compute.engine.manifest import MicroBatch, ProgramLayout
from hydra_node.compute.engine.program import Program
from hydra_node.compute.engine.state_cache import CachingExecutor, StateCache
from hydra_node.compute.exact import devices, execution
from hydra_node.compute.exact.execution_trace import TRACE_SIZE
from hydra_node.compute.exact.graph import Array
from hydra_node.compute.exact.guard import CardFault, GuardedExecutor, wrong_result
from hydra_node.compute.optim.optimizers import Vector, canonicalize
from hydra_node.errors import HydraError

MAX_THREAD_BYTES = 256 << 20
"""The most extra memory that a model may use for each thread after the first, to compute micro-batches in parallel.

If a micro-batch needs more, all threads work together on one micro-batch at a time. That is efficient too, because such
a large micro-batch has enough work for all of them.
"""
MIN_THREAD_OPERATIONS = 1 << 26
"""The fewest multiply-adds for which a micro-batch gets a thread of its own.

A smaller one takes less time than the Python code around it, which only one thread can run at a time.
"""
_SORTED_MICRO_BATCHES = 16  # read at once, so that samples of similar length can share a micro-batch


class GradientMismatchError(HydraError):
    """This machine computes another first gradient for a job than the sponsor did, so one of them computes wrongly."""


class Gradient(NamedTuple):
    """The result of a forward and backward pass over some samples.

    Attributes:
        vector: The flat float32 gradient, in the order of the trainable parameters, averaged over the samples.
        loss: The mean loss.
        trace: The execution trace, float32 of shape (TRACE_SIZE,): intermediate values that prove the work. It is never
            sent to other trainers.
    """

    vector: Vector
    loss: float
    trace: Vector


def empty_trace() -> Vector:
    """Return a new array of zeros, to which the execution traces (proofs of work) of micro-batches can be added."""
    return np.zeros(TRACE_SIZE, np.float32)


class Score(NamedTuple):
    """One sample's result: the `loss` summed over its `targets` (labels or tokens), and how many are `correct`."""

    loss: float
    correct: float
    targets: float


class Model(ABC):
    """Computes the gradients of a job's model, in this process or in a sandbox. It is not thread-safe.

    Attributes:
        program: The job's spec and the layout of its parameters and samples.
        parameters: The current trainable weights as a flat vector of shape (size,). They may be changed in place.
        size: The number of trainable parameters.
        threads: The CPU threads that a computation uses. Like the device, it never changes a result.
    """

    def __init__(self, program: ProgramLayout, parameters: Vector, threads: int) -> None:
        self.program = program
        self.parameters = parameters
        self.size = len(parameters)
        self.threads = threads

    @property
    @abstractmethod
    def device(self) -> str:
        """The device that currently computes the gradients, such as "cpu" or "cuda:0". It changes if a GPU fails."""

    @abstractmethod
    def gradient(self, samples: Samples) -> Gradient:
        """Return the gradient of the mean loss over `samples` at the current parameters.

        It is zero if there are no samples.
        """

    @abstractmethod
    def micro_gradient(self, batch: MicroBatch) -> Gradient:
        """Return one micro-batch's share of a batch's gradient, so that micro-batches can run in different places.

        `add_gradients` adds the shares up to exactly the bits that `gradient` gives for the whole batch.
        """

    def prepare(self, samples: Samples) -> None:  # noqa: B027  most models have nothing to prepare
        """Do now whatever part of a later `gradient` on these samples does not depend on the parameters, if any."""

    def on_cpu(self) -> AbstractContextManager[None]:
        """Return a context in which this model computes on the CPU, whatever its device."""
        return nullcontext()

    def reject_cards(self, error: execution.WrongResultError) -> None:  # noqa: B027  the CPU cannot be given up
        """Stop using this model's GPUs for good, because the caller has found the `error` in their result."""

    def vector(self) -> Vector:
        """Return a copy of the trainable parameters, as one flat float32 vector."""
        return self.parameters.copy()

    def load(self, parameters: Vector) -> None:
        """Replace the trainable parameters. Raises HydraError unless they have the shape (size,)."""
        if parameters.shape != (self.size,):
            raise HydraError(f"the parameter vector has shape {parameters.shape}", expected=f"({self.size},)")
        self.parameters[:] = parameters

    def cpu_seconds(self) -> float:
        """Return the CPU time used so far, in seconds, divided by the number of threads that the model computes with.

        Only differences are meaningful: call it before and after a computation to measure how long that kept each
        thread busy. The time for which a GPU was busy counts too.
        """
        if self.threads == 1:
            return time.thread_time()
        return time.process_time() / self.threads  # the calling thread's own clock would miss its helpers


class FlatModel(Model):
    """A `Model` that runs a job's graphs in this process, and not in a sandbox. Create it with `of`.

    Attributes:
        spare_bytes: The further memory that it may take to give each thread whole micro-batches. With too little, the
            threads share one micro-batch at a time, which is slower and gives the same bits.
    """

    program: Program

    def __init__(
        self, program: Program, parameters: Vector, executor: execution.Executor, threads: int, spare_bytes: int = 0
    ) -> None:
        super().__init__(program, parameters, threads)
        self.spare_bytes = spare_bytes
        self._executor = executor
        self._computing = executor.inner if isinstance(executor, CachingExecutor) else executor
        self._state = program.unflatten(parameters, "state/")

    @classmethod
    def of(
        cls,
        program: Program,
        device: str = "cpu",
        threads: int = 1,
        free_bytes: float = math.inf,
        states: StateCache | None = None,
    ) -> Self:
        """Load a job's initial weights into this process, and return a model that computes gradients with them.

        Args:
            program: The job's graphs and weights.
            device: "auto", "cpu", or cards such as "cuda:0". The CPU takes over from a card that fails.
            threads: The CPU threads to use.
            free_bytes: The memory that is left once the program is loaded. See `spare_memory`.
            states: Keeps the results of the model's frozen layers for each sample, which changes no bit.

        Raises:
            SelfTestError: This machine's arithmetic is wrong.
            HydraError: The weights do not match the graphs.
        """
        executor = load_executor(program, device, threads, states)
        return cls(program, program.read_parameters(), executor, threads, spare_memory(threads, free_bytes))

    @property
    def device(self) -> str:
        return self._computing.device

    def on_cpu(self) -> AbstractContextManager[None]:
        return self._computing.on_cpu() if isinstance(self._computing, GuardedExecutor) else nullcontext()

    def reject_cards(self, error: execution.WrongResultError) -> None:
        if isinstance(self._computing, GuardedExecutor):
            self._computing.reject_cards(error)

    def cpu_seconds(self) -> float:
        return super().cpu_seconds() + self._computing.device_seconds

    def gradient(self, samples: Samples) -> Gradient:
        if devices.is_gpu(self.device):
            return self._accumulate(list(self.program.micro_batches(samples)))
        batches = self.program.micro_batches(samples)
        buckets = self.program.buckets_of(samples) if self.threads > 1 else []
        # A sum of floats depends on its order, so each micro-batch's gradient is kept until all earlier ones are added.
        spare_bytes = self.spare_bytes - len(buckets) * self.parameters.nbytes
        operations = sum(self.program.gradient_operations(bucket.length) for bucket in buckets)
        if len(buckets) < 2 or spare_bytes < 0 or operations < len(buckets) * MIN_THREAD_OPERATIONS:
            return self._accumulate(batches)
        vectors = np.zeros((len(buckets), self.size), np.float32)
        runs = [self._gradient_run(batch, self._totals(vector)) for batch, vector in zip(batches, vectors, strict=True)]
        self._executor.accumulate_each(runs, spare_bytes)
        losses = [float(run.totals["loss"]) for run in runs]
        traces = [run.totals["trace"] for run in runs]
        return add_gradients(self.size, map(Gradient, vectors, losses, traces, strict=False))

    def micro_gradient(self, batch: MicroBatch) -> Gradient:
        return self._accumulate([batch])

    def prepare(self, samples: Samples) -> None:
        if isinstance(self._executor, CachingExecutor):
            self._executor.prepare(self._gradient_run(batch, {}) for batch in self.program.micro_batches(samples))

    def inputs(self, batch: MicroBatch) -> dict[str, Array]:
        """Return the arrays that a graph needs for one micro-batch: its samples, and views of the trainable weights.

        The frozen weights are not included, because the executor holds them.
        """
        return self._state | batch.inputs

    def score_each(self, samples: Samples) -> Iterator[Score]:
        """Yield the loss and the correct predictions of each sample at the current weights, shortest sample first."""
        batches = list(self.program.micro_batches(samples))
        graphs = [self.program.graphs[batch.bucket].evaluation for batch in batches]
        runs = [
            execution.GraphRun(graph, self.inputs(batch), execution.zero_totals(graph))
            for graph, batch in zip(graphs, batches, strict=True)
        ]
        self._executor.accumulate_each(runs, self.spare_bytes)
        for batch, (_, _, outputs) in zip(batches, runs, strict=True):
            for row in range(batch.samples):
                correct = float(outputs["correct"][row]) if "correct" in outputs else 0.0
                targets = float(outputs["targets"][row]) if "targets" in outputs else 1.0
                yield Score(float(outputs["loss"][row]), correct, targets)

    def _accumulate(self, batches: Iterable[MicroBatch]) -> Gradient:
        """Add up the gradients of `batches`. On a GPU they must be a list, which may be read again."""
        while True:
            device = self.device
            vector = np.zeros(self.size, np.float32)
            totals = self._totals(vector)
            self._executor.accumulate_in_order(self._gradient_run(batch, totals) for batch in batches)
            # Otherwise a card has been given up. What it has computed before that, such as frozen layers, may be wrong.
            if self.device == device:
                return Gradient(vector, float(totals["loss"]), totals["trace"])

    def _totals(self, vector: Vector) -> dict[str, Array]:
        """Return the arrays to which a gradient graph adds its outputs. The gradients are views of `vector`."""
        return self.program.unflatten(vector, "gradient/") | {"loss": np.zeros((), np.float32), "trace": empty_trace()}

    def _gradient_run(self, batch: MicroBatch, totals: dict[str, Array]) -> execution.GraphRun:
        return execution.GraphRun(self.program.graphs[batch.bucket].gradient, self.inputs(batch), totals)


def score_samples(model: FlatModel, samples: SampleSource) -> Iterator[Score]:
    """Yield a model's loss and correct predictions for each of the `samples`, which are read a few batches at a time.

    The scores do not come in the order of the samples.
    """
    for batch in samples.batches(_SORTED_MICRO_BATCHES * model.program.manifest.micro_batch):
        yield from model.score_each(batch)


def spare_memory(threads: int, free_bytes: float = math.inf) -> int:
    """Return the extra bytes that a model may use to compute a different micro-batch in each of its `threads`.

    That is faster than all threads working on one micro-batch, but each thread needs its own intermediate results. The
    result is MAX_THREAD_BYTES for each thread after the first, and at most half of `free_bytes`, the memory that is
    left once the job is loaded.
    """
    return int(min((threads - 1) * MAX_THREAD_BYTES, free_bytes / 2))


def device_for(program: ProgramLayout, requested: str, samples: int | None = None) -> str:
    """Return "cpu" if the `requested` device is "auto" and a job is too small for a GPU, and otherwise `requested`.

    `samples` is the number of samples to compute. The default is that of all the job's steps.
    """
    spec, buckets = program.spec, program.manifest.buckets
    typical = buckets[len(buckets) // 2]
    count = spec.steps * spec.global_batch if samples is None else samples
    return devices.for_work(requested, program.gradient_operations(typical.length), count / typical.rows)


def load_executor(
    program: Program,
    device: str,
    threads: int,
    states: StateCache | None = None,
    on_fault: Callable[[CardFault], None] = devices.report_fault,
) -> execution.Executor:
    """Load a job's frozen weights, and return an executor for its graphs; see `devices.tested_executor`."""
    frozen = program.read_frozen()
    device = device_for(program, device)
    cache_weights = program.manifest.cache_weights
    executor = devices.tested_executor(frozen, device, threads, cache_weights=cache_weights, on_fault=on_fault)
    return CachingExecutor(executor, frozen, states) if states and frozen else executor


def add_gradients(size: int, terms: Iterable[Gradient]) -> Gradient:
    """Add up the gradients of micro-batches, each of `size` elements, to the gradient of their whole batch.

    A sum of floats depends on its order, so the `terms` must come in the order of `ProgramLayout.micro_batches`.
    """
    vector = np.zeros(size, np.float32)
    loss = np.float32(0)
    trace = empty_trace()
    with np.errstate(all="ignore"):
        for term in terms:
            vector += term.vector
            # A Python float would add in 64 bits, and give other bits than an executor that adds to a float32 total.
            loss += np.float32(term.loss)
            trace += term.trace
    canonicalize(vector)
    canonicalize(trace)
    return Gradient(vector, float(loss), trace)


def confirm_on_cpu[T](model: Model, compute: Callable[[], T], is_expected: Callable[[T], bool]) -> T:
    """Return the result of `compute`, which uses `model`. If a GPU's result is not as expected, return the CPU's.

    A faulty card does not hit the expected bits by chance, so only a mismatch needs the CPU. If the CPU's result is the
    expected one, the model gives up its cards.
    """
    result = compute()
    if is_expected(result) or not devices.is_gpu(model.device):
        return result
    with model.on_cpu():
        result = compute()
    if is_expected(result):
        model.reject_cards(wrong_result("its gradient differs from the CPU's"))
    return result


def first_gradient(model: Model, samples: SampleSource) -> str:
    """Return the digest of a job's first gradient, by which machines check that they compute what the sponsor computed.

    It is the BLAKE3 hash, in hexadecimal, of the gradient of the first micro-batch of the job's first samples.

    Args:
        model: The job's model with its initial weights.
        samples: The job's training split.
    """
    program = model.program
    batch = samples.draw_first(program.spec, program.manifest.micro_batch)
    return blake3(raw(model.gradient(program.first_micro_batch(batch)).vector)).hexdigest()


def check_first_gradient(model: Model, samples: SampleSource, expected: str) -> None:
    """Check that this machine reproduces the sponsor's first gradient of a job, before any stake is risked on the job.

    Raises:
        GradientMismatchError: `first_gradient` does not give the `expected` digest, which the job's spec states.
    """
    computed = confirm_on_cpu(model, lambda: first_gradient(model, samples), expected.__eq__)
    if computed != expected:
        raise GradientMismatchError(
            f"the job's first gradient has the digest {computed[:16]} on this machine's CPU",
            expected=f"the sponsor's {expected[:16]}",
            remedy="either this machine or the sponsor's computes wrongly; run: hydra-node doctor",
        )
