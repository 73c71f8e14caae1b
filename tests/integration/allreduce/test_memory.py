"""A member's memory overhead on real sockets matches docs/explanation/allreduce.md."""

import asyncio
import contextlib
import tracemalloc
from collections.abc import Mapping
from pathlib import Path

import numpy as np
import pytest

from hydra_node.allreduce.core.policy import TRUSTED_PEERS
from hydra_node.allreduce.core.record import Ranges
from hydra_node.allreduce.core.workload import UNCONSTRAINED, CommittedStep, Contribution
from hydra_node.allreduce.options import CodecName, CollectiveOptions
from hydra_node.allreduce.runtime.driver import Collective
from hydra_node.batching.telemetry import Telemetry
from hydra_node.p2p.identity import Identity
from hydra_node.p2p.node.peer import PeerNode

MEMBERS = 4
SIZE = 5_000_000
STEPS = 5


class Constant:
    """Contributes the same vector in every step."""

    constraints = UNCONSTRAINED

    def __init__(self, vector: np.ndarray) -> None:
        self.vector = vector

    def plan(self, step: int, members: tuple[str, ...], telemetry: Mapping[str, Telemetry]) -> dict[str, Ranges]:
        return {peer: ((index, index + 1),) for index, peer in enumerate(members)}

    async def contribute(self, step: int, ranges: Ranges) -> Contribution:
        return Contribution(self.vector, 1, Telemetry(1, 0.1))

    async def apply(self, committed: CommittedStep) -> bytes:
        return bytes(32)

    async def state(self) -> tuple[int, bytes]:
        raise AssertionError("nobody joins")

    async def restore(self, step: int, state: memoryview) -> bytes:
        raise AssertionError("no member should need a snapshot")


async def peak(codec: CodecName, folder: Path) -> float:
    """Return the peak memory per member, in vectors, excluding contributions."""
    options = CollectiveOptions(
        min_members=MEMBERS, codec=codec, history_bytes=0, failure_timeout=60.0, min_timeout=60.0
    )
    vector = np.random.default_rng(1).standard_normal(SIZE).astype("<f4")
    async with contextlib.AsyncExitStack() as stack:
        nodes: list[PeerNode] = []
        swarm = []
        for index in range(MEMBERS):
            identity = Identity.load_or_create(folder / f"key{index}")
            entry = [nodes[0].address] if nodes else []
            nodes.append(await stack.enter_async_context(PeerNode.start(identity, "127.0.0.1", 0, entry)))
            swarm.append(Collective(nodes[-1], identity, b"memory", Constant(vector), options, policy=TRUSTED_PEERS))
        tracemalloc.start()
        try:
            await asyncio.gather(*(member.run(STEPS) for member in swarm))
            return tracemalloc.get_traced_memory()[1] / MEMBERS / vector.nbytes
        finally:
            tracemalloc.stop()


# Typical values are in docs/explanation/allreduce.md; retransmissions under load briefly add to them.
@pytest.mark.slow
@pytest.mark.parametrize(("codec", "maximum"), [("fp32", 3.6), ("int4", 7.0), ("int8", 7.0)])
async def test_memory_overhead_is_a_few_vectors(codec: CodecName, maximum: float, tmp_path: Path) -> None:
    assert await peak(codec, tmp_path) < maximum
