"""Latency of a batch of eight DHT operations among sixteen peers, each with its own socket and routing table.

As in hivemind's benchmark, eight random peers concurrently store one value each under a new key, then a fresh sample of
eight peers concurrently reads it.

    python -m benchmarks.dht [--peers 16] [--rounds 15] [--dead 0] [--others PYTHON] [--json PATH]

Contenders are interleaved by round: `hydra`, and `hivemind` if the `--others` (or HYDRA_OTHERS) interpreter has it.
hivemind needs a separate environment because of conflicting dependencies. `--dead N` silently stops the last N peers
before the measurement.

Hydra's peers share one process and core, while hivemind runs a process per peer. Hydra stores eight replicas and
verifies a signature for each; hivemind stores five. Both use loopback, so there is no WAN latency or packet loss.
"""

import argparse
import asyncio
import json
import os
import random
import sys
import time
from contextlib import AsyncExitStack
from pathlib import Path
from typing import Protocol

from benchmarks.support import result
from benchmarks.support.processes import WORKERS
from hydra_node.p2p.identity import Identity
from hydra_node.p2p.node.peer import PeerNode

BATCH = 8
TTL = 600.0
TIMEOUT = 60.0


class Contender(Protocol):
    """A running DHT implementation."""

    name: str

    async def store(self, key: str, writers: list[int]) -> float:
        """Store one value from each writer and return the elapsed seconds."""

    async def get(self, key: str, readers: list[int]) -> tuple[float, int]:
        """Read the key from each reader and return the elapsed seconds and the total number of values found."""


class Hydra:
    """Our DHT: all peers in one process, on real sockets."""

    name = "hydra"

    def __init__(self, nodes: list[PeerNode]) -> None:
        self._nodes = nodes

    @classmethod
    async def start(cls, stack: AsyncExitStack, peers: int, dead: int) -> "Hydra":
        """Start and bootstrap the peers, then stop `dead` of them."""
        nodes = [await stack.enter_async_context(PeerNode.start(Identity.generate()))]
        doomed: list[AsyncExitStack] = []
        for number in range(1, peers):
            own = AsyncExitStack() if number >= peers - dead else stack
            if own is not stack:
                await stack.enter_async_context(own)
                doomed.append(own)
            assert nodes[0].address is not None
            nodes.append(
                await own.enter_async_context(PeerNode.start(Identity.generate(), bootstrap=[nodes[0].address]))
            )
        await joined(nodes)
        for own in doomed:
            await own.aclose()
        return cls(nodes[: peers - dead])

    async def store(self, key: str, writers: list[int]) -> float:
        begun = time.perf_counter()
        await asyncio.gather(*(self._nodes[number].dht.publish(key, b"v" * 100, TTL) for number in writers))
        return time.perf_counter() - begun

    async def get(self, key: str, readers: list[int]) -> tuple[float, int]:
        begun = time.perf_counter()
        found = await asyncio.gather(*(self._nodes[number].dht.find(key) for number in readers))
        return time.perf_counter() - begun, sum(map(len, found))


async def joined(nodes: list[PeerNode]) -> None:
    """Wait until every node has at least as many contacts as the replication factor."""
    enough = min(len(nodes) - 1, 8)
    async with asyncio.timeout(TIMEOUT):
        while True:
            if all(len(node.dht.contacts) >= enough for node in nodes):
                return
            await asyncio.sleep(0.05)


class Hivemind:
    """hivemind's DHT, run in its own environment by `workers/dht_hivemind.py`."""

    name = "hivemind"

    def __init__(self, process: asyncio.subprocess.Process, release: str) -> None:
        self._process = process
        self.release = release

    @classmethod
    async def start(cls, stack: AsyncExitStack, python: str, peers: int, dead: int) -> "Hivemind | None":
        """Start the peers, or return None if hivemind is not installed for `python`."""
        program = WORKERS / "dht_hivemind.py"
        process = await asyncio.create_subprocess_exec(
            python,
            str(program),
            *map(str, (peers, dead, TTL)),
            stdin=asyncio.subprocess.PIPE,
            stdout=asyncio.subprocess.PIPE,
            env={**os.environ, "HIVEMIND_LOGLEVEL": "ERROR"},
        )
        stack.push_async_callback(process.wait)
        assert process.stdin is not None
        assert process.stdout is not None
        stack.callback(process.stdin.close)
        line = await process.stdout.readline()
        return cls(process, json.loads(line)["version"]) if line else None

    async def store(self, key: str, writers: list[int]) -> float:
        return (await self._do("store", key, writers))[0]

    async def get(self, key: str, readers: list[int]) -> tuple[float, int]:
        return await self._do("get", key, readers)

    async def _do(self, operation: str, key: str, peers: list[int]) -> tuple[float, int]:
        assert self._process.stdin is not None
        assert self._process.stdout is not None
        self._process.stdin.write(f"{operation} {key} {' '.join(map(str, peers))}\n".encode())
        answer = json.loads(await self._process.stdout.readline())
        return answer["seconds"], answer["found"]


async def measure(peers: int, dead: int, rounds: int, python: str) -> tuple[list[result.Row], str]:
    """Run the contenders in turn and return their rows and hivemind's version."""
    times: dict[tuple[str, str], list[float]] = {}
    found: dict[str, int] = {}
    async with AsyncExitStack() as stack:
        contenders: list[Contender] = [await Hydra.start(stack, peers, dead)]
        if (other := await Hivemind.start(stack, python, peers, dead)) is not None:
            contenders.append(other)
        draw = random.Random(1)
        living = range(peers - dead)
        for number in range(rounds):
            writers, readers = draw.sample(living, BATCH), draw.sample(living, BATCH)
            for contender in contenders:
                storing = await contender.store(f"bench/{number}", writers)
                getting, count = await contender.get(f"bench/{number}", readers)
                times.setdefault((contender.name, "store"), []).append(storing)
                times.setdefault((contender.name, "get"), []).append(getting)
                found[contender.name] = found.get(contender.name, 0) + count
    case = f"{peers} peers{f' {dead} dead' if dead else ''}"
    rows = [result.row(f"{case} {operation}", name, "time", "s", taken) for (name, operation), taken in times.items()]
    rows += [
        result.row(f"{case} get", name, "found", "share", [count / (rounds * BATCH**2)])
        for name, count in found.items()
    ]
    return rows, other.release if other else "absent"


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--peers", type=int, default=16)
    parser.add_argument("--rounds", type=int, default=15)
    parser.add_argument("--dead", type=int, default=0)
    parser.add_argument("--others", default=os.environ.get("HYDRA_OTHERS", sys.executable), help=result.OTHERS)
    parser.add_argument("--json", type=Path)
    arguments = parser.parse_args()
    rows, hivemind = asyncio.run(measure(arguments.peers, arguments.dead, arguments.rounds, arguments.others))
    for row in rows:
        print(
            f"{row['case']:<24} {row['contender']:<10} {row['metric']:<6} "
            f"min {row['min']:.4f}  median {row['median']:.4f}  max {row['max']:.4f} {row['unit']}  n={row['n']}"
        )
    if hivemind == "absent":
        print("hivemind: skipped (pass an interpreter that has it with --others)")
    times = {(row["case"], row["contender"]): row for row in rows if row["metric"] == "time"}
    for (case, contender), own in times.items():
        if contender == "hydra" and (other := times.get((case, "hivemind"))):
            median, best = other["median"] / own["median"], other["min"] / own["min"]
            print(f"{case}: hydra is {median:.1f} times as fast as hivemind at the median, {best:.1f} times at best")
    result.write(arguments.json, "dht", rows, ("kademlia", "msgspec"), hivemind=hivemind)


if __name__ == "__main__":
    main()
