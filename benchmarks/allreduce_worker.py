"""One process of `benchmarks.allreduce`: a rank of one contender.

It says where it can be reached, hears of the others, and then adds up once for each line that it reads. Times are
those of the machine's monotonic clock, which all processes share.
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

from hydra_node import allocator
from hydra_node.batching.telemetry import Telemetry
from hydra_node.collective.options import Options
from hydra_node.collective.protocol.record import Ranges
from hydra_node.collective.protocol.workload import ANYTHING, CommittedStep, Contribution
from hydra_node.collective.runtime.driver import Collective
from hydra_node.collective.tensor import vectors
from hydra_node.collective.tensor.vectors import Vector
from hydra_node.p2p.address import PeerAddress
from hydra_node.p2p.bulk.stream import Payload
from hydra_node.p2p.bulk.transport import Bulk
from hydra_node.p2p.identity import Identity, PeerId
from hydra_node.p2p.node.peer import PeerNode


def end() -> None:
    """When whoever started this process is gone: so are the others, and there is nothing to put in order."""
    os._exit(0)


def say(**fields: Any) -> None:
    try:
        sys.stdout.write(json.dumps(fields) + "\n")
        sys.stdout.flush()
    except BrokenPipeError:
        end()


async def hear() -> Any:
    line = await asyncio.to_thread(sys.stdin.readline)
    if not line:
        end()
    return json.loads(line)


def gradient(rank: int, size: int) -> Vector:
    return np.random.default_rng(rank).standard_normal(size, dtype=np.float32)


class Watch:
    """Begins with a round and says how it went."""

    def __init__(self) -> None:
        self.started = time.monotonic()
        self.busy = time.process_time()

    def say(self, result: Vector) -> None:
        ended, busy = time.monotonic(), time.process_time()
        check = float(result[:: len(result) // 100].astype(np.float64).sum())
        say(started=self.started, ended=ended, cpu=busy - self.busy, check=check)


class Butterfly:
    """Reduce-scatter and all-gather over payload connections: no digests, no votes, no tolerance."""

    def __init__(self, me: PeerId, peers: tuple[PeerId, ...], size: int) -> None:
        self.me = me
        self.peers = peers
        self.layout = vectors.shards(size, peers)
        start, stop = self.layout[me]
        self.shards = {peer: np.empty(stop - start, np.float32) for peer in peers if peer != me}
        self.result = np.empty(size, np.float32)
        self.bulk: Bulk | None = None
        self.loop = asyncio.get_running_loop()
        self.arrived: dict[bytes, asyncio.Semaphore] = {b"shard": asyncio.Semaphore(0), b"part": asyncio.Semaphore(0)}

    def read(self, sender: PeerId, header: bytes, payload: Payload) -> None:
        start, stop = self.layout[sender]
        place = self.shards[sender] if header == b"shard" else self.result[start:stop]
        payload.read_into(place.data)
        self.loop.call_soon_threadsafe(self.arrived[header].release)

    async def reduce(self, vector: Vector) -> Vector:
        assert self.bulk is not None
        place = self.peers.index(self.me)
        others = self.peers[place + 1 :] + self.peers[:place]
        start, stop = self.layout[self.me]
        async with asyncio.TaskGroup() as tasks:
            for peer in others:
                piece = vector[slice(*self.layout[peer])]
                tasks.create_task(self.bulk.send(peer, b"shard", piece.data))
            for _ in others:
                await self.arrived[b"shard"].acquire()
            parts = [vector[start:stop] if peer == self.me else self.shards[peer] for peer in self.peers]
            mine = self.result[start:stop]
            await asyncio.to_thread(vectors.sum_into, mine, parts, [1 / len(parts)] * len(parts))
            for peer in others:
                tasks.create_task(self.bulk.send(peer, b"part", mine.data))
            for _ in others:
                await self.arrived[b"part"].acquire()
        return self.result


@contextlib.asynccontextmanager
async def meet(host: str, entry: str) -> AsyncIterator[tuple[PeerNode, list[PeerAddress]]]:
    """A node, and where all ranks can be reached."""
    bootstrap = [] if entry == "-" else [PeerAddress.parse(entry)]
    async with PeerNode.start(Identity.generate(), host, bootstrap=bootstrap) as node:
        say(address=str(node.address))
        addresses = [PeerAddress.parse(text) for text in await hear()]
        node.learn(addresses)
        yield node, addresses


async def bare(vector: Vector, encrypted: bool, host: str, entry: str) -> None:
    async with meet(host, entry) as (node, addresses):
        butterfly = Butterfly(node.peer_id, tuple(address.peer_id for address in addresses), len(vector))
        async with Bulk.start(node, "butterfly/1", butterfly.read, encrypted=encrypted) as bulk:
            butterfly.bulk = bulk
            say(ready=True)
            while True:
                await hear()
                watch = Watch()
                result = await butterfly.reduce(vector)
                watch.say(result)


class Rounds:
    """A training that computes nothing: each round of the benchmark is a step."""

    outlook = ANYTHING

    def __init__(self, vector: Vector) -> None:
        self.vector = vector
        self.watch: Watch | None = None

    def plan(self, step: int, members: tuple[str, ...], telemetry: Mapping[str, Telemetry]) -> dict[str, Ranges]:
        first = step * len(members)
        return {peer: ((first + place, first + place + 1),) for place, peer in enumerate(members)}

    async def contribute(self, step: int, ranges: Ranges) -> Contribution:
        if step == 0:
            say(ready=True)
        await hear()
        self.watch = Watch()
        return Contribution(self.vector, 1, Telemetry(1, 0.0))

    async def apply(self, committed: CommittedStep) -> bytes:
        assert self.watch is not None
        self.watch.say(committed.vector)
        return committed.step.to_bytes(32, "big")

    async def state(self) -> tuple[int, bytes]:
        raise AssertionError("nobody joins a benchmark late")

    async def restore(self, step: int, state: memoryview) -> bytes:
        raise AssertionError("nobody joins a benchmark late")


async def recorded(vector: Vector, options: Options, host: str, entry: str) -> None:
    async with meet(host, entry) as (node, _):
        await Collective(node, node.identity, b"benchmark", Rounds(vector), options).run(until_step=10**6)


def gloo(vector: Vector, rank: int, peers: int, store: str) -> None:
    import torch
    import torch.distributed as dist

    torch.set_num_threads(1)
    dist.init_process_group("gloo", init_method=f"file://{store}", rank=rank, world_size=peers)
    say(ready=True)
    while sys.stdin.readline():
        work = torch.from_numpy(vector.copy())
        watch = Watch()
        dist.all_reduce(work)
        watch.say(work.div_(peers).numpy())


def main() -> None:
    kind, rank, peers, size, *rest = sys.argv[1:]
    vector = gradient(int(rank), int(size))
    if kind == "gloo":
        gloo(vector, int(rank), int(peers), rest[0])
        return
    allocator.keep_freed()
    if kind == "recorded":
        transport, codec, host, entry = rest
        options = Options(min_members=int(peers), encrypted=transport == "tls", codec=cast(Any, codec))
        asyncio.run(recorded(vector, options, host, entry))
    else:
        transport, _, host, entry = rest
        asyncio.run(bare(vector, transport == "tls", host, entry))


if __name__ == "__main__":
    main()
