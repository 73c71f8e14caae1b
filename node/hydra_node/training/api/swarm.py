"""Training together in a plain PyTorch loop.

    job = SwarmJob("my-model", steps=1000, global_batch=256, bootstrap=("/ip4/192.0.2.7/tcp/4001/p2p/12D3...",))
    with Swarm.join(job) as swarm:
        for batch in swarm.batches(dataset):
            loss = model(batch).loss
            loss.backward()
            swarm.step(optimizer)
            optimizer.zero_grad()

Everybody runs the same program. `batches` gives each member its share of the global batch, as large as the machine is
fast, and `step` takes the step that all agreed on: the members' models are the same, bit by bit, after each. A member
may stop at any moment and come back, or come late: it gets the state from the others.

The first batch is a rehearsal of a few samples. It shows the swarm what the optimizer trains; its gradient is not used.
"""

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
from types import TracebackType
from typing import Any, Protocol, Self

import numpy as np
import torch
from torch.utils.data import default_collate

from hydra_node import allocator
from hydra_node.collective.options import Options
from hydra_node.collective.runtime.driver import Collective
from hydra_node.errors import HydraError
from hydra_node.host import alone, first_hosts, listening, parse_listen
from hydra_node.p2p import event_loop
from hydra_node.p2p.address import PeerAddress
from hydra_node.p2p.identity import Identity
from hydra_node.p2p.node.peer import PeerNode
from hydra_node.p2p.transport.frames import Buffer
from hydra_node.training.api.loop import LoopWorkload, Share
from hydra_node.training.api.replica import Replica
from hydra_node.training.data.sampler import Sampler
from hydra_node.training.data.sampler_state import SamplerState
from hydra_node.training.engine.local_checkpoint import LocalCheckpoint

log = logging.getLogger(__name__)

REHEARSAL = 8
LEAVE_SECONDS = 5.0
START_SECONDS = 60.0
KEEP_SECONDS = 1.0
KEEP_RATE = 20 * 1024**2
"""Bytes a second that may be written for the day on which all members are gone at once."""


class CallOrderError(HydraError):
    """Batches and steps did not alternate."""


class Dataset(Protocol):
    """What torch calls a map-style dataset: the same samples under the same numbers for every member."""

    def __len__(self) -> int: ...

    def __getitem__(self, index: int, /) -> Any: ...


@dataclass(frozen=True, slots=True)
class SwarmJob:
    """What the members of a swarm have agreed on. Who says anything else, but for `bootstrap`, meets others.

    `global_batch` are the samples of a step, all members' together. The training starts when `min_trainers` have found
    each other, and others come in later; where many start at once, let it be two thirds of them, or two swarms may
    begin. `bootstrap` are addresses of peers that are usually there (`Swarm.address`); the first peer needs none, and
    whoever has some waits for another one.
    """

    name: str
    steps: int
    global_batch: int
    seed: int = 0
    min_trainers: int = 1
    shares: str = "waterfill"
    bootstrap: tuple[str, ...] = ()

    def swarm_id(self) -> bytes:
        """The 32 bytes that tell this job's swarm from any other."""
        terms = [self.name, self.steps, self.global_batch, self.seed, self.min_trainers, self.shares]
        return hashlib.sha256(b"hydra-loop:" + json.dumps(terms).encode()).digest()


class Swarm:
    """A member of a swarm, for the duration of a `with`; see the module. For one thread, the one that trains.

    From then on this process keeps the memory that it frees (`allocator`).
    """

    def __init__(self, job: SwarmJob, identity: Identity, listen: str, folder: Path | None) -> None:
        self.job = job
        self.address = ""
        """Where other members find this one: an entry of their job's `bootstrap`."""
        self._identity = identity
        self._entries = [PeerAddress.parse(text) for text in job.bootstrap]
        self._folder = folder
        self._own = None if folder is None else folder / f"job-{job.swarm_id()[:8].hex()}"
        others = first_hosts(self._entries, self._own)
        self._knows_others = bool(others)
        self._listen = parse_listen(listen or listening(others))
        self._workload: LoopWorkload | None = None
        self._share: Share | None = None
        self._count = 0
        self._started: Future[None] = Future()
        self._bound: Future[LoopWorkload] = Future()
        self._ended: Future[None] = Future()
        self._leaving: Future[None] = Future()
        self._thread = threading.Thread(target=self._live, name="swarm", daemon=True)

    @classmethod
    def join(cls, job: SwarmJob, *, listen: str = "", folder: Path | str | None = None) -> Self:
        """A member of the job's swarm that others reach at `listen`: HOST:PORT, port 0 for any.

        By default that is this machine alone if the job's `bootstrap` is on it, else all its addresses.

        In its `folder`, which no other process uses meanwhile, it keeps its key, where it met the others, and now and
        then the training's state. So it comes back as the same peer, finds the others even if it was the first, without
        `bootstrap`, and the training goes on even if all were gone at once. After the last step only the key stays.
        """
        home = None if folder is None else Path(folder)
        identity = Identity.generate() if home is None else Identity.load_or_create(home / "peer.key")
        return cls(job, identity, listen, home)

    def __enter__(self) -> Self:
        allocator.keep_freed()
        self._thread.start()
        self._started.result(START_SECONDS)
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        if self.steps < self.job.steps:
            self._leaving.set_result(None)
        while self._workload is not None and self._workload.next_share() is not None:
            """No more samples; but others may need this member's state to the last."""
        self._thread.join()
        if kind is None:
            self._ended.result()

    @property
    def steps(self) -> int:
        """How many steps the model has taken."""
        return 0 if self._workload is None else max(0, self._workload.step - 1)

    @property
    def digest(self) -> bytes:
        """BLAKE3 of the state after the last step: the same for all members; empty before the first."""
        return b"" if self._workload is None else self._workload.digest

    @property
    def ledger(self) -> SamplerState:
        """What became of the samples so far."""
        return SamplerState() if self._workload is None else self._workload.ledger

    def batches(
        self, dataset: Dataset, *, largest: int = 1024, collate: Callable[[list[Any]], Any] = default_collate
    ) -> Iterator[Any]:
        """This member's batches until the job's last step, each to be followed by one `step`.

        A share of more than `largest` samples comes in several batches, whose gradients are added up: `largest` bounds
        the memory. Raises CallOrderError, and what ended the swarm.
        """
        order = Sampler(self.job.seed, len(dataset))
        if self._workload is None:
            self._count = min(REHEARSAL, len(dataset))
            yield collate([dataset[index] for index in range(self._count)])
        while (share := self._next_share()) is not None:
            share.begin()
            indices = np.concatenate([order.indices(start, stop) for start, stop in share.ranges])
            for start in range(0, len(indices), largest):
                piece = indices[start : start + largest]
                self._count = len(piece)
                yield collate([dataset[int(index)] for index in piece])
        if self._ended.done():
            self._ended.result()

    def step(
        self, optimizer: torch.optim.Optimizer, scheduler: torch.optim.lr_scheduler.LRScheduler | None = None
    ) -> None:
        """Gives the gradients to the swarm and takes the agreed step, then one of `scheduler`; blocks until then.

        Where this machine's share comes in several batches, only the last one's call takes the step.
        """
        if not self._count:
            raise CallOrderError("a step without a batch of its own", remedy="call swarm.step once after each batch")
        count, self._count = self._count, 0
        if self._workload is None:
            self._replica = Replica(optimizer, scheduler)
            self._replica.take_gradient()
            self._workload = LoopWorkload(self._replica, self.job.shares, self.job.global_batch)
            self._bound.set_result(self._workload)
            return
        workload, share = self._workload, self._share
        assert share is not None
        if share.add(self._replica.take_gradient(), count):
            # Samples that come before the step is taken: it is tried again.
            self._share = workload.next_share(after=lambda: workload.step > share.step)

    def _next_share(self) -> Share | None:
        if self._count or self._workload is None:
            raise CallOrderError(
                "a batch was not followed by a step", remedy="call swarm.step(optimizer) after each batch"
            )
        if self._share is None:
            self._share = self._workload.next_share(after=lambda: self.steps >= self.job.steps)
        return self._share

    # the other thread

    def _live(self) -> None:
        try:
            with self._at_home():
                event_loop.run(self._take_part())
            self._ended.set_result(None)
        except BaseException as error:  # noqa: BLE001  # raised again in the thread that trains
            self._ended.set_exception(error)
            if not self._started.done():
                self._started.set_exception(error)
        if self._bound.done():
            self._bound.result().end()

    @contextlib.contextmanager
    def _at_home(self) -> Iterator[None]:
        """The folder is this process's own; who runs the program again after the last step begins anew."""
        if self._folder is None or self._own is None:
            yield
            return
        with alone(self._folder, called="folder"):
            if self._own.exists():
                log.warning("this peer goes on with what it had begun; to begin anew, delete %s", self._own)
            yield
            if self.steps >= self.job.steps:
                shutil.rmtree(self._own, ignore_errors=True)

    async def _take_part(self) -> None:
        host, port = self._listen
        leaving = asyncio.wrap_future(self._leaving)
        async with PeerNode.start(self._identity, host, port, self._entries, self._own) as node:
            self.address = str(node.address)
            self._started.set_result(None)
            bound = asyncio.wrap_future(self._bound)
            await asyncio.wait((bound, leaving), return_when=asyncio.FIRST_COMPLETED)
            if not bound.done():
                return
            # Who knows of others never begins alone: it would not find them in time.
            options = Options(min_members=max(self.job.min_trainers, 2 if self._knows_others else 1))
            collective = Collective(node, self._identity, self.job.swarm_id(), bound.result(), options)
            if self._own is None:
                await self._train(collective, None)
                return
            kept = LocalCheckpoint(self._own / f"state-{self._replica.layout}")
            keeping = asyncio.create_task(_keep(kept, collective), name="keeping")
            try:
                await self._train(collective, await asyncio.to_thread(kept.read))
            finally:
                keeping.cancel()
                await asyncio.wait([keeping])
            if self.steps < self.job.steps:
                await kept.save(collective)

    async def _train(self, collective: Collective, state: Buffer | None) -> None:
        """Takes part until the last step, or until the thread that trains leaves."""
        leaving = asyncio.wrap_future(self._leaving)
        running = asyncio.create_task(collective.run(1 + self.job.steps, kept=state))
        ends: list[asyncio.Future[None]] = [running, leaving]
        await asyncio.wait(ends, return_when=asyncio.FIRST_COMPLETED)
        if not running.done():
            collective.leave()
            await asyncio.wait([running], timeout=LEAVE_SECONDS)
            running.cancel()
        with contextlib.suppress(asyncio.CancelledError):
            await running


async def _keep(kept: LocalCheckpoint, collective: Collective) -> None:
    """Keeps the state now and then, a large one seldom, until it is cancelled."""
    size = 0
    while True:
        await asyncio.sleep(max(KEEP_SECONDS, size / KEEP_RATE))
        size = await kept.save(collective)
