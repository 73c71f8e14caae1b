"""Fault-tolerant data-parallel training from an ordinary PyTorch loop."""

import asyncio
import contextlib
import hashlib
import json
import logging
import shutil
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import Future
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Protocol, Self

import numpy as np
import torch
from torch.utils.data import default_collate

from hydra_node import allocator
from hydra_node.collective.options import Options
from hydra_node.collective.runtime.driver import Collective
from hydra_node.errors import HydraError
from hydra_node.host import bootstrap_hosts, default_listen_address, lock_directory, parse_listen
from hydra_node.p2p import event_loop
from hydra_node.p2p.address import PeerAddress
from hydra_node.p2p.identity import Identity
from hydra_node.p2p.node.peer import PeerNode
from hydra_node.p2p.transport.frames import Buffer
from hydra_node.training.api.loop import LocalBatch, LoopWorkload
from hydra_node.training.api.replica import Replica
from hydra_node.training.data.sampler import Sampler
from hydra_node.training.data.sampler_state import SamplerState
from hydra_node.training.engine.local_checkpoint import LocalCheckpoint

log = logging.getLogger(__name__)

DRY_RUN_SAMPLES = 8
LEAVE_TIMEOUT_SECONDS = 5.0
START_TIMEOUT_SECONDS = 60.0
MIN_CHECKPOINT_INTERVAL_SECONDS = 1.0
MAX_CHECKPOINT_BYTES_PER_SECOND = 20 * 1024**2  # limits disk traffic: larger states are saved less often


class CallOrderError(HydraError):
    """`Swarm.step` was not called exactly once after each batch."""


class Dataset(Protocol):
    """A map-style dataset. Every member must return the same sample for the same index."""

    def __len__(self) -> int: ...

    def __getitem__(self, index: int, /) -> Any: ...


@dataclass(frozen=True, slots=True)
class SwarmJob:
    """Configuration of a `Swarm`. Processes join the same swarm only if all fields except `bootstrap` match.

    Attributes:
        name: Name of the training run.
        steps: Total number of optimizer steps.
        global_batch: Samples per step, summed over all members.
        seed: Seed for shuffling the dataset. It does not seed torch.
        min_trainers: Members required to start; more can join later. With less than two thirds of the members, a
            network partition at launch can form two separate swarms.
        shares: Policy that sizes the local batches: "equal", "throughput" (proportional to samples per second),
            "waterfill" (all members finish at the same time) or "rl" (learned).
        bootstrap: `Swarm.address` of peers that are usually online; empty for the first member. A member with bootstrap
            peers never starts training alone.
    """

    name: str
    steps: int
    global_batch: int
    seed: int = 0
    min_trainers: int = 1
    shares: str = "waterfill"
    bootstrap: tuple[str, ...] = ()

    def swarm_id(self) -> bytes:
        """Return the 32-byte identifier of this job's swarm."""
        terms = [self.name, self.steps, self.global_batch, self.seed, self.min_trainers, self.shares]
        return hashlib.sha256(b"hydra-loop:" + json.dumps(terms).encode()).digest()


class Swarm:
    """One member of a data-parallel training run. Create it with `Swarm.join` and use it as a context manager.

    Every member runs the same program and starts from one member's parameters. With SGD and AdamW, the trainable
    parameters are bitwise identical after each step, even across CPU types. Buffers such as BatchNorm statistics are
    not synchronized. Members may join late, leave or crash; they download the current state when they (re)join.

    Not thread-safe. Entering the context makes the process retain freed memory for reuse (`hydra_node.allocator`).

    Attributes:
        job: The job's configuration.
        address: This member's multiaddr, for other members' `SwarmJob.bootstrap`. Set on entering the context.

    Example:
        ```python
        job = SwarmJob("my-model", steps=1000, global_batch=256, bootstrap=("/ip4/192.0.2.7/tcp/4001/p2p/12D3...",))
        with Swarm.join(job) as swarm:
            for inputs, targets in swarm.batches(dataset):  # replaces the DataLoader
                loss_fn(model(inputs), targets).backward()
                swarm.step(optimizer)  # replaces optimizer.step() and optimizer.zero_grad()
        ```
    """

    def __init__(self, job: SwarmJob, identity: Identity, listen: str, folder: Path | None) -> None:
        self.job = job
        self.address = ""
        self._identity = identity
        self._bootstrap = [PeerAddress.parse(text) for text in job.bootstrap]
        self._folder = folder
        self._job_dir = None if folder is None else folder / f"job-{job.swarm_id()[:8].hex()}"
        known_hosts = bootstrap_hosts(self._bootstrap, self._job_dir)
        self._has_known_peers = bool(known_hosts)
        self._listen = parse_listen(listen or default_listen_address(known_hosts))
        self._workload: LoopWorkload | None = None
        self._local_batch: LocalBatch | None = None
        self._pending_samples = 0
        self._started: Future[None] = Future()
        self._workload_ready: Future[LoopWorkload] = Future()
        self._ended: Future[None] = Future()
        self._leaving: Future[None] = Future()
        self._thread = threading.Thread(target=self._run_thread, name="swarm", daemon=True)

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
        home = None if folder is None else Path(folder)
        identity = Identity.generate() if home is None else Identity.load_or_create(home / "peer.key")
        return cls(job, identity, listen, home)

    def __enter__(self) -> Self:
        allocator.retain_freed_memory()
        self._thread.start()
        self._started.result(START_TIMEOUT_SECONDS)
        return self

    def __exit__(self, kind: type[BaseException] | None, *_: object) -> None:
        if self.steps < self.job.steps:
            self._leaving.set_result(None)
        while self._workload is not None and self._workload.next_local_batch() is not None:
            pass  # Keep running deferred calls: other members may still request this member's state.
        self._thread.join()
        if kind is None:
            self._ended.result()

    @property
    def steps(self) -> int:
        """Number of optimizer steps completed."""
        return 0 if self._workload is None else max(0, self._workload.step - 1)

    @property
    def digest(self) -> bytes:
        """BLAKE3 digest of the training state, identical on all members; empty until training starts."""
        return b"" if self._workload is None else self._workload.digest

    @property
    def sampler_state(self) -> SamplerState:
        """Which sample positions have been trained on, await a retry or were skipped."""
        return SamplerState() if self._workload is None else self._workload.sampler_state

    def batches(
        self, dataset: Dataset, *, micro_batch_size: int = 1024, collate: Callable[[list[Any]], Any] = default_collate
    ) -> Iterator[Any]:
        """Iterate over this member's local batches until the job's last step. Call `step` once after each batch.

        Batch sizes vary with the machine's speed. The first batch is a dry run of up to 8 samples that lets `step`
        discover the optimizer's parameters; its gradient is discarded.

        Args:
            dataset: Map-style dataset, identical on all members. It is reshuffled every epoch.
            micro_batch_size: Maximum samples per yielded batch. Larger local batches use gradient accumulation.
            collate: Merges a list of samples into a batch, like a `DataLoader`'s `collate_fn`.

        Yields:
            Collated micro-batches.

        Raises:
            CallOrderError: A batch was not followed by `step`.
            HydraError: The collective failed.
        """
        sampler = Sampler(self.job.seed, len(dataset))
        if self._workload is None:
            self._pending_samples = min(DRY_RUN_SAMPLES, len(dataset))
            yield collate([dataset[index] for index in range(self._pending_samples)])
        while (local_batch := self._next_local_batch()) is not None:
            local_batch.start_timer()
            indices = np.concatenate([sampler.indices(start, stop) for start, stop in local_batch.ranges])
            for start in range(0, len(indices), micro_batch_size):
                micro_batch = indices[start : start + micro_batch_size]
                self._pending_samples = len(micro_batch)
                yield collate([dataset[int(index)] for index in micro_batch])
        if self._ended.done():
            self._ended.result()

    def step(
        self, optimizer: torch.optim.Optimizer, scheduler: torch.optim.lr_scheduler.LRScheduler | None = None
    ) -> None:
        """Average the gradients across the swarm, step the optimizer and reset the gradients to None.

        The loss must be a mean over the batch. Blocks until the step is committed or must be retried. For all but the
        last micro-batch of a local batch, it only accumulates the gradients.

        Args:
            optimizer: Optimizer of the model. It and its set of trainable parameters are fixed by the first call.
            scheduler: Learning rate scheduler, stepped without arguments after the optimizer. Fixed by the first call.

        Raises:
            CallOrderError: No batch was drawn since the previous call.
            InvalidModelError: There are no trainable parameters, or they are not contiguous float32.
        """
        if not self._pending_samples:
            raise CallOrderError("step called without a new batch", remedy="call swarm.step once after each batch")
        count, self._pending_samples = self._pending_samples, 0
        if self._workload is None:
            self._replica = Replica(optimizer, scheduler)
            self._replica.take_gradient()
            self._workload = LoopWorkload(self._replica, self.job.shares, self.job.global_batch)
            self._workload_ready.set_result(self._workload)
            return
        workload, local_batch = self._workload, self._local_batch
        assert local_batch is not None
        if local_batch.add(self._replica.take_gradient(), count):
            # A local batch that arrives before the step is committed means that the step is being retried.
            self._local_batch = workload.next_local_batch(until=lambda: workload.step > local_batch.step)

    def _next_local_batch(self) -> LocalBatch | None:
        if self._pending_samples or self._workload is None:
            raise CallOrderError("a batch was not followed by a step", remedy="call swarm.step once after each batch")
        if self._local_batch is None:
            self._local_batch = self._workload.next_local_batch(until=lambda: self.steps >= self.job.steps)
        return self._local_batch

    # Background thread.

    def _run_thread(self) -> None:
        try:
            with self._lock_folder():
                event_loop.run(self._run_node())
            self._ended.set_result(None)
        except BaseException as error:  # noqa: BLE001  # re-raised in the training thread
            self._ended.set_exception(error)
            if not self._started.done():
                self._started.set_exception(error)
        if self._workload_ready.done():
            self._workload_ready.result().end()

    @contextlib.contextmanager
    def _lock_folder(self) -> Iterator[None]:
        """Lock the folder, and delete the job's state after the last step so that a rerun starts from scratch."""
        if self._folder is None or self._job_dir is None:
            yield
            return
        with lock_directory(self._folder, label="folder"):
            if self._job_dir.exists():
                log.warning("resuming a previous run; to start from scratch, delete %s", self._job_dir)
            yield
            if self.steps >= self.job.steps:
                shutil.rmtree(self._job_dir, ignore_errors=True)

    async def _run_node(self) -> None:
        host, port = self._listen
        leaving = asyncio.wrap_future(self._leaving)
        async with PeerNode.start(self._identity, host, port, self._bootstrap, self._job_dir) as node:
            self.address = str(node.address)
            self._started.set_result(None)
            ready = asyncio.wrap_future(self._workload_ready)
            await asyncio.wait((ready, leaving), return_when=asyncio.FIRST_COMPLETED)
            if not ready.done():
                return
            # A member that knows of peers must wait for one, or it would start alone before discovering them.
            options = Options(min_members=max(self.job.min_trainers, 2 if self._has_known_peers else 1))
            collective = Collective(node, self._identity, self.job.swarm_id(), ready.result(), options)
            if self._job_dir is None:
                await self._train(collective, None)
                return
            checkpoint = LocalCheckpoint(self._job_dir / f"state-{self._replica.layout}")
            checkpointing = asyncio.create_task(_checkpoint_periodically(checkpoint, collective), name="checkpointing")
            try:
                await self._train(collective, await asyncio.to_thread(checkpoint.read))
            finally:
                checkpointing.cancel()
                await asyncio.wait([checkpointing])
            if self.steps < self.job.steps:
                await checkpoint.save(collective)

    async def _train(self, collective: Collective, state: Buffer | None) -> None:
        """Run the collective until the last step or until the training thread leaves."""
        leaving = asyncio.wrap_future(self._leaving)
        running = asyncio.create_task(collective.run(1 + self.job.steps, checkpoint=state))
        ends: list[asyncio.Future[None]] = [running, leaving]
        await asyncio.wait(ends, return_when=asyncio.FIRST_COMPLETED)
        if not running.done():
            collective.leave()
            await asyncio.wait([running], timeout=LEAVE_TIMEOUT_SECONDS)
            running.cancel()
        with contextlib.suppress(asyncio.CancelledError):
            await running


async def _checkpoint_periodically(checkpoint: LocalCheckpoint, collective: Collective) -> None:
    size = 0
    while True:
        await asyncio.sleep(max(MIN_CHECKPOINT_INTERVAL_SECONDS, size / MAX_CHECKPOINT_BYTES_PER_SECOND))
        size = await checkpoint.save(collective)
