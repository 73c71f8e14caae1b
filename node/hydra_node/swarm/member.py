"""Fault-tolerant data-parallel training from an ordinary PyTorch loop.

`Swarm` is the interface for the loop. An `Accumulator` adds the gradients of one process's micro-batches into the
vector that it contributes to an all-reduce.
"""

import contextlib
import math
from collections import deque
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any, Self, SupportsFloat

import msgspec
import torch
from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler

from hydra_node.compute.data.sampler import Indices
from hydra_node.compute.data.sampler_state import SamplerState
from hydra_node.swarm.data import DRY_RUN_SAMPLES, BatchSource, Collate
from hydra_node.swarm.dry_run import DryRun, LossObserver
from hydra_node.swarm.errors import CallOrderError
from hydra_node.swarm.job import SwarmJob
from hydra_node.swarm.model import MONITOR, LoopModel
from hydra_node.swarm.network import MemberSetup, NetworkThread, shorten
from hydra_node.swarm.ranks import ROOT_RANK, Command, Ranks
from hydra_node.swarm.update import NO_SCALER, Stateful, UpdateRule
from hydra_node.swarm.workload import LocalBatch, LoopWorkload
from hydra_node.system import allocator


class Accumulator:
    """Adds up the gradients of the micro-batches that this process computes in one step, into one flat vector.

    Args:
        model: The model whose gradients are collected.
        positions: The samples that this process must compute, by their position in the order of training.
        total: The number of samples that all of this member's processes compute together.
        micro_batch_size: The most samples in one micro-batch.

    Attributes:
        micro_batches: The sample positions of each micro-batch that is still to be added, the next one first.
        vector: This process's part of its member's input to the all-reduce. It is complete once `is_done`.
    """

    def __init__(self, model: LoopModel, positions: Indices, total: int, micro_batch_size: int) -> None:
        starts = range(0, len(positions), micro_batch_size)
        self.micro_batches = deque(positions[start : start + micro_batch_size] for start in starts)
        self.vector = model.layout.zeros()
        self._model = model
        self._total = total
        self._share = len(positions) / total

    @property
    def is_done(self) -> bool:
        """Whether the gradients of all micro-batches have been added."""
        return not self.micro_batches

    def add(self, weight: float, metrics: Mapping[str, float]) -> None:
        """Move the model's gradients for the next micro-batch into the vector, and add that batch's `metrics`.

        `weight` is what the micro-batch's loss is a mean over, such as its number of samples or tokens.
        """
        model = self._model
        parts = model.layout.split(self.vector)
        if weight > 0:  # a mean over nothing is not a number
            factor = weight / self._total
            model.add_gradients(parts, factor)
            parts.weight[:] += factor
            for index, name in enumerate(model.metric_names):
                if name in metrics and math.isfinite(metrics[name]):
                    parts.metrics[index] += metrics[name] * factor
                    parts.metric_weights[index] += factor
        model.clear_gradients()
        self.micro_batches.popleft()
        if self.is_done:
            model.add_status(parts, self._share)


class Swarm:
    """One member of a data-parallel training run. Create it with `Swarm.join` and use it as a context manager.

    Every member runs the same program and starts from one member's parameters. The result is that of one process that
    trains on the global batches. Members may join late, leave or crash; they download the current state when they
    (re)join. Under torchrun, all processes together are one member.

    Not thread-safe. Entering the context makes the process retain freed memory (`hydra_node.system.allocator`).

    Attributes:
        job: The job's configuration.

    Example:
        ```python
        job = SwarmJob("my-model", steps=1000, global_batch=256, bootstrap=("/ip4/192.0.2.7/tcp/4001/p2p/12D3...",))
        with Swarm.join(job) as swarm:
            for inputs, targets in swarm.batches(dataset):  # replaces the loops over epochs and batches
                loss_fn(model(inputs), targets).backward()
                swarm.step(optimizer)  # replaces optimizer.step() and optimizer.zero_grad()
        ```
    """

    def __init__(self, job: SwarmJob, ranks: Ranks, network: NetworkThread | None) -> None:
        self.job = job
        self._ranks = ranks
        self._network = network  # only rank 0 has one
        self._model: LoopModel | None = None
        self._workload: LoopWorkload | None = None
        self._local_batch: LocalBatch | None = None
        self._accumulator: Accumulator | None = None
        self._queued_positions: Indices | None = None  # positions that arrived while `step` waited for a commit
        # The micro-batch that awaits `step`: how many samples it has, and what its loss was.
        self._pending: tuple[int, LossObserver] | None = None
        self._observing = contextlib.ExitStack()
        self._observes_losses = True
        self._dry_run: DryRun | None = None
        self._has_started = False

    @classmethod
    def join(cls, job: SwarmJob, *, listen: str = "", folder: Path | str | None = None) -> Self:
        """Create a member of the job's swarm.

        Args:
            job: The job to train.
            listen: `HOST:PORT` to listen on; port 0 picks a free port. Defaults to loopback unless a known peer is on
                another machine, in which case all interfaces are used.
            folder: Directory, locked by this process, for the peer key, peer addresses and periodic checkpoints. With
                it, a restarted member keeps its identity and finds its peers without `bootstrap`, and training resumes
                even if all members stopped at once. Only the key is kept after the last step.

        Returns:
            A context manager that connects on entry (raising `DirectoryBusyError` if `folder` is in use).
        """
        ranks = Ranks.connect()
        folder = None if folder is None else Path(folder)
        return cls(job, ranks, NetworkThread(job, listen, folder) if ranks.rank == ROOT_RANK else None)

    def __enter__(self) -> Self:
        allocator.retain_freed_memory()
        if self._network is not None:
            self._network.start()
        return self

    def __exit__(self, kind: type[BaseException] | None, *_: object) -> None:
        self._observing.close()
        if self._model is not None:
            self._model.guard.close()
        if self._network is not None:
            self._leave(self._network, failed=kind is not None)
        elif kind is None and self._has_started:
            while self._wait(until=lambda: False) is not None:
                pass  # torchrun's other ranks follow rank 0 until it stops

    @property
    def address(self) -> str:
        """This member's network address as a multiaddr, which other members can put in `SwarmJob.bootstrap`.

        Under torchrun, it is empty on all ranks but the first.
        """
        return self._network.address if self._network else ""

    @property
    def steps(self) -> int:
        """The number of optimizer steps that have been completed, including those before `SwarmJob.start_step`."""
        return self.job.start_step if self._model is None else self._model.steps

    @property
    def metrics(self) -> dict[str, float]:
        """The `metrics` passed to `step`, averaged over all members for the latest step, or NaN without a value.

        With `max_grad_norm`, there is also `grad_norm`, the gradient's norm before clipping.
        """
        found = {} if self._model is None else self._model.metrics
        return {name: value for name, value in found.items() if name != MONITOR}

    @property
    def digest(self) -> bytes:
        """The BLAKE3 digest of the model's parameters and buffers.

        After a step, members on equal hardware have the same.
        """
        return b"" if self._model is None else self._model.digest()

    @property
    def sampler_state(self) -> SamplerState:
        """The progress through the data: which sample positions were trained on, await a retry or were skipped."""
        return SamplerState() if self._workload is None else self._workload.sampler_state

    def take_over(self) -> None:
        """Continue training without the members that are absent, although too few remain for a majority. Thread-safe.

        Call it on every remaining member, only if the others are gone for good. If they are merely cut off, both sides
        keep training, and one loses its progress when they meet again. The request lapses with the next step.
        """
        if self._network is not None:
            self._network.absent_are_gone.set()

    def batches(
        self,
        data: Any,
        *,
        micro_batch_size: int | None = None,
        collate: Collate | None = None,
        after_step: Callable[[], object] | None = None,
        check_loss: bool = True,
    ) -> Iterator[Any]:
        """Iterate over this member's batches until the job's last step, across epochs. Call `step` after each.

        Batch sizes vary with the machine's speed. The first three batches are a dry run of up to 8 samples, which shows
        the swarm the model, the optimizer and the loss. It changes none of them.

        Args:
            data: A map-style dataset, which is reshuffled every epoch; an `IterableDataset`; or a `DataLoader` of
                either, whose `shuffle`, `drop_last`, `collate_fn` and workers are used.
            micro_batch_size: Maximum samples per yielded batch; larger shares use gradient accumulation. Defaults to
                the DataLoader's `batch_size`, or 1024.
            collate: Merges a list of samples into a batch. It may drop samples, and return None if none is left.
            after_step: Called once whenever `steps` has advanced: the place for logging, validation and checkpoints.
                A member that joins late is not held up by it while it catches up.
            check_loss: Whether to refuse a loss whose gradient depends on how a batch is split.

        Yields:
            Collated micro-batches.

        Raises:
            CallOrderError: A batch was not followed by `step`.
            SetupMismatchError: This member's job, model, optimizer or data differs from the swarm's.
            UnsupportedLoopError: The DataLoader has its own sampler, or the loss is not a mean.
        """
        source = BatchSource(data, self.job, micro_batch_size, collate)
        if not self._has_started:
            yield from self._dry_run_and_join(source, check_loss=check_loss)
        model = self._model
        assert model is not None

        reported = self.steps
        while True:
            # The loop's body calls `step` for each of these. The last call waits for the all-reduce and applies it.
            yield from self._remaining_micro_batches(source)

            if self.steps != reported:
                reported = self.steps
                is_catching_up = model.is_replaying and self.steps < self.job.steps
                if after_step is not None and not is_catching_up:
                    after_step()

            positions = self._next_positions()
            if positions is not None:
                own = self._ranks.share(positions)
                self._accumulator = Accumulator(model, own, len(positions), source.micro_batch_size)
                self._submit_and_wait_if_done(self._accumulator)  # a rank may have no samples
            elif self.steps == reported:
                return

    def step(
        self,
        optimizer: Optimizer | Sequence[Optimizer],
        scheduler: LRScheduler | Sequence[LRScheduler] | None = None,
        *,
        max_grad_norm: float | None = None,
        scaler: torch.amp.GradScaler | None = None,
        extra_state: Stateful | Sequence[Stateful] | None = None,
        weight: SupportsFloat | None = None,
        metrics: Mapping[str, SupportsFloat | None] | None = None,
        monitor: SupportsFloat | None = None,
    ) -> None:
        """Average the gradients across the swarm, step the optimizer and the scheduler, and clear the gradients.

        Blocks until the step is committed or must be retried. For all but the last micro-batch of a member's share, it
        only accumulates. The first call fixes the first five arguments and the names of the metrics.

        Args:
            optimizer: One or several optimizers. Their step hooks see the global gradient.
            scheduler: Learning rate schedulers, stepped after each optimizer step.
            max_grad_norm: Clips the global gradient like `torch.nn.utils.clip_grad_norm_`.
            scaler: The GradScaler that scaled the loss. This call replaces its `unscale_`, `step` and `update`.
            extra_state: Objects that step hooks update, such as an EMA model. Members that join get their state dicts.
            weight: What the loss is a mean over, such as the number of tokens. Defaults to the denominator of its
                cross-entropy if it has one, and otherwise to the number of samples.
            metrics: Numbers to average over the swarm by `weight`, into `Swarm.metrics`. None stands for no value.
            monitor: A metric for ReduceLROnPlateau, which is stepped with its mean whenever a member passes one.

        Raises:
            CallOrderError: No batch was drawn since the previous call, or a fixed argument changed.
            SetupMismatchError: The members disagree on the learning rate or on which parameters are frozen.
            UnsupportedLoopError: The loop modified gradients, parameters or the optimizer itself, or the model or the
                optimizer cannot be replicated.
        """
        self._observing.close()
        if self._pending is None:
            raise CallOrderError("step called without a new batch", remedy="call swarm.step once after each batch")
        samples, observer = self._pending
        self._pending = None
        if scaler is None or not scaler.is_enabled():
            scaler = NO_SCALER
        rule = UpdateRule(_as_tuple(optimizer), _as_tuple(scheduler), scaler, max_grad_norm, _as_tuple(extra_state))
        given = {**(metrics or {}), MONITOR: monitor}
        denominator = observer.weight(samples) if weight is None else _to_float(weight)

        if self._model is not None:
            if rule != self._model.rule or not given.keys() <= set(self._model.metric_names):
                raise CallOrderError(
                    "step got another optimizer, scheduler, scaler, max_grad_norm or metric than in its first call",
                    remedy="pass all of them in every call; a metric may be None",
                )
            self._model.check_unmodified()
        if self._dry_run is None:
            self._add(denominator, {name: _to_float(value) for name, value in given.items() if value is not None})
            return

        self._dry_run.add(rule.parameters, denominator)
        self._observes_losses = weight is None and bool(observer.losses)
        self._model = self._model or LoopModel.of(self.job, rule, self._dry_run.modules, given)
        self._model.clear_gradients()
        self._model.reset_buffers()

    def _offer(self, batch: Any, samples: int) -> Iterator[Any]:
        """Yield a micro-batch, and observe the loop's body until it calls `step`."""
        observer = LossObserver()
        self._pending = samples, observer
        with self._observing:
            if self._dry_run is not None:
                self._observing.enter_context(self._dry_run.observing())
            if self._observes_losses:
                self._observing.enter_context(observer)
            yield batch
        if self._pending is not None:
            raise CallOrderError("a batch was not followed by a step", remedy="call swarm.step once after each batch")

    def _dry_run_and_join(self, source: BatchSource, *, check_loss: bool) -> Iterator[Any]:
        """Yield the batches of the dry run, and then join the swarm."""
        data = {} if self.job.private_data else source.describe()
        batches = source.load_dry_run(min(DRY_RUN_SAMPLES, source.micro_batch_size, self.job.global_batch))
        self._dry_run = dry_run = DryRun()
        for batch, samples in (collate() for collate in batches):
            if batch is not None:
                yield from self._offer(batch, samples)
        model = self._model
        assert model is not None
        dry_run.check(has_scaler=model.rule.scaler.is_enabled(), compare=check_loss and len(batches) > 1)
        self._dry_run = None
        self._has_started = True

        setup = MemberSetup(shorten(self.job.describe() | data | model.describe()), shorten(model.describe_start()))
        setup.check(msgspec.json.decode(self._ranks.from_root(msgspec.json.encode(setup)), type=MemberSetup), "rank 0")
        if self._network is not None:
            self._workload = LoopWorkload(model, self._network.peer_id, self._ranks, self._network.senders)
            self._network.train(self._workload, setup)

    def _remaining_micro_batches(self, source: BatchSource) -> Iterator[Any]:
        if self._accumulator is None or self._accumulator.is_done:
            return
        for batch, samples in source.load(self._accumulator.micro_batches):
            if batch is None:
                self._add(0, {})
            else:
                yield from self._offer(batch, samples)

    def _add(self, weight: float, metrics: Mapping[str, float]) -> None:
        assert self._accumulator is not None
        self._accumulator.add(weight, metrics)
        self._submit_and_wait_if_done(self._accumulator)

    def _submit_and_wait_if_done(self, accumulator: Accumulator) -> None:
        """After the last micro-batch, submit the contribution and wait for the step or for more positions."""
        if not accumulator.is_done:
            return
        self._ranks.reduce(accumulator.vector)
        if self._local_batch is not None:
            self._local_batch.submit(accumulator.vector)
        before = self.steps
        self._queued_positions = self._wait(until=lambda: self.steps > before)

    def _next_positions(self) -> Indices | None:
        """Return this member's next samples, or None once a step was applied or the swarm has ended."""
        before = self.steps
        positions = self._queued_positions
        self._queued_positions = None
        if positions is None and before < self.job.steps:
            positions = self._wait(until=lambda: self.steps != before)
        if self._local_batch is not None:
            self._local_batch.start_timer()
        return positions

    def _wait(self, until: Callable[[], bool]) -> Indices | None:
        """Apply the swarm's steps until it assigns positions; return None once `until()` holds or it has ended."""
        assert self._model is not None
        if self._network is None or self._workload is None:
            return self._ranks.follow(self._model, until)
        self._local_batch = self._workload.next_local_batch(until)
        if self._local_batch is None:
            self._network.raise_if_failed()
            return None
        self._ranks.send(Command.BATCH, self._local_batch.positions)
        return self._local_batch.positions

    def _leave(self, network: NetworkThread, *, failed: bool) -> None:
        if self.steps < self.job.steps:
            network.leave()
        if failed:
            self._ranks.detach()
        if self._workload is not None:
            self._workload.decline_until_end(self._local_batch)
        self._ranks.send(Command.STOP)
        network.join()
        if not failed:
            network.raise_if_failed()


def _as_tuple[T](value: T | Sequence[T] | None) -> tuple[T, ...]:
    if value is None:
        return ()
    return tuple(value) if isinstance(value, Sequence) else (value,)


def _to_float(value: SupportsFloat) -> float:
    return float(value.detach() if isinstance(value, torch.Tensor) else value)
