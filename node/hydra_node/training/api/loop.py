"""A person's own training loop as the collective's workload.

The collective lives in a thread with an event loop, the model in the thread that trains. Whatever touches the model is
an errand for that thread, done while it waits for its next batch: so nothing needs a lock.
"""

import asyncio
import time
from collections.abc import Callable, Collection, Mapping
from concurrent.futures import Future
from dataclasses import dataclass, field
from queue import SimpleQueue
from typing import Any, Generic, TypeVar

import numpy as np

from hydra_node.batching.telemetry import Telemetry
from hydra_node.collective.protocol.record import Ranges
from hydra_node.collective.protocol.workload import ANYTHING, CommittedStep, Contribution, Outlook
from hydra_node.errors import HydraError
from hydra_node.training.api.replica import Replica
from hydra_node.training.data import sampler_state as ledgers
from hydra_node.training.data.sampler_state import SamplerState
from hydra_node.training.engine.planner import Planner, Queue
from hydra_node.training.optim.optimizers import Vector

_T = TypeVar("_T")

START: Ranges = ((0, 1),)
"""What the member is given whose parameters are the start."""


class TrainingInterruptedError(HydraError):
    """The owner of the loop stopped it in the middle of a step."""


@dataclass(frozen=True, slots=True)
class DeferredCall(Generic[_T]):
    """Something to be done with the model between two batches."""

    do: Callable[[], _T]
    answer: "Future[_T]" = field(default_factory=Future)

    def run(self) -> None:
        """Does it, unless who asked no longer waits; what it raises goes there, too."""
        if not self.answer.set_running_or_notify_cancel():
            return
        try:
            self.answer.set_result(self.do())
        except Exception as error:  # noqa: BLE001  # raised again where the answer is awaited
            self.answer.set_exception(error)


class Share:
    """Samples for the loop to train on, at the positions `ranges` of the order, in `step`."""

    def __init__(self, step: int, ranges: Ranges, size: int) -> None:
        self.step = step
        self.ranges = ranges
        self.answer: Future[Contribution] = Future()
        self._count = self._missing = ledgers.length(ranges)
        self._gradient = np.zeros(size, np.float32)
        self._since = time.monotonic()

    def begin(self) -> None:
        """The loop starts to compute now."""
        self._since = time.monotonic()

    def add(self, gradient: Vector, samples: int) -> bool:
        """Takes the mean gradient over some of the samples; whether that was the rest of them."""
        self._gradient += gradient * np.float32(samples / self._count)
        self._missing -= samples
        if self._missing == 0:
            self.deliver()
        return self._missing == 0

    def deliver(self) -> None:
        """Hands over the mean gradient of all samples."""
        telemetry = Telemetry(self._count, time.monotonic() - self._since)
        self.answer.set_result(Contribution(self._gradient, self._count, telemetry))


@dataclass(frozen=True, slots=True)
class Start(Outlook):
    """Step 0 gives no samples out: some member contributes its parameters. `then` comes what the ledger has."""

    then: Outlook = ANYTHING

    def after(self, ranges: Mapping[str, Ranges], contributors: Collection[str]) -> Outlook:
        if not set(ranges.values()) <= {START, ()}:
            raise ledgers.InvalidPlanError(
                "samples are given out before the start", expected=f"{START} for the first member"
            )
        return self.then


class LoopWorkload:
    """`collective.workload.Workload` for a `Replica` that another thread trains with `next_share`.

    Step 0 of the swarm's log is the start: its result are the first member's parameters, which all take over. The
    model's first own step is number 1.
    """

    def __init__(self, replica: Replica, shares: str, global_batch: int) -> None:
        self.step = 0
        self.ledger = SamplerState()
        self.digest = b""
        self._replica = replica
        self._global_batch = global_batch
        self._planner = Planner(shares, global_batch)
        self._asked: SimpleQueue[DeferredCall[Any] | Share | None] = SimpleQueue()
        self._ended = False
        self._whole = True

    # for the thread that trains

    def next_share(self, after: Callable[[], bool] = lambda: False) -> Share | None:
        """Does errands until there are samples to train on; None once `after` holds or the collective has ended."""
        while not self._ended and not after():
            match self._asked.get():
                case DeferredCall() as errand:
                    errand.run()
                case None:
                    self._ended = True
                case share:
                    return share
        return None

    # for the collective

    def end(self) -> None:
        """Nothing more will be asked."""
        self._asked.put(None)

    @property
    def outlook(self) -> Outlook:
        """See `collective.workload.Workload`, as for all that follow."""
        queue = Queue(self._replica.size, self.ledger, self._global_batch)
        return Start(queue.size, queue) if self.step == 0 else queue

    def plan(self, step: int, members: tuple[str, ...], telemetry: Mapping[str, Telemetry]) -> dict[str, Ranges]:
        if step == 0:
            return {member: START if place == 0 else () for place, member in enumerate(members)}
        return self._planner.plan(self.ledger, members, telemetry)

    async def contribute(self, step: int, ranges: Ranges) -> Contribution:
        if step == 0:
            start = self._replica.vector() if ranges else np.zeros(self._replica.size, np.float32)
            return Contribution(start, ledgers.length(ranges), Telemetry(0, 0.0))
        if not self.ledger.offers(ranges, self._global_batch):
            raise ledgers.InvalidPlanError(
                f"step {step} gives this member {ranges[:4]}", expected="positions from the queue"
            )
        share = Share(step, ranges, self._replica.size)
        if ranges:
            self._asked.put(share)
        else:
            share.deliver()
        return await asyncio.wrap_future(share.answer)

    async def apply(self, committed: CommittedStep) -> bytes:
        def take() -> bytes:
            self._whole = False
            record = committed.record
            if record.step == 0:
                # Nothing came if the first member died at once: then all go on from what they have.
                if sum(record.samples):
                    self._replica.load(committed.vector)
                return self._reached(1)
            self.ledger = self.ledger.after(record.ranges, record.contributors, self._global_batch)
            self._replica.apply(committed.vector)
            return self._reached(committed.step + 1)

        return await self._errand(take)

    async def state(self) -> tuple[int, memoryview]:
        def copy() -> tuple[int, memoryview]:
            if not self._whole:
                raise TrainingInterruptedError(f"step {self.step} was interrupted, so there is no whole state to copy")
            return self.step, self._replica.to_bytes(self.step, self.ledger)

        return await self._errand(copy)

    async def restore(self, step: int, state: memoryview) -> bytes:
        def take() -> bytes:
            self._whole = False
            self.ledger = self._replica.restore(step, state)
            return self._reached(step)

        return await self._errand(take)

    def _reached(self, step: int) -> bytes:
        self.step = step
        self.digest = self._replica.digest(step, self.ledger)
        self._whole = True
        return self.digest

    async def _errand(self, do: Callable[[], _T]) -> _T:
        errand = DeferredCall(do)
        self._asked.put(errand)
        return await asyncio.wrap_future(errand.answer)
