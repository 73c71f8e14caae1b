"""The hivemind worker of `benchmarks.dht`. Run in hivemind's environment: dht_hivemind.py PEERS DEAD TTL.

Reads `store KEY PEER PEER ...` or `get KEY PEER PEER ...` from stdin, runs it on those peers concurrently, and prints
{"seconds": ..., "found": ...}. Exits silently if hivemind is not installed.
"""

import asyncio
import json
import sys
import time
from typing import Any

try:
    import hivemind
except ImportError:
    sys.exit()


async def main(peers: int, dead: int, ttl: float) -> None:
    """Start the peers, each a process with its own go-libp2p daemon, then serve requests."""
    nodes: list[Any] = []
    try:
        for _ in range(peers):
            start = [str(address) for address in nodes[0].get_visible_maddrs()] if nodes else []
            nodes.append(await asyncio.to_thread(hivemind.DHT, initial_peers=start, start=True))
        for node in nodes[peers - dead :]:
            node.kill()
        emit({"version": hivemind.__version__})
        while line := await asyncio.to_thread(sys.stdin.readline):
            operation, key, *numbers = line.split()
            chosen = [int(number) for number in numbers]
            begun = time.perf_counter()
            if operation == "store":
                found = await store(nodes, key, chosen, ttl)
            else:
                found = await get(nodes, key, chosen)
            emit({"seconds": time.perf_counter() - begun, "found": found})
    finally:
        for node in nodes:
            node.shutdown()


async def store(nodes: list[Any], key: str, writers: list[int], ttl: float) -> int:
    """Store one subkey per writer and return the number of successes."""
    expires = hivemind.utils.get_dht_time() + ttl

    async def one(number: int) -> bool:
        return await nodes[number].store(
            key, subkey=str(number), value=b"v" * 100, expiration_time=expires, return_future=True
        )

    return sum(await asyncio.gather(*map(one, writers)))


async def get(nodes: list[Any], key: str, readers: list[int]) -> int:
    """Read the key from each reader and return the total number of values found."""

    async def one(number: int) -> int:
        result = await nodes[number].get(key, latest=True, return_future=True)
        return len(result.value) if result else 0

    return sum(await asyncio.gather(*map(one, readers)))


def emit(value: dict[str, Any]) -> None:
    sys.stdout.write(json.dumps(value) + "\n")
    sys.stdout.flush()


if __name__ == "__main__":
    asyncio.run(main(int(sys.argv[1]), int(sys.argv[2]), float(sys.argv[3])))
