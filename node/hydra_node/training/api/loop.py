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

import msgspec
import numpy as np
from blake3 import blake3

from hydra_node.batching.telemetry import Telemetry
from hydra_node.collective.protocol.record import Ranges
from hydra_node.collective.protocol.workload import UNCONSTRAINED, CommittedStep, Contribution, StepConstraints
from hydra_node.training.api import state_dict
from hydra_node.training.api.errors import TrainingInterruptedError
from hydra_node.training.api.model import LoopModel
from hydra_node.training.api.ranks import Command, Ranks
from hydra_node.training.data.sampler import Indices
from hydra_node.training.data.sampler_state import InvalidPlanError, SamplerState, length
from hydra_node.training.engine.planner import Planner, SamplerPlanValidator
from hydra_node.training.engine.state import InvalidStateError
from hydra_node.training.optim.optimizers import Vector

_T = TypeVar("_T")

BROADCAST_RANGES: Ranges = ((0, 1),)  # assigned in step 0 to the member that broadcasts its initial parameters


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
    """This member's part of a global batch: the `positions` of its samples, and the `future` for its contribution."""

    def __init__(self, positions: Indices) -> None:
        self.positions = positions
        self.future: Future[Contribution] = Future()
        self._started_at = time.monotonic()

    def start_timer(self) -> None:
        self._started_at = time.monotonic()

    def submit(self, vector: Vector) -> None:
        """Pass the contribution to the collective, unless that has stopped waiting for it."""
        telemetry = Telemetry(len(self.positions), time.monotonic() - self._started_at)
        if self.future.set_running_or_notify_cancel():
            self.future.set_result(Contribution(vector, len(self.positions), telemetry))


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
    """`Workload` for the `model` of the peer `me`, whose training thread calls `next_local_batch`.

    Step 0 of the log broadcasts the first member's parameters, unless the codec is lossy. Torch's optimizers may round
    differently on each machine, so `digest` is a hash chain over the initial state and the results that were applied.
    """

    def __init__(self, model: LoopModel, me: str, ranks: Ranks) -> None:
        self.step = 0
        self.sampler_state = SamplerState()
        self.digest = b""
        self._model, self._me, self._ranks = model, me, ranks
        self._global_batch = model.job.samples_per_round
        self._planner = Planner(model.job.shares, self._global_batch)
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
        validator = SamplerPlanValidator(self._model.layout.size, self.sampler_state, self._global_batch)
        return InitialPlanValidator(validator.size, validator) if self.step == 0 else validator

    def plan(self, step: int, members: tuple[str, ...], telemetry: Mapping[str, Telemetry]) -> dict[str, Ranges]:
        if step == 0:
            sender = members[0] if self._model.job.codec == "fp32" else None
            return {member: BROADCAST_RANGES if member == sender else () for member in members}
        return self._planner.plan(self.sampler_state, members, telemetry)

    async def contribute(self, step: int, ranges: Ranges) -> Contribution:
        if not ranges:
            return Contribution(self._model.layout.zeros(), 0, Telemetry(0, 0.0))
        if step == 0:
            return Contribution(await self._defer(self._model.values), length(ranges), Telemetry(0, 0.0))
        if not self.sampler_state.is_pending(ranges, self._global_batch):
            raise InvalidPlanError(f"step {step} assigns unavailable ranges {ranges[:4]}", expected="pending positions")
        if self._model.job.private_data:
            start = self.sampler_state.credited.get(self._me, 0)
            ranges = ((start, start + length(ranges)),)
        local_batch = LocalBatch(np.concatenate([np.arange(start, stop) for start, stop in ranges]))
        self._requests.put(local_batch)
        return await asyncio.wrap_future(local_batch.future)

    async def apply(self, committed: CommittedStep) -> bytes:
        def update() -> bytes:
            self._consistent = False
            record, model = committed.record, self._model
            if record.step == 0:
                # If the first member failed before broadcasting, every member keeps its own parameters.
                if sum(record.samples):
                    self._ranks.send(Command.ADOPT, committed.vector)
                    model.adopt(committed.vector)
                return self._advance_to(1, blake3(model.digest() + repr(model.describe()[1]).encode()).digest())
            self.sampler_state = self.sampler_state.after(record.ranges, record.contributors, self._global_batch)
            self._ranks.send(Command.APPLY, committed.vector)
            model.apply(committed.vector)
            return self._advance_to(committed.step + 1, blake3(self.digest + record.result_digest).digest())

        return await self._defer(update)

    async def state(self) -> tuple[int, memoryview]:
        def copy() -> tuple[int, memoryview]:
            if not self._consistent:
                raise TrainingInterruptedError(f"cannot copy the training state: step {self.step} was interrupted")
            progress = self.step, self.digest.hex(), msgspec.to_builtins(self.sampler_state)
            return self.step, state_dict.dumps([*progress, self._model.state()])

        return await self._defer(copy)

    async def restore(self, step: int, state: memoryview) -> bytes:
        def update() -> bytes:
            saved_step, digest, sampler_state, saved = state_dict.loads(state)
            if saved_step != step:
                raise InvalidStateError(f"received a state for step {saved_step}", expected=f"step {step}")
            self._consistent = False
            self._model.load_state(saved)
            if self._ranks.count > 1:
                self._ranks.send(Command.LOAD, self._model.dump())
            self.sampler_state = msgspec.convert(sampler_state, SamplerState)
            return self._advance_to(step, bytes.fromhex(digest))

        return await self._defer(update)

    def _advance_to(self, step: int, digest: bytes) -> bytes:
        self.step, self.digest, self._consistent = step, digest, True
        return digest

    async def _defer(self, function: Callable[[], _T]) -> _T:
        call = DeferredCall(function)
        self._requests.put(call)
        return await asyncio.wrap_future(call.future)
