"""The collective's workload for a training spec: plan, compute and apply each step."""

import asyncio
import contextlib
import logging
import threading
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import CancelledError, ThreadPoolExecutor
from dataclasses import dataclass
from functools import partial
from typing import NamedTuple, Protocol, Self, TypeVar

from hydra_node.batching.telemetry import Telemetry
from hydra_node.collective.member import Member
from hydra_node.collective.protocol import certificate as certificates
from hydra_node.collective.protocol import record as records
from hydra_node.collective.protocol.log import Entry
from hydra_node.collective.protocol.record import Ranges, ViewRecord
from hydra_node.collective.protocol.workload import CommittedStep, Contribution
from hydra_node.collective.tensor.packing import quantize, rounding_key
from hydra_node.collective.tensor.vectors import from_bytes
from hydra_node.curves import Evaluation, StepMetrics, to_fixed
from hydra_node.errors import HydraError
from hydra_node.training.config.spec import vector_format
from hydra_node.training.data.sampler import Sampler
from hydra_node.training.data.sampler_state import InvalidPlanError, length
from hydra_node.training.data.samples import Samples, SampleSource
from hydra_node.training.engine.compute import FlatModel, Gradient, cancellation_check, model_errors, single_threaded
from hydra_node.training.engine.diloco import contribution, inner_batches, local_batch, typical_share
from hydra_node.training.engine.evaluate import EvalResult, evaluate_batch
from hydra_node.training.engine.planner import Planner, SamplerPlanValidator
from hydra_node.training.engine.profiler import build_model_within_memory
from hydra_node.training.engine.self_audit import SelfAudit
from hydra_node.training.engine.state import InvalidStateError, TrainState
from hydra_node.training.journal.journal import InvalidJournalError, Journal, JournalEntry, JournalView
from hydra_node.training.optim.optimizers import Vector
from hydra_node.training.tasks.base import Loss, Task

MAX_LOCAL_OVERHEAD = 0.9  # of the time that a contribution of local steps takes
EVALUATION_SPLIT = 4  # evaluation batches per inner batch

_T = TypeVar("_T")
_log = logging.getLogger(__name__)


class StepMismatchError(HydraError):
    """A step was requested out of order."""


class InvalidLimitError(HydraError):
    """The CPU limit is out of range."""


class Timing(NamedTuple):
    """A computation's start and end in Unix time, and its thread's CPU seconds, which exclude other load."""

    started: float
    ended: float
    cpu: float


@dataclass(frozen=True, slots=True)
class StepReport:
    """This member's report of a committed step.

    `loss` is its local batch's, or None without one. `shares` maps peers to local batch sizes, and `contributors` are
    the peers that delivered. `credited` is this member's cumulative sample count, and `seconds` the time since the
    previous step. `expected`, set only on the leader, is each member's predicted time in seconds. `timing` is that of
    the local batch.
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
    expected: dict[str, float]
    timing: Timing | None


class FaultInjector(Protocol):
    """Hooks through which tests and devnets override a worker's behavior."""

    def member_class(self) -> type[Member]: ...
    def pause(self, step: int) -> float: ...
    def learn(self, average: Vector) -> None: ...
    def contribution(self, model: FlatModel, samples: SampleSource, step: int) -> Gradient: ...


RemoteGradient = Callable[[int, FlatModel, Samples], Gradient]


@dataclass(frozen=True, slots=True)
class WorkerOptions:
    """Resource limits and device of a worker.

    Attributes:
        cpu_limit: Fraction of one CPU core to use, in (0, 1]; enforced by sleeping after each computation.
        adversary: Injects faults. For tests and development networks only.
        device: Torch device that computes gradients, or "auto".
        memory_limit: Maximum resident memory of the process in bytes; enforced by reducing the micro-batch size.
        self_audit: Whether to check each gradient against crafted weights, for two to three times the computation.
        remote: Computes a step's gradient with the help of other devices, given the step, the model and the samples.
    """

    cpu_limit: float = 1.0
    adversary: FaultInjector | None = None
    device: str = "cpu"
    memory_limit: int | None = None
    self_audit: bool = False
    remote: RemoteGradient | None = None

    def __post_init__(self) -> None:
        if not 0.0 < self.cpu_limit <= 1.0:
            raise InvalidLimitError(f"invalid CPU limit {self.cpu_limit}", expected="above 0, at most 1")

    def pause_after(self, busy: float) -> float:
        """Return the seconds to sleep after `busy` seconds of computation."""
        return busy * (1.0 / self.cpu_limit - 1.0)


Observer = Callable[[StepReport], None]  # called for each committed step; must not block


class TrainingWorkload:
    """`Workload` that trains a task on `samples`. Use it as a context manager, since it owns a worker thread.

    Gradient computation, optimizer steps and journal writes run in that thread to keep the event loop responsive.
    `computed` counts the samples of its contributions, whether committed or not. The caller may set `evaluation`,
    which is journaled with the following steps.
    """

    def __init__(
        self,
        task: Task,
        samples: SampleSource,
        me: str,
        *,
        options: WorkerOptions | None = None,
        journal: Journal | None = None,
        observer: Observer | None = None,
        rollbacks: int = 0,
    ) -> None:
        self.spec = spec = task.spec
        self.lineage: Callable[[], Sequence[Entry]] = tuple
        self._format = vector_format(spec)
        self._samples = samples
        self._me = me
        self._options = options or WorkerOptions()
        self._journal = journal
        self._journal_failed = self._closed = False
        self._observer = observer
        self._sampler = Sampler.after_rollbacks(spec.seed, len(samples), rollbacks)
        self._planner = Planner(spec.shares, spec.global_batch)
        self._model = build_model_within_memory(task, samples, self._options.device, self._options.memory_limit)
        self._self_audit = SelfAudit(self._model)
        self.training = TrainState.start(spec, self._model)
        self.computed = 0
        self.evaluation: Evaluation | None = None
        self._digest = b""
        self._losses: dict[int, float] = {}
        self._timings: dict[int, Timing] = {}
        self._contributed_at = self._applied_at = time.monotonic()
        self._wait_seconds = self._apply_seconds = self._overhead_seconds = 0.0
        self._state_lock = threading.Lock()
        self._thread = ThreadPoolExecutor(1, thread_name_prefix="training", initializer=single_threaded)

    def __enter__(self) -> Self:
        self._thread.submit(self._warm_up)
        return self

    def __exit__(self, *_: object) -> None:
        self._closed = True
        self._thread.shutdown(wait=True, cancel_futures=True)

    @property
    def constraints(self) -> SamplerPlanValidator:
        return SamplerPlanValidator(len(self.training.parameters), self.training.sampler_state, self.spec.global_batch)

    def plan(self, step: int, members: tuple[str, ...], telemetry: Mapping[str, Telemetry]) -> dict[str, Ranges]:
        """Partition the next global batch using the spec's policy and the members' telemetry."""
        self._expect(step)
        return self._planner.plan(self.training.sampler_state, members, telemetry)

    async def contribute(self, step: int, ranges: Ranges) -> Contribution:
        """Compute the quantized (pseudo-)gradient over `ranges`; raise InvalidPlanError if they are not pending."""
        self._expect(step)
        if not self.training.sampler_state.is_pending(ranges, self.spec.global_batch):
            raise InvalidPlanError(
                f"step {step} assigns unavailable ranges {ranges[:4]}",
                expected=f"pending positions (cursor at {self.training.sampler_state.cursor})",
            )
        started = time.monotonic()
        count = length(ranges)
        computed, timing = await self._in_thread(lambda: _timed(lambda: self._compute(ranges, self._options.remote)))
        if count:
            await self._in_thread(lambda: self._save_contribution(step, computed.vector))
            await asyncio.sleep(self._options.pause_after(timing.cpu))
            if self._options.adversary is not None:
                await asyncio.sleep(self._options.adversary.pause(step))
            self._losses, self._timings = {step: computed.loss}, {step: timing}
            self.computed += count
        self._contributed_at = time.monotonic()
        spent = self._contributed_at - started
        fixed = self._overhead_seconds * len(inner_batches(self.spec, count))
        # Fixed cost that is reported as compute time makes a small batch look slow, so that it shrinks further.
        most = MAX_LOCAL_OVERHEAD * spent if self.spec.local else spent / 2
        slowdown = spent / timing.cpu if self.spec.local and timing.cpu else 1 / self._options.cpu_limit
        overhead = min(fixed * slowdown, most) if count else spent
        return Contribution(
            computed.vector,
            count,
            Telemetry(count, spent - overhead, self._wait_seconds, self._apply_seconds + overhead),
        )

    async def apply(self, committed: CommittedStep) -> bytes:
        """Apply and journal a committed step, and return the new state digest."""
        self._expect(committed.step)
        started = time.monotonic()
        self._digest = await self._in_thread(lambda: self._apply(committed))
        now = time.monotonic()
        self._apply_seconds = now - started
        self._wait_seconds = now - self._contributed_at
        if self._observer is not None:
            self._observer(self._report(committed, now - self._applied_at))
        # Another member may plan the next step.
        self._planner.expected = {}
        self._applied_at = now
        return self._digest

    async def snapshot(self) -> tuple[int, Vector]:
        """Return the next step and a copy of the parameters. Safe to call during a step."""
        return await self._in_thread(lambda: (self.training.step, self.training.parameters.copy()))

    async def evaluate(self, parameters: Vector, samples: SampleSource) -> EvalResult:
        """Evaluate `parameters` on the training model, one micro-batch at a time so that steps can run in between."""
        size = self._model.micro_batch_size
        if self.spec.local:  # it then runs during the all-reduces, each of which may have to wait for a few batches
            size = min(size, max(1, typical_share(self.spec) // self.spec.inner_steps // EVALUATION_SPLIT))
        batches, losses = samples.batches(size), []

        def next_loss() -> Loss | None:
            if (batch := next(batches, None)) is None:
                return None
            self._model.load(parameters)
            return evaluate_batch(self._model, batch)

        while loss := await self._in_thread(next_loss):
            losses.append(loss)
        return EvalResult.of(losses)

    async def state(self) -> tuple[int, memoryview]:
        """Return the next step and the serialized state, without waiting for a running gradient computation."""
        return await asyncio.to_thread(self._copy)

    async def restore(self, step: int, state: memoryview) -> bytes:
        """Load a state saved before `step` and return its digest; raise InvalidStateError for any other state."""
        restored = await self._in_thread(lambda: TrainState.from_bytes(self.spec, state))
        if restored.step != step:
            raise InvalidStateError(f"received a state for step {restored.step}", expected=f"step {step}")
        self.training = restored
        self._digest = await self._in_thread(restored.digest)
        return self._digest

    @contextlib.contextmanager
    def frozen(self) -> Iterator[TrainState]:
        """Hold off optimizer steps, but not gradient computations, while the state is read. Blocking."""
        with self._state_lock:
            yield self.training

    def _copy(self) -> tuple[int, memoryview]:
        # A step whose task was canceled may still be running.
        with self.frozen() as state:
            return state.step, state.to_bytes()

    def _warm_up(self) -> None:
        """Warm up torch, then measure the fixed overhead of a gradient computation."""
        self._compute(((0, min(self.spec.global_batch, self._model.micro_batch_size, 32)),))
        # CPU time, because load during this one measurement would otherwise cost the trainer samples in every step.
        self._overhead_seconds = min(_timed(lambda: self._compute(((0, 1),)))[1].cpu for _ in range(3))

    @model_errors()
    def _compute(self, ranges: Ranges, remote: RemoteGradient | None = None) -> Gradient:
        samples = local_batch(self.spec, self._samples, self._sampler, ranges)
        step, adversary = self.training.step, self._options.adversary
        self._model.load(self.training.parameters)
        if remote:  # closing must not wait for other devices
            cancellation_check.set(self._require_open)
        honest = partial(contribution, gradient=remote and partial(remote, step, self._model))
        vector, loss = (adversary.contribution if adversary else honest)(self._model, samples, step)
        if self._options.self_audit and not (adversary or remote):
            vector = self._self_audit.confirm(samples, vector, step)
        return Gradient(quantize(vector, self._format.codec, rounding_key(step, ranges)), loss)

    def _require_open(self) -> None:
        if self._closed:
            raise CancelledError

    def _save_contribution(self, step: int, vector: Vector) -> None:
        """Keep a contribution, because the swarm may commit it after this trainer is killed or disconnected."""
        if self._journal is not None:
            self._digest = self._digest or self.training.digest()
            with contextlib.suppress(OSError):  # `_write` reports a full disk
                self._journal.unconfirmed.save(step, self._digest, self._format.pack(vector))

    def _apply(self, committed: CommittedStep) -> bytes:
        record, training = committed.record, self.training
        before = self._digest or training.digest()
        sampler_state = training.sampler_state.after(record.ranges, record.contributors, self.spec.global_batch)
        with self._state_lock:
            training.apply(committed.vector, sampler_state)
        if self._options.adversary is not None:
            self._options.adversary.learn(committed.vector)
        after = training.digest()
        if self._journal is not None:
            entry = JournalEntry(
                step=record.step,
                record=committed.record_bytes,
                certificate=committed.certificate_bytes,
                contribution=self._format.pack(from_bytes(committed.contribution)),
                result=self._format.pack(committed.vector),
                pre_digest=before,
                post_digest=after,
                metrics=StepMetrics(to_fixed(self._losses.get(record.step)), self.evaluation),
            )
            # A restarted trainer may replay a step that includes a contribution of its previous process.
            complete = bool(committed.contribution) or self._me not in record.contributors
            samples = length(record.ranges.get(self._me, ())) if committed.contribution else 0
            self._write(self._journal, entry, samples, complete=complete)
        return after

    def _write(self, journal: Journal, entry: JournalEntry, samples: int, *, complete: bool) -> None:
        """Append a step to the journal. Training continues if the write fails."""
        try:
            self._journal_views(journal)
            journal.append(entry, samples)
            if complete:
                journal.unconfirmed.discard(entry.step)
            self._journal_failed = False
        except InvalidJournalError as error:
            # A majority can fork the log. Exiting would leave this trainer's earlier evidence unavailable.
            _log.warning("step %d is not posted and not paid: %s", entry.step, error)
        except OSError as error:
            if not self._journal_failed:
                _log.warning(
                    "cannot write the journal (%s): training continues, but steps from %d on are not posted "
                    "and not paid until writes succeed again. Free up disk space",
                    error,
                    entry.step,
                )
            self._journal_failed = True
            journal.mark_missed(entry.step)

    def _journal_views(self, journal: Journal) -> None:
        lineage = self.lineage()
        if lineage:
            journal.reset_if_restarted(records.encode(lineage[0].record))
        for entry in lineage:
            view = entry.record
            if not isinstance(view, ViewRecord) or view.next.number <= journal.last_view:
                continue
            if view.takes_over:
                journal.roll_back(view.step)
            record, certificate = records.encode(view), certificates.encode(entry.certificate)
            journal.append_view(JournalView(view.next.number, record, certificate))

    def _report(self, committed: CommittedStep, seconds: float) -> StepReport:
        record = committed.record
        return StepReport(
            step=record.step,
            loss=self._losses.get(record.step),
            me=self._me,
            shares={peer: length(ranges) for peer, ranges in record.ranges.items()},
            contributors=record.contributors,
            samples=sum(record.samples),
            credited=self.training.sampler_state.credited.get(self._me, 0),
            seconds=seconds,
            digest=self._digest,
            expected=self._planner.expected,
            timing=self._timings.get(record.step),
        )

    def _expect(self, step: int) -> None:
        if step != self.training.step:
            raise StepMismatchError(f"step {step} was requested out of order", expected=f"step {self.training.step}")

    async def _in_thread(self, work: Callable[[], _T]) -> _T:
        # Shielded so that a canceled step still completes and the state and journal stay consistent.
        return await asyncio.shield(asyncio.get_running_loop().run_in_executor(self._thread, work))


def _timed(work: Callable[[], _T]) -> tuple[_T, Timing]:
    started, cpu = time.time(), time.thread_time()
    return work(), Timing(started, time.time(), time.thread_time() - cpu)
