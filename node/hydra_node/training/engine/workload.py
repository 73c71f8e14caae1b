"""What the collective asks of a training: plan a step, contribute to it, apply it."""

import asyncio
import itertools
import logging
import threading
import time
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from functools import partial
from types import TracebackType
from typing import Protocol, Self, TypeVar

from hydra_node.batching.telemetry import Telemetry
from hydra_node.collective.protocol import certificate as certificates
from hydra_node.collective.protocol import record as records
from hydra_node.collective.protocol.log import Entry
from hydra_node.collective.protocol.record import Ranges, ViewRecord
from hydra_node.collective.protocol.workload import CommittedStep, Contribution
from hydra_node.errors import HydraError
from hydra_node.testing.adversaries.gradients import Adversary
from hydra_node.training.config.spec import TrainingSpec
from hydra_node.training.data import sampler_state as ledgers
from hydra_node.training.data.sampler import Sampler
from hydra_node.training.data.samples import Samples
from hydra_node.training.engine.compute import Gradient, gradient, single_threaded
from hydra_node.training.engine.diloco import outer_gradient
from hydra_node.training.engine.planner import Planner, Queue
from hydra_node.training.engine.profiler import model_within
from hydra_node.training.engine.state import InvalidStateError, TrainState
from hydra_node.training.journal.journal import Journal, JournalEntry, JournalView
from hydra_node.training.optim.optimizers import Vector

_T = TypeVar("_T")
_log = logging.getLogger(__name__)


class StepMismatchError(HydraError):
    """A step was asked for that is not the next one."""


class InvalidLimitError(HydraError):
    """A limit of the processor that is none."""


@dataclass(frozen=True, slots=True)
class StepReport:
    """One committed step as this member saw it.

    `loss` is that of its own share, None when it had none; `shares` are the samples given to each peer and
    `contributors` those who delivered; `credited` are this member's samples in all steps so far; `seconds` is the time
    since the step before. The leader also has `expected`, the seconds that each member's share was planned to take.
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


@dataclass(frozen=True, slots=True)
class WorkerOptions:
    """How a member goes about its work.

    With `cpu_limit` x it pauses after each computation, so that it takes x of a processor. `device` is torch's name of
    where gradients are computed, or `auto`. `memory_limit` bounds, in bytes, what the process holds. `adversary`
    cheats: only for development networks.
    """

    cpu_limit: float = 1.0
    adversary: Adversary | None = None
    device: str = "cpu"
    memory_limit: int | None = None

    def __post_init__(self) -> None:
        if not 0.0 < self.cpu_limit <= 1.0:
            raise InvalidLimitError(f"a processor limit of {self.cpu_limit}", expected="above 0, at most 1")

    def pause_after(self, busy: float) -> float:
        """Seconds to rest after `busy` seconds of work."""
        return busy * (1.0 / self.cpu_limit - 1.0)


class Observer(Protocol):
    """Is told of each committed step; must return at once."""

    def __call__(self, report: StepReport, /) -> None: ...


class TrainingWorkload:
    """A training on samples in memory, as `collective.workload.Workload`. Use it as a context: it owns a thread.

    Gradients, steps of the optimizer and writes to the journal run in that one thread, so the event loop stays free.
    """

    def __init__(
        self,
        spec: TrainingSpec,
        samples: Samples,
        me: str,
        *,
        manner: WorkerOptions | None = None,
        journal: Journal | None = None,
        observer: Observer | None = None,
    ) -> None:
        self.spec = spec
        self.lineage: Callable[[], Sequence[Entry]] = tuple
        self._samples = samples
        self._me = me
        self._manner = manner or WorkerOptions()
        self._journal = journal
        self._refused = False
        self._observer = observer
        self._order = Sampler(spec.seed, len(samples))
        self._planner = Planner(spec.shares, spec.global_batch)
        self._model = model_within(spec, samples, self._manner.device, self._manner.memory_limit)
        self.training = TrainState.start(spec, self._model)
        self._digest = b""
        self._losses: dict[int, float] = {}
        self._contributed_at = self._applied_at = time.monotonic()
        self._waited = self._applying = self._fixed = 0.0
        self._changing = threading.Lock()
        self._thread = ThreadPoolExecutor(1, thread_name_prefix="training", initializer=single_threaded)

    def __enter__(self) -> Self:
        self._thread.submit(self._warm_up)
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._thread.shutdown(wait=True, cancel_futures=True)

    @property
    def outlook(self) -> Queue:
        """What the ledger has to give out, and the model's size."""
        return Queue(len(self.training.parameters), self.training.ledger, self.spec.global_batch)

    def plan(self, step: int, members: tuple[str, ...], telemetry: Mapping[str, Telemetry]) -> dict[str, Ranges]:
        """Cuts the next global batch by the spec's share policy and what the members reported so far."""
        self._expect(step)
        return self._planner.plan(self.training.ledger, members, telemetry)

    async def contribute(self, step: int, ranges: Ranges) -> Contribution:
        """The mean gradient over `ranges`; raises InvalidPlanError for positions that are not to be trained on now."""
        self._expect(step)
        if not self.training.ledger.offers(ranges, self.spec.global_batch):
            raise ledgers.InvalidPlanError(
                f"step {step} gives this member {ranges[:4]}",
                expected=f"positions that wait in the queue at {self.training.ledger.cursor}",
            )
        started = time.monotonic()
        count = ledgers.length(ranges)
        computed, busy = await self._in_thread(lambda: _timed(lambda: self._compute(ranges)))
        if count:
            await asyncio.sleep(self._manner.pause_after(busy))
            if self._manner.adversary is not None:
                await asyncio.sleep(self._manner.adversary.pause(step))
            self._losses = {step: computed.loss}
        self._contributed_at = time.monotonic()
        spent = self._contributed_at - started
        fixed = min(self._fixed / self._manner.cpu_limit, spent / 2) if count else spent
        return Contribution(
            computed.vector, count, Telemetry(count, spent - fixed, self._waited, self._applying + fixed)
        )

    async def apply(self, committed: CommittedStep) -> bytes:
        """Takes the agreed step and writes it to the journal; the digest of the state after it."""
        self._expect(committed.step)
        started = time.monotonic()
        self._digest = await self._in_thread(lambda: self._apply(committed))
        now = time.monotonic()
        self._applying = now - started
        self._waited = now - self._contributed_at
        if self._observer is not None:
            self._observer(self._report(committed, now - self._applied_at))
        # Another member may plan the next step.
        self._planner.expected = {}
        self._applied_at = now
        return self._digest

    async def snapshot(self) -> tuple[int, Vector]:
        """The next step and a copy of the parameters before it; any time, also while a step is computed."""
        return await self._in_thread(lambda: (self.training.step, self.training.parameters.copy()))

    async def state(self) -> tuple[int, memoryview]:
        """The next step and a copy of the state before it, also while a gradient is computed: that only reads it."""
        return await asyncio.to_thread(self._copy)

    async def restore(self, step: int, state: memoryview) -> bytes:
        """Goes on from a state that another member gave; raises InvalidStateError if it is not one before `step`."""
        restored = await self._in_thread(lambda: TrainState.from_bytes(self.spec, state))
        if restored.step != step:
            raise InvalidStateError(f"a state before step {restored.step}", expected=f"one before step {step}")
        self.training = restored
        self._digest = await self._in_thread(restored.digest)
        return self._digest

    def _copy(self) -> tuple[int, memoryview]:
        # a step whose task was cancelled may still be taken
        with self._changing:
            return self.training.step, self.training.to_bytes()

    def _warm_up(self) -> None:
        """Measures what any gradient costs, however few its samples; the first one is many times slower."""
        self._compute(((0, min(self.spec.global_batch, 32)),))
        times = [time.monotonic()]
        for _ in range(3):
            self._compute(((0, 1),))
            times.append(time.monotonic())
        self._fixed = min(after - before for before, after in itertools.pairwise(times))

    def _compute(self, ranges: Ranges) -> Gradient:
        samples, training = self._samples.drawn(self._order, ranges), self.training
        if self.spec.local is not None:
            return outer_gradient(
                self.spec, self.spec.local, self._model, training.parameters, samples, step=training.step
            )
        if self._manner.adversary is not None:
            compute = partial(gradient, self._model)
            return self._manner.adversary.gradient(training.step, training.parameters, samples, compute)
        return gradient(self._model, training.parameters, samples)

    def _apply(self, committed: CommittedStep) -> bytes:
        record, training = committed.record, self.training
        before = self._digest or training.digest()
        ledger = training.ledger.after(record.ranges, record.contributors, self.spec.global_batch)
        with self._changing:
            training.apply(committed.vector, ledger)
        if self._manner.adversary is not None:
            self._manner.adversary.learn(committed.vector)
        after = training.digest()
        if self._journal is not None:
            entry = JournalEntry(
                step=record.step,
                record=committed.record_bytes,
                certificate=committed.certificate_bytes,
                contribution=committed.contribution,
                result=committed.result,
                pre_digest=before,
                post_digest=after,
            )
            self._write(self._journal, entry)
        return after

    def _write(self, journal: Journal, entry: JournalEntry) -> None:
        """Adds a step to the journal; one that the disk refuses is trained all the same."""
        try:
            self._journal_views(journal)
            journal.append(entry)
            self._refused = False
        except OSError as error:
            if not self._refused:
                _log.warning(
                    "the journal cannot be written (%s): the training goes on, but its steps from %d on are not posted "
                    "and not paid until that works again. Make room on the disk",
                    error,
                    entry.step,
                )
            self._refused = True
            journal.miss(entry.step)

    def _journal_views(self, journal: Journal) -> None:
        lineage = self.lineage()
        if lineage:
            journal.begin(records.encode(lineage[0].record))
        for entry in lineage:
            view = entry.record
            if not isinstance(view, ViewRecord) or view.next.number <= journal.last_view:
                continue
            if view.takes_over:
                journal.void(view.step)
            record, certificate = records.encode(view), certificates.encode(entry.certificate)
            journal.append_view(JournalView(view.next.number, record, certificate))

    def _report(self, committed: CommittedStep, seconds: float) -> StepReport:
        record = committed.record
        return StepReport(
            step=record.step,
            loss=self._losses.get(record.step),
            me=self._me,
            shares={peer: ledgers.length(ranges) for peer, ranges in record.ranges.items()},
            contributors=record.contributors,
            samples=sum(record.samples),
            credited=self.training.ledger.credited.get(self._me, 0),
            seconds=seconds,
            digest=self._digest,
            expected=self._planner.expected,
        )

    def _expect(self, step: int) -> None:
        if step != self.training.step:
            raise StepMismatchError(f"step {step} was asked for", expected=f"step {self.training.step}, the next one")

    async def _in_thread(self, work: Callable[[], _T]) -> _T:
        # Shielded: a cancelled step still ends as a whole, so that state and journal never tell different stories.
        return await asyncio.shield(asyncio.get_running_loop().run_in_executor(self._thread, work))


def _timed(work: Callable[[], _T]) -> tuple[_T, float]:
    """What `work` returns, and the processor time that this thread took for it: others may be busy, too."""
    started = time.thread_time()
    return work(), time.thread_time() - started
