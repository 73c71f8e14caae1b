"""What a member needs besides its model, with real sockets: as docs/explanation/allreduce.md says."""

import asyncio
import contextlib
import tracemalloc
from collections.abc import Mapping
from pathlib import Path
from typing import Literal

import numpy as np
import pytest

from hydra_node.batching.telemetry import Telemetry
from hydra_node.collective.options import Options
from hydra_node.collective.protocol.record import Ranges
from hydra_node.collective.protocol.workload import ANYTHING, CommittedStep, Contribution
from hydra_node.collective.runtime.driver import Collective
from hydra_node.p2p.identity import Identity
from hydra_node.p2p.node.peer import PeerNode

MEMBERS = 4
SIZE = 5_000_000
STEPS = 5


class Constant:
    """Offers the same vector in every step."""

    outlook = ANYTHING

    def __init__(self, vector: np.ndarray) -> None:
        self.vector = vector

    def plan(self, step: int, members: tuple[str, ...], telemetry: Mapping[str, Telemetry]) -> dict[str, Ranges]:
        return {peer: ((place, place + 1),) for place, peer in enumerate(members)}

    async def contribute(self, step: int, ranges: Ranges) -> Contribution:
        return Contribution(self.vector, 1, Telemetry(1, 0.1))

    async def apply(self, committed: CommittedStep) -> bytes:
        return bytes(32)

    async def state(self) -> tuple[int, bytes]:
        raise AssertionError("nobody joins")

    async def restore(self, step: int, state: memoryview) -> bytes:
        raise AssertionError("nobody falls behind")


async def peak(codec: Literal["fp32", "bf16", "int8"], folder: Path) -> float:
    """The most that members held at a time, on average, in vectors; their contributions are not counted."""
    options = Options(min_members=MEMBERS, codec=codec, history_bytes=0, silence=60.0, floor=60.0)
    vector = np.random.default_rng(1).standard_normal(SIZE).astype("<f4")
    async with contextlib.AsyncExitStack() as stack:
        nodes: list[PeerNode] = []
        swarm = []
        for place in range(MEMBERS):
            identity = Identity.load_or_create(folder / f"key{place}")
            entry = [nodes[0].address] if nodes else []
            nodes.append(await stack.enter_async_context(PeerNode.start(identity, "127.0.0.1", 0, entry)))
            swarm.append(Collective(nodes[-1], identity, b"memory", Constant(vector), options))
        tracemalloc.start()
        try:
            await asyncio.gather(*(member.run(STEPS) for member in swarm))
            return tracemalloc.get_traced_memory()[1] / MEMBERS / vector.nbytes
        finally:
            tracemalloc.stop()


# The usual figures are in docs/explanation/allreduce.md; what is sent twice on a busy machine takes room for a moment.
@pytest.mark.slow
@pytest.mark.parametrize(("codec", "most"), [("fp32", 3.6), ("bf16", 7.0), ("int8", 7.0)])
async def test_a_member_needs_few_vectors_besides_its_model(
    codec: Literal["fp32", "bf16", "int8"], most: float, tmp_path: Path
) -> None:
    assert await peak(codec, tmp_path) < most
