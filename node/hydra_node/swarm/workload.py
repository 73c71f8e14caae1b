"""Adapter from a user's training loop to the all-reduce's `Workload` interface.

The all-reduce runs on an event loop in a background thread. Model access is deferred to the training thread, which runs
the calls while it waits for its next batch, so no locks are needed.
"""

import asyncio
import logging
import time
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import Future
from queue import Empty, SimpleQueue

import msgspec
import numpy as np
import torch
from blake3 import blake3

from hydra_node.allreduce.core.record import Ranges
from hydra_node.allreduce.core.workload import CommittedStep, Contribution, StepConstraints
from hydra_node.batching.telemetry import Telemetry
from hydra_node.compute.data.sampler import Indices
from hydra_node.compute.data.sampler_state import InvalidPlanError, RetryRange, SamplerState, count_positions
from hydra_node.compute.engine.shares import SamplePlanner
from hydra_node.compute.engine.state import InvalidStateError
from hydra_node.compute.optim.optimizers import Vector
from hydra_node.swarm import update
from hydra_node.swarm.errors import TrainingInterruptedError
from hydra_node.swarm.model import LoopModel
from hydra_node.swarm.ranks import Command, Ranks
from hydra_node.system.processes import WAKE_SECONDS

log = logging.getLogger(__name__)


BROADCAST_RANGES: Ranges = ((0, 1),)  # assigned in step 0 to the member that broadcasts its initial parameters


class LocalBatch:
    """This member's share of one training step, which the all-reduce's thread hands to the user's training thread.

    Attributes:
        positions: The positions of its samples in the order of training.
        future: Receives the gradient, through `submit`.
    """

    def __init__(self, positions: Indices) -> None:
        self.positions = positions
        self.future: Future[Contribution] = Future()
        self._started_at = time.perf_counter()

    def start_timer(self) -> None:
        """Start measuring the compute time that is reported for this batch, from which later batch sizes are chosen."""
        self._started_at = time.perf_counter()

    def submit(self, vector: Vector, *, declined: bool = False) -> None:
        """Hand the gradient `vector` that was computed for this batch to the all-reduce.

        The call does nothing if a gradient was already submitted, or if the all-reduce no longer waits for one. With
        `declined`, the member reports that it has computed no samples, so that other members compute them instead.
        """
        samples = 0 if declined else len(self.positions)
        if not self.future.done() and self.future.set_running_or_notify_cancel():
            telemetry = Telemetry(samples, time.perf_counter() - self._started_at)
            self.future.set_result(Contribution(vector, samples, telemetry))


class LoopWorkload:
    """Connects a user's training loop to the all-reduce, by implementing the all-reduce's `Workload` interface.

    The all-reduce calls this class from its own thread. Work that touches the model is queued, and the user's training
    thread runs it while it waits in `next_local_batch`.

    Unless the codec is lossy, the first all-reduce copies one member's initial parameters to all others. If a later
    all-reduce lacks a member's samples, its result is kept and the next one supplies the missing samples, so that every
    optimizer step has its whole global batch.

    Args:
        model: The parameters and optimizers of the user's loop.
        me: This member's peer ID.
        ranks: This member's other processes, which must repeat each change to the model.
        senders: The peer IDs of the members whose initial parameters to copy, in order of preference.

    Attributes:
        digest: A hash chain over the initial state and the all-reduces' results, which members compare. It is no hash
            of the weights, because torch's optimizers may round differently on each machine.
    """

    def __init__(self, model: LoopModel, me: str, ranks: Ranks, senders: Sequence[str] = ()) -> None:
        self.step = 0
        self.sampler_state = SamplerState()
        self.digest = b""
        self._model = model
        self._me = me
        self._ranks = ranks
        self._senders = senders
        self._global_batch = model.job.global_batch
        self._planner = SamplePlanner(model.job.shares, self._global_batch)
        self._partial: tuple[int, torch.Tensor] | None = None  # the samples of an incomplete batch, and their sum
        self._requests: SimpleQueue[Callable[[], None] | LocalBatch | None] = SimpleQueue()
        self._ended = False
        self._consistent = True

    # Called from the training thread.

    def next_local_batch(self, until: Callable[[], bool] = lambda: False) -> LocalBatch | None:
        """Block the training thread until the swarm assigns it samples, and meanwhile apply the swarm's steps.

        Returns:
            The samples to compute, or None once `until()` is true or the all-reduce has ended.
        """
        while not self._ended and not until():
            try:
                request = self._requests.get(timeout=WAKE_SECONDS)
            except Empty:
                continue
            if isinstance(request, LocalBatch):
                return request
            if request is None:
                self._ended = True
            else:
                request()
        return None

    def decline_until_end(self, current: LocalBatch | None) -> None:
        """Keep serving the swarm while this member leaves it, and answer each assigned batch with zero samples.

        The others may still request this member's state, or wait for its share. `current` is the batch in progress.
        """
        local_batch = current or self.next_local_batch()
        while local_batch is not None:
            local_batch.submit(self._model.layout.zeros(), declined=True)
            local_batch = self.next_local_batch()

    # Called from the all-reduce's thread.

    def end(self) -> None:
        """Tell the training thread that the all-reduce has ended, so that it stops waiting for batches."""
        self._requests.put(None)

    @property
    def is_complete(self) -> bool:
        """Whether the model has taken the job's last optimizer step."""
        return self.step > 0 and self._model.steps >= self._model.job.steps

    @property
    def constraints(self) -> StepConstraints:
        """The requirements against which members check the plan for the next all-reduce.

        They give the length of the averaged vector, and the number of additional all-reduces that were needed so far to
        make up for samples that a member did not deliver.
        """
        return StepConstraints(self._model.layout.size, extra_steps=max(0, self.step - 1 - self._applied_batches))

    def plan(self, step: int, members: tuple[str, ...], telemetry: Mapping[str, Telemetry]) -> dict[str, Ranges]:
        """Divide the samples of the next step among the `members`, and return their ranges by peer ID.

        In step 0, one member is chosen to broadcast its parameters. After a step that lacked samples, only the missing
        ones are assigned.
        """
        if step == 0:
            plan: dict[str, Ranges] = dict.fromkeys(members, ())
            if not self._model.job.is_lossy:
                sender = next(each for each in (*self._senders, *members) if each in members)
                plan[sender] = BROADCAST_RANGES
            return plan
        if self._partial is None:
            return self._planner.plan(self.sampler_state, members, telemetry)
        # Split what the batch lacks evenly, if possible among members that did not miss it.
        retries = self.sampler_state.retries
        able = [each for each in members if all(retry.peer != each for retry in retries)] or list(members)
        sizes = {each: (self._missing + index) // len(able) for index, each in enumerate(able)}
        anonymous = tuple(RetryRange(retry.start, retry.stop, "") for retry in retries)
        return msgspec.structs.replace(self.sampler_state, retries=anonymous).plan(dict.fromkeys(members, 0) | sizes)

    async def contribute(self, step: int, ranges: Ranges) -> Contribution:
        """Pass the sample `ranges` to the user's training thread, and wait for the gradient that its loop computes."""
        if self._model.is_replaying:
            await self._defer(self._end_replay)
        if not ranges:
            return Contribution(self._model.layout.zeros(), 0, Telemetry(0, 0.0))
        if step == 0:
            return Contribution(await self._defer(self._model.values), count_positions(ranges), Telemetry(0, 0.0))
        if not self.sampler_state.is_pending(ranges, self._global_batch):
            raise InvalidPlanError(f"step {step} assigns unavailable ranges {ranges[:4]}", expected="pending positions")
        if self._model.job.private_data:
            start = self.sampler_state.credited.get(self._me, 0)
            ranges = ((start, start + count_positions(ranges)),)
        first = self._model.job.start_step * self._model.job.global_batch
        local_batch = LocalBatch(first + np.concatenate([np.arange(start, stop) for start, stop in ranges]))
        self._requests.put(local_batch)
        return await asyncio.wrap_future(local_batch.future)

    async def apply(self, committed: CommittedStep) -> bytes:
        """Have the training thread apply a step's averaged vector to the model, and return the new state's digest."""
        return await self._defer(lambda: self._apply(committed))

    async def state(self) -> tuple[int, memoryview]:
        """Have the training thread serialize the whole training state, and return it with the next step's number."""
        return await self._defer(self._copy_state)

    async def restore(self, step: int, state: memoryview) -> bytes:
        """Have the training thread load a serialized training state from before `step`, and return its digest."""
        return await self._defer(lambda: self._restore(step, state))

    # Deferred to the training thread.

    def _apply(self, committed: CommittedStep) -> bytes:
        self._consistent = False
        if committed.record.step > 0:
            self._accumulate(committed)
            return self._advance_to(committed.step + 1, blake3(self.digest + committed.record.result_digest).digest())
        # If the first member failed before broadcasting, every member keeps its own parameters.
        if sum(committed.record.samples):
            self._ranks.send(Command.ADOPT, committed.vector)
            self._model.adopt(committed.vector)
        elif self._ranks.count > 1:
            self._ranks.send(Command.ADOPT, self._model.values())
        return self._advance_to(1, blake3(self._model.digest() + repr(self._model.describe_start()).encode()).digest())

    def _copy_state(self) -> tuple[int, memoryview]:
        if not self._consistent:
            raise TrainingInterruptedError(f"cannot copy the training state: step {self.step} was interrupted")
        progress = self.step, self.digest.hex(), msgspec.to_builtins(self.sampler_state)
        return self.step, update.dump_state([*progress, self._partial, self._model.state()])

    def _restore(self, step: int, state: memoryview) -> bytes:
        saved_step, digest, sampler_state, partial, model_state = update.load_state(state)
        if saved_step != step:
            raise InvalidStateError(f"received a state for step {saved_step}", expected=f"step {step}")
        self._consistent = False
        self._model.load_state(model_state)
        if self._ranks.count > 1:
            self._ranks.send(Command.LOAD, update.dump_state(self._model.state()))
        self.sampler_state = msgspec.convert(sampler_state, SamplerState)
        self._partial = partial
        return self._advance_to(step, bytes.fromhex(digest))

    @property
    def _applied_batches(self) -> int:
        return self._model.steps - self._model.job.start_step

    @property
    def _missing(self) -> int:
        """The samples of the current global batch that have neither arrived nor been given up."""
        unassigned = (self._applied_batches + 1) * self._global_batch - self.sampler_state.cursor
        # The job's sizes may be NumPy integers, which a plan could not carry.
        return int(unassigned) + sum(retry.stop - retry.start for retry in self.sampler_state.retries)

    def _accumulate(self, committed: CommittedStep) -> None:
        """Add a step's result to the global batch, and apply that if it is complete."""
        record = committed.record
        before = self.sampler_state
        delivered = [peer for peer, samples in zip(record.contributors, record.samples, strict=True) if samples]
        self.sampler_state = before.after(record.ranges, delivered, self._global_batch)
        if self.sampler_state.skipped != before.skipped:
            log.warning("step %d lacks samples: twice, their gradient was late or not finite", self._model.steps)

        vector = committed.vector
        # A result that lacks some members' samples is held back until the next steps have supplied the rest of the
        # batch.
        if self._missing or self._partial:
            samples, total = self._partial or (0, torch.from_numpy(self._model.layout.zeros()))
            samples += sum(record.samples)
            total += torch.from_numpy(vector * np.float32(sum(record.samples)))
            self._partial = (samples, total) if self._missing else None
            vector = total.numpy() / np.float32(max(1, samples))
        if self._partial is None:
            self._ranks.send(Command.APPLY, vector)
            self._model.apply(vector)

    def _end_replay(self) -> None:
        self._ranks.send(Command.CAUGHT_UP)
        self._model.end_replay()

    def _advance_to(self, step: int, digest: bytes) -> bytes:
        self.step = step
        self.digest = digest
        self._consistent = True
        return digest

    async def _defer[T](self, function: Callable[[], T]) -> T:
        """Have the training thread call `function` between two batches, and return or raise its outcome."""
        future = Future[T]()

        def run() -> None:
            if not future.set_running_or_notify_cancel():
                return
            try:
                future.set_result(function())
            except Exception as error:  # noqa: BLE001  # re-raised where the future is awaited
                future.set_exception(error)

        self._requests.put(run)
        return await asyncio.wrap_future(future)
