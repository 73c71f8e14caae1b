"""One node in several swarms, sequentially and concurrently."""

import asyncio
from collections.abc import Mapping
from typing import cast

import numpy as np
import pytest

from hydra_node.allreduce.core.policy import TRUSTED_PEERS, Roster
from hydra_node.allreduce.core.record import Ranges
from hydra_node.allreduce.core.workload import UNCONSTRAINED, CommittedStep, Contribution
from hydra_node.allreduce.options import CollectiveOptions
from hydra_node.allreduce.runtime.driver import Collective
from hydra_node.batching.telemetry import Telemetry
from hydra_node.p2p.address import PeerAddress
from hydra_node.p2p.identity import Identity
from hydra_node.p2p.node.peer import PeerNode

ALONE = CollectiveOptions(min_members=1)


class Counting:
    """A workload that only counts its steps."""

    constraints = UNCONSTRAINED

    def __init__(self) -> None:
        self.step = 0

    def plan(self, step: int, members: tuple[str, ...], telemetry: Mapping[str, Telemetry]) -> dict[str, Ranges]:
        return dict.fromkeys(members, ((step, step + 1),))

    async def contribute(self, step: int, ranges: Ranges) -> Contribution:
        return Contribution(np.ones(10, np.float32), 1, Telemetry(1, 0.0))

    async def apply(self, committed: CommittedStep) -> bytes:
        self.step = committed.step + 1
        return b""

    async def state(self) -> tuple[int, bytes]:
        return self.step, b""

    async def restore(self, step: int, state: memoryview) -> None:
        self.step = step


async def test_node_can_rejoin_a_swarm_after_leaving() -> None:
    identity = Identity.generate()
    async with PeerNode.start(identity, "127.0.0.1") as node:
        for _ in range(2):
            work = Counting()
            await Collective(node, identity, b"job", work, ALONE, policy=TRUSTED_PEERS).run(3)
            assert work.step == 3


async def test_swarm_ids_with_a_common_prefix_are_distinct() -> None:
    identity = Identity.generate()
    async with PeerNode.start(identity, "127.0.0.1") as node, asyncio.TaskGroup() as tasks:
        for name in (b"1", b"2"):
            tasks.create_task(
                Collective(node, identity, 64 * b"x" + name, Counting(), ALONE, policy=TRUSTED_PEERS).run(3)
            )


@pytest.mark.parametrize("leaver", [0, 1])
async def test_member_continues_alone_when_the_other_leaves(leaver: int, monkeypatch: pytest.MonkeyPatch) -> None:
    """The view change needs the leaver's vote, which is still queued when the leaver itself commits it."""

    class Leaving(Counting):
        async def apply(self, committed: CommittedStep) -> bytes:
            if committed.step == 0:
                members[leaver].leave()
            if len(committed.record.members) == 1:
                members[1 - leaver].leave()
            return await super().apply(committed)

    async def slow_send(node: PeerNode, *arguments: object) -> None:
        await asyncio.sleep(0.1 if node is (first, second)[leaver] else 0)
        await send(node, *arguments)

    send = PeerNode.send
    monkeypatch.setattr(PeerNode, "send", slow_send)
    keys = sorted((Identity.generate() for _ in range(2)), key=lambda identity: identity.peer_id)
    async with (
        PeerNode.start(keys[0], "127.0.0.1") as first,
        PeerNode.start(keys[1], "127.0.0.1", 0, [cast(PeerAddress, first.address)]) as second,
    ):
        pairs = zip((first, second), keys, strict=True)
        members = [
            Collective(node, key, b"job", Leaving(), CollectiveOptions(min_members=2), policy=TRUSTED_PEERS)
            for node, key in pairs
        ]
        await asyncio.wait_for(asyncio.gather(*(member.run(10**6) for member in members)), 30)


async def test_a_straggler_that_leaves_a_swarm_of_two_still_votes_for_the_pending_step() -> None:
    """It cannot vote for step 1 until it has applied step 0, which waits behind its endless gradient."""

    class Paid(Counting):
        def plan(self, step: int, members: tuple[str, ...], telemetry: Mapping[str, Telemetry]) -> dict[str, Ranges]:
            return {peer: ((2 * step + place, 2 * step + place + 1),) for place, peer in enumerate(members)}

        async def apply(self, committed: CommittedStep) -> bytes:
            await super().apply(committed)
            return self.step.to_bytes(32)

    class Straggling(Paid):
        async def contribute(self, step: int, ranges: Ranges) -> Contribution:
            return await asyncio.Future[Contribution]()

    def has_voted_for_step_1(member: Collective) -> bool:
        slot = member._member.slot
        return slot is not None and slot.log.step == 1 and slot.acceptor.voted is not None

    keys = [Identity.generate() for _ in range(2)]
    roster = Roster(tuple(key.peer_id for key in keys))
    options = CollectiveOptions(min_timeout=0.2)
    async with (
        PeerNode.start(keys[0], "127.0.0.1") as first,
        PeerNode.start(keys[1], "127.0.0.1", 0, [cast(PeerAddress, first.address)]) as second,
        asyncio.timeout(30),
        asyncio.TaskGroup() as tasks,
    ):
        stays = Collective(first, keys[0], b"job", Paid(), options, policy=roster)
        leaves = Collective(second, keys[1], b"job", Straggling(), options, policy=roster)
        for member in (stays, leaves):
            tasks.create_task(member.run(4, state_digest=bytes(32)))
        while not has_voted_for_step_1(stays):  # noqa: ASYNC110  # no event marks a vote
            await asyncio.sleep(0.01)
        leaves.leave()
    assert stays.view is not None and stays.view.members == (first.peer_id,)
