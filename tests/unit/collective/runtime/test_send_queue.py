"""What waits for a peer that takes nothing is bounded."""

import asyncio
from collections.abc import AsyncIterator
from typing import cast

import msgspec
import numpy as np
import pytest

from hydra_node.collective.protocol import messages as msg
from hydra_node.collective.protocol.record import Binding, StepRecord
from hydra_node.collective.runtime.send_queue import LARGE, MAX_CHUNKS, Outbox
from hydra_node.collective.tensor.codec import Fp32
from hydra_node.collective.tensor.piece import unmeasured
from hydra_node.p2p.bulk.transport import Bulk
from hydra_node.p2p.identity import PeerId
from hydra_node.p2p.node.peer import PeerNode
from hydra_node.p2p.transport.frames import Buffer
from hydra_node.p2p.transport.upload_scheduler import Uploads
from tests.support.collective.records import bare_record

PEER = PeerId("somebody")


class Stalled:
    """A node, and its payload connections, whose peer takes nothing until `taking` is set."""

    def __init__(self) -> None:
        self.taking = asyncio.Event()
        self.sent: list[int] = []
        self.all_sent = asyncio.Event()
        self.expected = 0

    async def send(self, peer: PeerId, protocol: str, body: bytes, payload: Buffer = b"", timeout: float = 0.0) -> None:
        await self.taking.wait()
        self.sent.append(len(payload))
        if len(self.sent) == self.expected:
            self.all_sent.set()


class StalledBulk:
    """Payloads end up in the same list."""

    def __init__(self, node: Stalled) -> None:
        self.node = node

    async def send(self, peer: PeerId, header: bytes, *payload: memoryview) -> None:
        await self.node.send(peer, "", header, memoryview(b"".join(payload)))


@pytest.fixture
async def stalled() -> AsyncIterator[tuple[Stalled, Outbox]]:
    node = Stalled()
    async with asyncio.TaskGroup() as tasks:
        bulk = StalledBulk(node)
        outbox = Outbox(
            cast(PeerNode, node), "test", cast(Bulk, bulk), tasks, codec=Fp32(), on_unreachable=lambda peer: None
        )
        yield node, outbox
        outbox.close()


def part(height: int, numbers: int) -> msg.Part:
    payload = unmeasured(np.zeros(numbers, dtype="<f4"))
    return msg.Part(height=height, view=1, attempt=0, owner="a", recipe=b"", start=0, size=numbers, payload=payload)


async def test_answers_to_one_that_catches_up_do_not_pile_up(stalled: tuple[Stalled, Outbox]) -> None:
    node, outbox = stalled
    for height in range(100):
        outbox.send(PEER, msg.Committed(height=height, payload=(memoryview(bytes(1000)),)))
        outbox.send(PEER, msg.Committed(height=height, payload=(memoryview(bytes(LARGE)),)))
        outbox.send(PEER, msg.Chunk(step=1, start=0, payload=(memoryview(bytes(LARGE + 10)),)))
    node.expected = 3
    node.taking.set()
    await node.all_sent.wait()
    node.all_sent.clear()
    await asyncio.sleep(0)
    node.expected = 4
    outbox.send(PEER, msg.Committed(height=100, payload=(memoryview(bytes(500)),)))
    await node.all_sent.wait()
    assert sorted(node.sent) == [500, 1000, LARGE, LARGE + 10]


async def test_few_chunks_wait_for_a_peer_and_all_of_one_state(stalled: tuple[Stalled, Outbox]) -> None:
    node, outbox = stalled
    for start in range(100):
        outbox.send(PEER, msg.Chunk(step=1, start=start, payload=(memoryview(bytes(LARGE)),)))
        outbox.send(PEER, msg.Chunk(step=2, start=start, payload=(memoryview(bytes(LARGE + 1)),)))
    node.expected = MAX_CHUNKS
    node.taking.set()
    await node.all_sent.wait()
    await asyncio.sleep(0)
    assert node.sent == [LARGE] * MAX_CHUNKS


async def test_a_piece_that_is_under_way_or_has_just_left_is_not_sent_twice(stalled: tuple[Stalled, Outbox]) -> None:
    node, outbox = stalled
    node.expected = 2
    for _ in range(3):
        outbox.send(PEER, part(1, LARGE))
    node.taking.set()
    await asyncio.sleep(0)
    for _ in range(3):
        outbox.send(PEER, part(1, LARGE))
    outbox.send(PEER, part(2, LARGE + 1))
    await node.all_sent.wait()
    assert node.sent == [4 * LARGE, 4 * LARGE + 4]


async def test_what_replaces_a_piece_is_not_taken_for_it(stalled: tuple[Stalled, Outbox]) -> None:
    """A sum is made anew when a contribution was clipped, a contribution when its maker was given other samples."""
    node, outbox = stalled
    node.expected = 4
    node.taking.set()
    for recipe in (b"as expected", b"as decided"):
        outbox.send(PEER, msgspec.structs.replace(part(1, 18), recipe=recipe))
        await asyncio.sleep(0)
    for signature in (b"of these samples", b"of those samples"):
        binding = msgspec.structs.replace(shard().binding, signature=signature)
        outbox.send(PEER, msgspec.structs.replace(shard(), binding=binding))
    async with asyncio.timeout(5):
        await node.all_sent.wait()
    assert sorted(node.sent) == [4 * 18, 4 * 18, 4 * LARGE, 4 * LARGE]


async def test_a_sum_that_was_replaced_while_it_waited_stays_here(stalled: tuple[Stalled, Outbox]) -> None:
    node, outbox = stalled
    node.expected = 3
    for owner, recipe, size in (
        ("a", b"1", LARGE),
        ("b", b"1", LARGE + 1),
        ("b", b"2", LARGE + 2),
        ("a", b"2", LARGE + 3),
    ):
        outbox.send(PEER, msgspec.structs.replace(part(1, size), owner=owner, recipe=recipe))
        await asyncio.sleep(0)
    node.taking.set()
    async with asyncio.timeout(5):
        await node.all_sent.wait()
    assert node.sent == [4 * LARGE, 4 * (LARGE + 2), 4 * (LARGE + 3)]


async def test_a_result_is_sent_once_however_often_it_is_proposed_again(stalled: tuple[Stalled, Outbox]) -> None:
    """On a slow link its way takes longer than an attempt."""
    node, outbox = stalled
    record, payload = result_record(attempt=3), unmeasured(np.zeros(LARGE, dtype="<f4"))
    for attempt in range(4, 8):
        outbox.send(PEER, msg.Value(height=1, view=1, attempt=attempt, record=record, payload=payload))
    outbox.send(PEER, part(2, LARGE + 1))
    node.expected = 2
    node.taking.set()
    await node.all_sent.wait()
    assert node.sent == [4 * LARGE, 4 * LARGE + 4]


def result_record(attempt: int) -> StepRecord:
    return bare_record(attempt=attempt, size=LARGE)


class OnePeerStalls(StalledBulk):
    """Everybody takes what comes, but for `PEER`."""

    async def send(self, peer: PeerId, header: bytes, *payload: memoryview) -> None:
        if peer == PEER:
            await self.node.taking.wait()
        self.node.sent.append(sum(map(len, payload)))
        if len(self.node.sent) == self.node.expected:
            self.node.all_sent.set()


def shard() -> msg.Shard:
    binding = Binding(b"", 1, "me", 1, (), 1, LARGE, ())
    return msg.Shard(binding=binding, payload=unmeasured(np.zeros(LARGE, dtype="<f4")))


@pytest.mark.parametrize("stuck", [False, True])
async def test_a_sum_leaves_after_the_contributions_but_does_not_wait_for_a_peer_that_is_stuck(stuck: bool) -> None:
    other, node = PeerId("other"), Stalled()
    async with asyncio.TaskGroup() as tasks:
        bulk = cast(Bulk, OnePeerStalls(node))
        outbox = Outbox(cast(PeerNode, node), "test", bulk, tasks, codec=Fp32(), on_unreachable=lambda peer: None)
        outbox.send(PEER, shard())
        if stuck:
            outbox.send(other, shard())
        outbox.send(other, part(1, LARGE + 1))
        if not stuck:
            for _ in range(5):
                await asyncio.sleep(0)
            assert not node.sent
            node.taking.set()
        node.expected = 2
        async with asyncio.timeout(10):
            await node.all_sent.wait()
        assert node.sent == [4 * LARGE, 4 * LARGE + 4]
        outbox.close()


async def test_a_small_message_waits_for_no_large_one(stalled: tuple[Stalled, Outbox]) -> None:
    node, outbox = stalled
    outbox.send(PEER, part(1, LARGE))
    outbox.send(PEER, msg.Behind(height=1))
    node.expected = 2
    node.taking.set()
    await node.all_sent.wait()
    assert sorted(node.sent) == [0, 4 * LARGE]


async def test_large_messages_wait_for_their_turn_among_the_uploads() -> None:
    node, turns = Stalled(), Turns()
    node.taking.set()
    async with asyncio.TaskGroup() as tasks:
        bulk = cast(Bulk, StalledBulk(node))
        outbox = Outbox(
            cast(PeerNode, node), "test", bulk, tasks, codec=Fp32(), on_unreachable=lambda peer: None, uploads=turns
        )
        node.expected = 1
        outbox.send(PEER, part(1, LARGE))
        assert await turns.asked.get() == 4 * LARGE
        outbox.send(PEER, msg.Behind(height=1))
        await node.all_sent.wait()
        assert node.sent == [0], "only the small one may leave"
        node.all_sent.clear()
        node.expected = 2
        turns.granted.set()
        await node.all_sent.wait()
        assert node.sent == [0, 4 * LARGE]
        outbox.close()


class Turns(Uploads):
    """Grants nothing until it is told to."""

    def __init__(self) -> None:
        super().__init__()
        self.asked: asyncio.Queue[int] = asyncio.Queue()
        self.granted = asyncio.Event()

    async def turn(self, peer: PeerId, size: int) -> None:
        self.asked.put_nowait(size)
        await self.granted.wait()
