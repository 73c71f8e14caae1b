"""One Hydra or gloo rank of `benchmarks.allreduce`.

It prints its address, reads those of the other ranks, then runs one All-Reduce per input line. Timestamps come from the
monotonic clock, which all processes share.
"""

import asyncio
import contextlib
import json
import os
import sys
import time
from collections.abc import AsyncIterator, Mapping
from typing import Any, cast

import numpy as np

from hydra_node.allreduce.core.policy import Roster
from hydra_node.allreduce.core.record import Ranges
from hydra_node.allreduce.core.workload import UNCONSTRAINED, CommittedStep, Contribution
from hydra_node.allreduce.options import HOME_LINK_SPEED, CollectiveOptions
from hydra_node.allreduce.runtime.driver import Collective
from hydra_node.allreduce.tensor import vectors
from hydra_node.allreduce.tensor.vectors import Vector
from hydra_node.batching.telemetry import Telemetry
from hydra_node.p2p import tasks
from hydra_node.p2p.address import PeerAddress
from hydra_node.p2p.bulk.stream import InboundPayload
from hydra_node.p2p.bulk.transport import BulkTransport
from hydra_node.p2p.identity import Identity, PeerId
from hydra_node.p2p.node.peer import PeerNode
from hydra_node.system import allocator


def exit_now() -> None:
    """Exit without cleanup: the parent process is gone, and so are the other ranks."""
    os._exit(0)


def emit(**fields: Any) -> None:
    try:
        sys.stdout.write(json.dumps(fields) + "\n")
        sys.stdout.flush()
    except BrokenPipeError:
        exit_now()


async def receive() -> Any:
    line = await asyncio.to_thread(sys.stdin.readline)
    if not line:
        exit_now()
    return json.loads(line)


def gradient(rank: int, size: int) -> Vector:
    return np.random.default_rng(rank).standard_normal(size, dtype=np.float32)


class Stopwatch:
    """Measures the wall and CPU time of a round."""

    def __init__(self) -> None:
        self.started = time.monotonic()
        self.busy = time.process_time()

    def emit(self, result: Vector) -> None:
        ended, busy = time.monotonic(), time.process_time()
        check = float(result[:: len(result) // 100].astype(np.float64).sum())
        emit(started=self.started, ended=ended, cpu=busy - self.busy, check=check)


class Butterfly:
    """Reduce-scatter and all-gather over the bulk transport, without digests, votes or fault tolerance."""

    def __init__(self, me: PeerId, peers: tuple[PeerId, ...], size: int) -> None:
        self.me = me
        self.peers = peers
        self.layout = vectors.shards(size, peers)
        start, stop = self.layout[me]
        self.shards = {peer: np.empty(stop - start, np.float32) for peer in peers if peer != me}
        self.result = np.empty(size, np.float32)
        self.bulk: BulkTransport | None = None
        self.loop = asyncio.get_running_loop()
        self.arrived: dict[bytes, asyncio.Semaphore] = {b"shard": asyncio.Semaphore(0), b"part": asyncio.Semaphore(0)}

    def read(self, sender: PeerId, header: bytes, payload: InboundPayload) -> None:
        start, stop = self.layout[sender]
        place = self.shards[sender] if header == b"shard" else self.result[start:stop]
        payload.read_into(place.data)
        self.loop.call_soon_threadsafe(self.arrived[header].release)

    async def reduce(self, vector: Vector) -> Vector:
        assert self.bulk is not None
        place = self.peers.index(self.me)
        others = self.peers[place + 1 :] + self.peers[:place]
        start, stop = self.layout[self.me]
        async with asyncio.TaskGroup() as sending:
            for peer in others:
                piece = vector[slice(*self.layout[peer])]
                sending.create_task(self.bulk.send(peer, b"shard", piece.data))
            for _ in others:
                await self.arrived[b"shard"].acquire()
            parts = [vector[start:stop] if peer == self.me else self.shards[peer] for peer in self.peers]
            mine = self.result[start:stop]
            await asyncio.to_thread(vectors.sum_into, mine, parts, [1 / len(parts)] * len(parts))
            for peer in others:
                sending.create_task(self.bulk.send(peer, b"part", mine.data))
            for _ in others:
                await self.arrived[b"part"].acquire()
        return self.result


@contextlib.asynccontextmanager
async def rendezvous(host: str, entry: str) -> AsyncIterator[tuple[PeerNode, list[PeerAddress]]]:
    """Start a node and exchange addresses with all ranks."""
    bootstrap = [] if entry == "-" else [PeerAddress.parse(entry)]
    async with PeerNode.start(Identity.generate(), host, bootstrap=bootstrap) as node:
        emit(address=str(node.address))
        addresses = [PeerAddress.parse(text) for text in await receive()]
        node.add_addresses(addresses)
        yield node, addresses


async def bare(vector: Vector, encrypted: bool, host: str, entry: str) -> None:
    async with rendezvous(host, entry) as (node, addresses):
        butterfly = Butterfly(node.peer_id, tuple(address.peer_id for address in addresses), len(vector))
        async with BulkTransport(node, "butterfly/1", butterfly.read, encrypted=encrypted) as bulk:
            butterfly.bulk = bulk
            emit(ready=True)
            while True:
                await receive()
                watch = Stopwatch()
                result = await butterfly.reduce(vector)
                watch.emit(result)


def state_digest(step: int) -> bytes:
    """Stand in for the digest of the training state before `step`."""
    return step.to_bytes(32, "big")


class RoundWorkload:
    """A workload that computes nothing and takes one step per benchmark round."""

    constraints = UNCONSTRAINED

    def __init__(self, vector: Vector) -> None:
        self.vector = vector
        self.watch: Stopwatch | None = None

    def plan(self, step: int, members: tuple[str, ...], telemetry: Mapping[str, Telemetry]) -> dict[str, Ranges]:
        first = step * len(members)
        return {peer: ((first + place, first + place + 1),) for place, peer in enumerate(members)}

    async def contribute(self, step: int, ranges: Ranges) -> Contribution:
        if step == 0:
            emit(ready=True)
        await receive()
        self.watch = Stopwatch()
        return Contribution(self.vector, 1, Telemetry(1, 0.0))

    async def apply(self, committed: CommittedStep) -> bytes:
        assert self.watch is not None
        self.watch.emit(committed.vector)
        return state_digest(committed.step + 1)

    async def state(self) -> tuple[int, bytes]:
        raise AssertionError("unexpected state transfer")

    async def restore(self, step: int, state: memoryview) -> bytes:
        raise AssertionError("unexpected state transfer")


async def recorded(vector: Vector, options: CollectiveOptions, host: str, entry: str) -> None:
    async with rendezvous(host, entry) as (node, addresses):
        roster = Roster(tuple(sorted(address.peer_id for address in addresses)))
        collective = Collective(node, node.identity, b"benchmark", RoundWorkload(vector), options, policy=roster)
        await collective.run(until_step=10**6, state_digest=state_digest(0))


def gloo(vector: Vector, rank: int, peers: int, store: str) -> None:
    import torch
    import torch.distributed as dist

    torch.set_num_threads(1)
    dist.init_process_group("gloo", init_method=f"file://{store}", rank=rank, world_size=peers)
    emit(ready=True)
    while sys.stdin.readline():
        work = torch.from_numpy(vector.copy())
        watch = Stopwatch()
        dist.all_reduce(work)
        watch.emit(work.div_(peers).numpy())


def main() -> None:
    kind, rank, peers, size, *rest = sys.argv[1:]
    vector = gradient(int(rank), int(size))
    if kind == "gloo":
        gloo(vector, int(rank), int(peers), rest[0])
        return
    allocator.retain_freed_memory()
    if kind == "recorded":
        transport, codec, host, entry = rest
        upload_seconds = vector.nbytes / HOME_LINK_SPEED
        options = CollectiveOptions(grace=upload_seconds, encrypted=transport == "tls", codec=cast(Any, codec))
        tasks.run(recorded(vector, options, host, entry))
    else:
        transport, _, host, entry = rest
        tasks.run(bare(vector, transport == "tls", host, entry))


if __name__ == "__main__":
    main()
