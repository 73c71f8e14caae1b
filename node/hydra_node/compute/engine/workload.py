"""A trainer's work in each step of a paid job: it plans the step, computes its gradient, and applies the sum.

The all-reduce calls `plan`, `contribute` and `apply` of a `TrainingWorkload` in turn. Between the last two, while
the gradients are exchanged, the trainer downloads the samples that it expects next, and runs their frozen layers.
"""

import asyncio
import logging
import math
import statistics
import sys
import threading
import time
from collections.abc import Callable, Mapping
from concurrent.futures import CancelledError, Future, ThreadPoolExecutor
from dataclasses import dataclass
from functools import partial
from typing import NamedTuple, Self

import numpy as np

from hydra_node.allreduce.core.record import Ranges
from hydra_node.allreduce.core.workload import CommittedStep, Contribution
from hydra_node.allreduce.tensor.codec import quantize, rounding_key
from hydra_node.batching.telemetry import Telemetry
from hydra_node.compute.data.sampler import Sampler
from hydra_node.compute.data.sampler_state import InvalidPlanError, Range, count_positions
from hydra_node.compute.data.samples import Samples, SampleSource
from hydra_node.compute.engine.contribution import attachment, contribution
from hydra_node.compute.engine.model import Gradient, Model
from hydra_node.compute.engine.shares import SampleCosts, SamplePlanner, SamplerPlanValidator
from hydra_node.compute.engine.state import InvalidStateError, TrainState
from hydra_node.compute.engine.throttle import Throttle
from hydra_node.compute.exact.execution import CPU, cancellation_check
from hydra_node.compute.spec import vector_format
from hydra_node.errors import HydraError

# Windows counts CPU time in ticks of 16 ms. Most short measurements are then zero, and only their mean is right.
_MIN_MEASURED_SECONDS = 0.1 if sys.platform == "win32" else 0.0
_LOOKAHEAD_PIECES = 8

_log = logging.getLogger(__name__)


class ComputeTiming(NamedTuple):
    """When a trainer computed one step's gradient, in Unix time, and the `cpu` seconds per thread that this took.

    The CPU time excludes pauses and the time that other programs had the processor.
    """

    started: float
    ended: float
    cpu: float


@dataclass(frozen=True, slots=True)
class StepReport:
    """What one trainer reports to its user after a training step has been committed and applied.

    Attributes:
        step: The index of the step.
        loss: The loss on this trainer's own samples, or None if it computed none.
        me: This trainer's peer ID.
        shares: The number of samples that were assigned to each peer.
        contributors: The peers whose gradients were included.
        samples: The number of samples in the included gradients.
        credited: The number of samples that this trainer has contributed to the whole job so far.
        seconds: The time since the previous step was applied.
        digest: The digest of the training state after the step.
        timing: When this trainer computed its gradient, or None if it computed none.
    """

    step: int
    loss: float | None
    me: str
    shares: dict[str, int]
    contributors: tuple[str, ...]
    samples: int
    credited: int
    seconds: float
    digest: bytes
    timing: ComputeTiming | None


RemoteGradient = Callable[[int, Model, Samples], Gradient]
"""A function that computes a gradient with the help of other devices, given the step, the model and the samples."""


@dataclass(frozen=True, slots=True)
class WorkerOptions:
    """The device on which a trainer computes gradients, and the limits on what it may use of its machine.

    Attributes:
        cpu_limit: The fraction of each thread's core to use, in (0, 1]. It is enforced by pausing between
            micro-batches.
        device: Where gradients are computed: "auto", "cpu", or cards such as "cuda:0,cuda:1".
        memory_limit: The maximum resident memory in bytes, including the sandbox. A larger job is refused.
        threads: The CPU threads that compute gradients.
        remote: Computes a step's gradient with the help of other devices, such as browsers.
    """

    cpu_limit: float = 1.0
    device: str = CPU
    memory_limit: int | None = None
    threads: int = 1
    remote: RemoteGradient | None = None

    def __post_init__(self) -> None:
        if not 0.0 < self.cpu_limit <= 1.0:
            raise HydraError(f"invalid CPU limit {self.cpu_limit}", expected="above 0, at most 1")
        if self.threads < 1:
            raise HydraError(f"invalid number of threads {self.threads}", expected="at least 1")


class TrainingWorkload:
    """One trainer's side of a paid job: computes gradients for the all-reduce, and applies the steps that it commits.

    It implements the all-reduce's `Workload`. Use it as a context manager, since it owns the thread in which gradients
    and optimizer steps run, to keep the event loop responsive.

    Args:
        model: A newly loaded model, with the job's initial weights.
        samples: The job's training split.
        me: This trainer's peer ID.
        options: The device and the resource limits.
        observer: Receives a report of each committed step on the event loop, so it must not block.

    Attributes:
        training: The current training state.
        swarm: The ID of the group of trainers that it works in, which its proofs of work (execution hashes) cover.
        omitted: The number of samples that it has computed for steps that were committed without them.
        on_applied: Called in the worker thread with each committed step and the state after it.
    """

    def __init__(
        self,
        model: Model,
        samples: SampleSource,
        me: str,
        *,
        options: WorkerOptions | None = None,
        observer: Callable[[StepReport], None] = lambda _report: None,
    ) -> None:
        self.program = program = model.program
        self.spec = spec = program.spec
        self._format = vector_format(spec)
        self._samples = samples
        self._me = me
        self._options = options or WorkerOptions()
        self._closed = threading.Event()
        self._observer = observer
        self._sampler = Sampler(spec.seed, len(samples))
        costs = SampleCosts.of(program)
        self._planner = SamplePlanner(spec.shares, spec.global_batch, program.manifest.granularity, costs)
        self._model = model
        self.training = TrainState.start(spec, self._model)
        self.swarm = b""
        self.omitted = 0
        self.on_applied: Callable[[CommittedStep, TrainState], None] = lambda _committed, _state: None
        self._loss: float | None = None  # of this step's local batch, once it has been computed
        self._timing: ComputeTiming | None = None
        self._applied_at = time.perf_counter()
        self._apply_seconds = self._overhead_seconds = self._fetch_seconds = 0.0
        self._state_lock = threading.Lock()
        self._thread = ThreadPoolExecutor(1, thread_name_prefix="training")
        # A thread of its own, so that a step is applied at once, even while a slow machine prepares a long clip.
        self._lookahead = ThreadPoolExecutor(1, thread_name_prefix="lookahead")
        self._model_lock = threading.Lock()
        self._next_step_began = threading.Event()
        self._preparing: Future[None] | None = None
        self._prepared: list[Range] = []  # since the last gradient
        self._has_frozen_layers = program.frozen_share() > 0
        self._fetches = False

    def __enter__(self) -> Self:
        self._thread.submit(self._warm_up)
        return self

    def __exit__(self, *_: object) -> None:
        self.stop_computing()
        self._thread.shutdown(wait=True, cancel_futures=True)
        self._lookahead.shutdown(wait=False, cancel_futures=True)  # its download needs the event loop

    def stop_computing(self) -> None:
        """Cancel the gradient that is being computed, after its current micro-batch, and all later gradients.

        Committed steps can still be applied afterwards.
        """
        self._closed.set()
        self._next_step_began.set()

    @property
    def constraints(self) -> SamplerPlanValidator:
        """The checks for the next step: the length of its vectors, and that it assigns only pending samples."""
        return SamplerPlanValidator(len(self.training.parameters), self.training.sampler_state, self.spec.global_batch)

    def plan(self, step: int, members: tuple[str, ...], telemetry: Mapping[str, Telemetry]) -> dict[str, Ranges]:
        """Divide the next step's samples among the `members`, by the job's batch policy and their timing reports."""
        self._expect(step)
        return self._planner.plan(self.training.sampler_state, members, telemetry)

    async def fetch(self, ranges: Ranges) -> None:
        """Download the samples at the positions `ranges` in advance, so that `contribute` finds them on disk.

        The time is reported as overhead, so a slow download does not count as slow computation.
        """
        started = time.perf_counter()
        self._fetches = True
        self._next_step_began.set()
        # Not in the training thread: `__exit__` waits for that one, and blocks the event loop that downloads.
        await asyncio.to_thread(self._samples.draw, self._sampler, ranges)
        self._fetch_seconds = time.perf_counter() - started

    async def contribute(self, step: int, ranges: Ranges) -> Contribution:
        """Compute the quantized gradient for the samples at `ranges`, with its loss, proof of work and timing.

        Raises:
            InvalidPlanError: The samples are not waiting to be trained on, so the work would not be paid.
        """
        self._expect(step)
        sampler_state = self.training.sampler_state
        if not sampler_state.is_pending(ranges, self.spec.global_batch):
            raise InvalidPlanError(
                f"step {step} assigns unavailable ranges {ranges[:4]}",
                expected=f"pending positions (cursor at {sampler_state.cursor})",
            )

        started = time.perf_counter()
        count = count_positions(ranges)
        self._next_step_began.set()
        computed, timing = await self._in_thread(partial(self._compute, ranges))
        if count:
            self._loss = computed.loss
            self._timing = timing

        self._planner.note_prepared(self._me, tuple(self._prepared))
        self._prepared.clear()
        telemetry = self._telemetry(ranges, time.perf_counter() - started)
        expected = self._planner.foresee(sampler_state, self._me, ranges)
        if expected and (self._has_frozen_layers or self._fetches) and step + 1 < self.spec.steps:
            self._look_ahead(expected)
        attached = attachment(computed, self.swarm, step, self._me)
        return Contribution(computed.vector, count, telemetry, attached, is_quantized=True)

    def gradient(self, model: Model, samples: Samples, step: int) -> Gradient:
        """Compute the gradient of this trainer's samples in the worker thread.

        `model` holds the parameters before `step`.

        A subclass may compute it elsewhere, but validators confiscate stake for any result that differs in one bit.
        """
        remote = self._options.remote
        if remote is None:
            return contribution(model, samples)
        return contribution(model, samples, partial(remote, step, model))

    def _look_ahead(self, ranges: Ranges) -> None:
        """Begin to prepare the samples at `ranges`, which this trainer expects in the next step."""
        if self._preparing is not None and self._preparing.done():
            self._preparing.result()  # raises what has gone wrong, such as a job that exceeds its limits
        self._next_step_began = threading.Event()
        self._preparing = self._lookahead.submit(self._prepare, ranges, self._next_step_began)

    def _prepare(self, ranges: Ranges, is_late: threading.Event) -> None:
        """Download the samples at `ranges` and run their frozen layers, piece by piece, until it `is_late` for that."""
        model = self._model
        # The next step waits for the piece that has been begun.
        size = 1 if self._has_frozen_layers else math.ceil(count_positions(ranges) / _LOOKAHEAD_PIECES)
        for piece in ((at, min(at + size, stop)) for start, stop in ranges for at in range(start, stop, size)):
            if is_late.is_set():
                return
            try:
                samples = self._samples.draw(self._sampler, [piece])
            except HydraError as error:  # whoever gets these samples meets the same error, and reports it
                _log.debug("cannot fetch the samples %s in advance: %s", piece, error)
                return
            with self._model_lock:
                if self._has_frozen_layers and not is_late.is_set():
                    pause = partial(self._pause, Throttle.start(self._options.cpu_limit, model.cpu_seconds))
                    cancellation_check.set(pause)
                    model.prepare(samples)
                    self._prepared.append(piece)
                    pause(is_last=True)

    def _telemetry(self, ranges: Ranges, spent: float) -> Telemetry:
        """Describe the contribution for `ranges`, which took `spent` seconds, so that the leader can size the next.

        A small batch must not look slow, or it would shrink further. Fixed costs are therefore reported apart.
        """
        if not count_positions(ranges):
            return Telemetry(0, 0.0, overhead_seconds=self._apply_seconds + spent)
        overhead = min(self._overhead_seconds / self._options.cpu_limit, spent / 2)
        work = self._planner.work(ranges, self._me)
        return Telemetry(work, spent - overhead, overhead_seconds=self._apply_seconds + self._fetch_seconds + overhead)

    async def apply(self, committed: CommittedStep) -> bytes:
        """Take the optimizer step for a committed step's aggregated gradient, and return the new state's digest."""
        self._expect(committed.step)
        applying = asyncio.create_task(self._apply_and_report(committed))
        try:
            return await asyncio.shield(applying)
        except asyncio.CancelledError:
            await applying  # the step still reaches the journal and is paid, so it must be reported too
            raise

    async def _apply_and_report(self, committed: CommittedStep) -> bytes:
        started = time.perf_counter()
        digest = await self._in_thread(lambda: self._apply(committed))
        now = time.perf_counter()
        self._apply_seconds = now - started
        self._planner.note_committed(committed.record.ranges, committed.record.contributors)
        if self._loss is not None and self._me not in committed.record.contributors:
            self.omitted += count_positions(committed.record.ranges.get(self._me, ()))
        self._observer(self._report(committed, digest, now - self._applied_at))
        self._loss = self._timing = None
        self._applied_at = now
        return digest

    async def state(self) -> tuple[int, memoryview]:
        """Return the number of the next step and the serialized training state, for a peer that is catching up.

        It does not wait for a gradient that is being computed.
        """
        return await asyncio.to_thread(self._copy)

    async def restore(self, step: int, state: memoryview) -> bytes:
        """Replace the training state with a serialized one that a peer has sent, and return the new state's digest.

        Raises:
            InvalidStateError: The data is malformed, or is not the state just before `step`.
        """
        restored = await self._in_thread(lambda: TrainState.from_bytes(self.program, state))
        if restored.step != step:
            raise InvalidStateError(f"received a state for step {restored.step}", expected=f"step {step}")
        return await self.resume(restored)

    async def resume(self, state: TrainState) -> bytes:
        """Replace the training state with `state`, which may be earlier than the current one, and return its digest."""

        def replace() -> bytes:
            self.training = state
            return state.digest()

        self._loss = self._timing = None
        # In the worker thread, because a step whose task was canceled may still be running there.
        return await self._in_thread(replace)

    def _copy(self) -> tuple[int, memoryview]:
        # A step whose task was canceled may still be running.
        with self._state_lock:
            return self.training.step, self.training.to_bytes()

    def _warm_up(self) -> None:
        """Load the kernels, then measure what a contribution costs apart from its micro-batches."""
        samples = self._samples.draw_first(self.spec, 1)
        self._model.gradient(samples)
        no_samples = samples.take(np.arange(0))
        times: list[float] = []
        while len(times) < 3 or sum(times) < _MIN_MEASURED_SECONDS:
            # CPU time, because load during this one measurement would otherwise cost the trainer samples in every step.
            started = self._model.cpu_seconds()
            self._model.load(self.training.parameters)
            computed = contribution(self._model, no_samples)
            quantize(computed.vector, self._format.codec, 0)
            times.append(self._model.cpu_seconds() - started)
        self._overhead_seconds = statistics.mean(times) if _MIN_MEASURED_SECONDS else min(times)

    def _compute(self, ranges: Ranges) -> tuple[Gradient, ComputeTiming]:
        with self._model_lock:
            return self._compute_alone(ranges)

    def _compute_alone(self, ranges: Ranges) -> tuple[Gradient, ComputeTiming]:
        step = self.training.step
        model = self._model
        started = time.time()
        cpu_started = model.cpu_seconds()
        pause = partial(self._pause, Throttle.start(self._options.cpu_limit, model.cpu_seconds))

        samples = self._samples.draw(self._sampler, ranges)
        model.load(self.training.parameters)
        # Closing must wait neither for a long gradient nor for other devices. Applying a step is never cut short.
        previous = cancellation_check.set(pause)
        try:
            computed = self.gradient(model, samples, step)
        finally:
            cancellation_check.reset(previous)
        quantized = quantize(computed.vector, self._format.codec, rounding_key(step, ranges))
        if ranges:
            pause(is_last=True)
        return computed._replace(vector=quantized), ComputeTiming(
            started, time.time(), model.cpu_seconds() - cpu_started
        )

    def _pause(self, throttle: Throttle, *, is_last: bool = False) -> None:
        if self._closed.wait(throttle.pause_seconds(is_last=is_last)):
            raise CancelledError

    def _apply(self, committed: CommittedStep) -> bytes:
        record = committed.record
        training = self.training
        sampler_state = training.sampler_state.after(record.ranges, record.contributors, self.spec.global_batch)
        with self._state_lock:
            training.apply(committed.vector, sampler_state)
        self.on_applied(committed, training)
        return training.digest()

    def _report(self, committed: CommittedStep, digest: bytes, seconds: float) -> StepReport:
        record = committed.record
        return StepReport(
            step=record.step,
            loss=self._loss,
            me=self._me,
            shares={peer: count_positions(ranges) for peer, ranges in record.ranges.items()},
            contributors=record.contributors,
            samples=sum(record.samples),
            credited=self.training.sampler_state.credited.get(self._me, 0),
            seconds=seconds,
            digest=digest,
            timing=self._timing,
        )

    def _expect(self, step: int) -> None:
        if step != self.training.step:
            raise HydraError(f"step {step} was requested out of order", expected=f"step {self.training.step}")

    async def _in_thread[T](self, work: Callable[[], T]) -> T:
        working = asyncio.get_running_loop().run_in_executor(self._thread, work)
        # A pause abandons a step, and closing then ends its work with an exception, which asyncio would log as lost.
        working.add_done_callback(lambda done: done.cancelled() or done.exception())
        # Shielded so that a canceled step still completes and the state stays consistent.
        return await asyncio.shield(working)
