"""Adapter from a user's training loop to the collective's `Workload` interface.

The collective runs on an event loop in a background thread. Model access is deferred to the training thread, which runs
the calls while it waits for its next batch, so no locks are needed.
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
from hydra_node.collective.protocol.workload import UNCONSTRAINED, CommittedStep, Contribution, StepConstraints
from hydra_node.errors import HydraError
from hydra_node.training.api.replica import Replica
from hydra_node.training.data.sampler_state import InvalidPlanError, SamplerState, length
from hydra_node.training.engine.planner import Planner, SamplerPlanValidator
from hydra_node.training.optim.optimizers import Vector

_T = TypeVar("_T")

BROADCAST_RANGES: Ranges = ((0, 1),)  # assigned in step 0 to the member that broadcasts its initial parameters


class TrainingInterruptedError(HydraError):
    """The training loop was interrupted in the middle of a step."""


@dataclass(frozen=True, slots=True)
class DeferredCall(Generic[_T]):
    """A call that the training thread runs between two batches."""

    function: Callable[[], _T]
    future: "Future[_T]" = field(default_factory=Future)

    def run(self) -> None:
        """Run the call unless it was canceled, and set its result or exception on the future."""
        if not self.future.set_running_or_notify_cancel():
            return
        try:
            self.future.set_result(self.function())
        except Exception as error:  # noqa: BLE001  # re-raised where the future is awaited
            self.future.set_exception(error)


class LocalBatch:
    """This member's part of the global batch of `step`: the sampler positions `ranges` and their gradient."""

    def __init__(self, step: int, ranges: Ranges, size: int) -> None:
        self.step = step
        self.ranges = ranges
        self.future: Future[Contribution] = Future()
        self._count = self._remaining = length(ranges)
        self._gradient = np.zeros(size, np.float32)
        self._started_at = time.monotonic()

    def start_timer(self) -> None:
        self._started_at = time.monotonic()

    def add(self, gradient: Vector, samples: int) -> bool:
        """Accumulate the mean gradient of a micro-batch and return whether the local batch is complete."""
        self._gradient += gradient * np.float32(samples / self._count)
        self._remaining -= samples
        if self._remaining == 0:
            self.submit()
        return self._remaining == 0

    def submit(self) -> None:
        """Submit the mean gradient of the local batch to the collective."""
        telemetry = Telemetry(self._count, time.monotonic() - self._started_at)
        self.future.set_result(Contribution(self._gradient, self._count, telemetry))


@dataclass(frozen=True, slots=True)
class InitialPlanValidator(StepConstraints):
    """Plan check for step 0, which broadcasts parameters instead of assigning samples; `then` checks later steps."""

    then: StepConstraints = UNCONSTRAINED

    def after(self, ranges: Mapping[str, Ranges], contributors: Collection[str]) -> StepConstraints:
        if not set(ranges.values()) <= {BROADCAST_RANGES, ()}:
            raise InvalidPlanError(
                "step 0 must not assign samples", expected=f"{BROADCAST_RANGES} for the first member"
            )
        return self.then


class LoopWorkload:
    """`Workload` for a `Replica` whose training thread calls `next_local_batch`.

    Step 0 of the log broadcasts the first member's parameters. The first optimizer step is step 1.
    """

    def __init__(self, replica: Replica, shares: str, global_batch: int) -> None:
        self.step = 0
        self.sampler_state = SamplerState()
        self.digest = b""
        self._replica = replica
        self._global_batch = global_batch
        self._planner = Planner(shares, global_batch)
        self._requests: SimpleQueue[DeferredCall[Any] | LocalBatch | None] = SimpleQueue()
        self._ended = False
        self._consistent = True

    # Called from the training thread.

    def next_local_batch(self, until: Callable[[], bool] = lambda: False) -> LocalBatch | None:
        """Run deferred calls until a local batch arrives; return None once `until()` holds or the collective ends."""
        while not self._ended and not until():
            match self._requests.get():
                case DeferredCall() as call:
                    call.run()
                case None:
                    self._ended = True
                case local_batch:
                    return local_batch
        return None

    # Called from the collective's thread.

    def end(self) -> None:
        """Signal that no more requests will follow."""
        self._requests.put(None)

    @property
    def constraints(self) -> StepConstraints:
        validator = SamplerPlanValidator(self._replica.size, self.sampler_state, self._global_batch)
        return InitialPlanValidator(validator.size, validator) if self.step == 0 else validator

    def plan(self, step: int, members: tuple[str, ...], telemetry: Mapping[str, Telemetry]) -> dict[str, Ranges]:
        if step == 0:
            return {member: BROADCAST_RANGES if index == 0 else () for index, member in enumerate(members)}
        return self._planner.plan(self.sampler_state, members, telemetry)

    async def contribute(self, step: int, ranges: Ranges) -> Contribution:
        if step == 0:
            start = self._replica.vector() if ranges else np.zeros(self._replica.size, np.float32)
            return Contribution(start, length(ranges), Telemetry(0, 0.0))
        if not self.sampler_state.is_pending(ranges, self._global_batch):
            raise InvalidPlanError(f"step {step} assigns unavailable ranges {ranges[:4]}", expected="pending positions")
        local_batch = LocalBatch(step, ranges, self._replica.size)
        if ranges:
            self._requests.put(local_batch)
        else:
            local_batch.submit()
        return await asyncio.wrap_future(local_batch.future)

    async def apply(self, committed: CommittedStep) -> bytes:
        def update() -> bytes:
            self._consistent = False
            record = committed.record
            if record.step == 0:
                # If the first member failed before broadcasting, every member keeps its own parameters.
                if sum(record.samples):
                    self._replica.load(committed.vector)
                return self._advance_to(1)
            self.sampler_state = self.sampler_state.after(record.ranges, record.contributors, self._global_batch)
            self._replica.apply(committed.vector)
            return self._advance_to(committed.step + 1)

        return await self._defer(update)

    async def state(self) -> tuple[int, memoryview]:
        def copy() -> tuple[int, memoryview]:
            if not self._consistent:
                raise TrainingInterruptedError(f"cannot copy the training state: step {self.step} was interrupted")
            return self.step, self._replica.to_bytes(self.step, self.sampler_state)

        return await self._defer(copy)

    async def restore(self, step: int, state: memoryview) -> bytes:
        def update() -> bytes:
            self._consistent = False
            self.sampler_state = self._replica.restore(step, state)
            return self._advance_to(step)

        return await self._defer(update)

    def _advance_to(self, step: int) -> bytes:
        self.step = step
        self.digest = self._replica.digest(step, self.sampler_state)
        self._consistent = True
        return self.digest

    async def _defer(self, function: Callable[[], _T]) -> _T:
        call = DeferredCall(function)
        self._requests.put(call)
        return await asyncio.wrap_future(call.future)
