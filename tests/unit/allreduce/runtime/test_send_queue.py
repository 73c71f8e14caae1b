"""The send queue for a stalled peer is bounded."""

import asyncio
from collections.abc import AsyncIterator
from typing import cast

import msgspec
import numpy as np
import pytest

from hydra_node.allreduce.core import messages as msg
from hydra_node.allreduce.core.record import Commitment, StepRecord
from hydra_node.allreduce.runtime.send_queue import MAX_CHUNKS, MIN_BULK_BYTES, SendQueue
from hydra_node.allreduce.tensor.codec import Fp32, unhashed_slice
from hydra_node.p2p.bulk.transport import BulkTransport
from hydra_node.p2p.identity import PeerId
from hydra_node.p2p.node.peer import PeerNode
from hydra_node.p2p.transport.frames import Buffer
from tests.support.allreduce.records import bare_record

PEER = PeerId("somebody")


class Stalled:
    """A fake node whose sends block until `receiving` is set."""

    def __init__(self) -> None:
        self.receiving = asyncio.Event()
        self.sent: list[int] = []
        self.all_sent = asyncio.Event()
        self.expected = 0

    async def send(self, peer: PeerId, protocol: str, body: bytes, payload: Buffer = b"", timeout: float = 0.0) -> None:
        await self.receiving.wait()
        self.sent.append(len(payload))
        if len(self.sent) == self.expected:
            self.all_sent.set()


class StalledBulk:
    """Records bulk payloads in the node's list."""

    def __init__(self, node: Stalled) -> None:
        self.node = node

    async def send(self, peer: PeerId, header: bytes, *payload: memoryview) -> None:
        await self.node.send(peer, "", header, memoryview(b"".join(payload)))


@pytest.fixture
async def stalled() -> AsyncIterator[tuple[Stalled, SendQueue]]:
    node = Stalled()
    async with asyncio.TaskGroup() as tasks:
        bulk = StalledBulk(node)
        send_queue = SendQueue(
            cast(PeerNode, node),
            "test",
            cast(BulkTransport, bulk),
            tasks,
            codec=Fp32(),
            on_unreachable=lambda peer: None,
        )
        yield node, send_queue
        send_queue.close()


def part(height: int, values: int) -> msg.ResultPart:
    payload = unhashed_slice(np.zeros(values, dtype="<f4"))
    return msg.ResultPart(
        height=height, view=1, attempt=0, owner="a", spec_id=b"", start=0, size=values, payload=payload
    )


async def test_catch_up_responses_are_deduplicated(stalled: tuple[Stalled, SendQueue]) -> None:
    node, send_queue = stalled
    for height in range(100):
        send_queue.send(PEER, msg.CommittedEntries(height=height, payload=(memoryview(bytes(1000)),)))
        send_queue.send(PEER, msg.CommittedEntries(height=height, payload=(memoryview(bytes(MIN_BULK_BYTES)),)))
        send_queue.send(PEER, msg.Chunk(step=1, start=0, payload=(memoryview(bytes(MIN_BULK_BYTES + 10)),)))
    node.expected = 3
    node.receiving.set()
    await node.all_sent.wait()
    node.all_sent.clear()
    await asyncio.sleep(0)
    node.expected = 4
    send_queue.send(PEER, msg.CommittedEntries(height=100, payload=(memoryview(bytes(500)),)))
    await node.all_sent.wait()
    assert sorted(node.sent) == [500, 1000, MIN_BULK_BYTES, MIN_BULK_BYTES + 10]


async def test_queued_chunks_are_bounded_and_from_one_snapshot(stalled: tuple[Stalled, SendQueue]) -> None:
    node, send_queue = stalled
    for start in range(100):
        send_queue.send(PEER, msg.Chunk(step=1, start=start, payload=(memoryview(bytes(MIN_BULK_BYTES)),)))
        send_queue.send(PEER, msg.Chunk(step=2, start=start, payload=(memoryview(bytes(MIN_BULK_BYTES + 1)),)))
    node.expected = MAX_CHUNKS
    node.receiving.set()
    await node.all_sent.wait()
    await asyncio.sleep(0)
    assert node.sent == [MIN_BULK_BYTES] * MAX_CHUNKS


async def test_pending_or_recently_sent_piece_is_not_resent(stalled: tuple[Stalled, SendQueue]) -> None:
    node, send_queue = stalled
    node.expected = 2
    for _ in range(3):
        send_queue.send(PEER, part(1, MIN_BULK_BYTES))
    node.receiving.set()
    await asyncio.sleep(0)
    for _ in range(3):
        send_queue.send(PEER, part(1, MIN_BULK_BYTES))
    send_queue.send(PEER, part(2, MIN_BULK_BYTES + 1))
    await node.all_sent.wait()
    assert node.sent == [4 * MIN_BULK_BYTES, 4 * MIN_BULK_BYTES + 4]


async def test_replacement_piece_is_not_treated_as_a_duplicate(stalled: tuple[Stalled, SendQueue]) -> None:
    """A sum is recomputed after clipping, and a contribution after its samples are reassigned."""
    node, send_queue = stalled
    node.expected = 4
    node.receiving.set()
    for spec_id in (b"as expected", b"as decided"):
        send_queue.send(PEER, msgspec.structs.replace(part(1, 18), spec_id=spec_id))
        await asyncio.sleep(0)
    for signature in (b"of these samples", b"of those samples"):
        commitment = msgspec.structs.replace(shard().commitment, signature=signature)
        send_queue.send(PEER, msgspec.structs.replace(shard(), commitment=commitment))
    async with asyncio.timeout(5):
        await node.all_sent.wait()
    assert sorted(node.sent) == [4 * 18, 4 * 18, 4 * MIN_BULK_BYTES, 4 * MIN_BULK_BYTES]


async def test_superseded_sum_is_not_sent(stalled: tuple[Stalled, SendQueue]) -> None:
    node, send_queue = stalled
    node.expected = 3
    for owner, spec_id, size in (
        ("a", b"1", MIN_BULK_BYTES),
        ("b", b"1", MIN_BULK_BYTES + 1),
        ("b", b"2", MIN_BULK_BYTES + 2),
        ("a", b"2", MIN_BULK_BYTES + 3),
    ):
        send_queue.send(PEER, msgspec.structs.replace(part(1, size), owner=owner, spec_id=spec_id))
        await asyncio.sleep(0)
    node.receiving.set()
    async with asyncio.timeout(5):
        await node.all_sent.wait()
    assert node.sent == [4 * MIN_BULK_BYTES, 4 * (MIN_BULK_BYTES + 2), 4 * (MIN_BULK_BYTES + 3)]


async def test_result_is_sent_once_across_reproposals(stalled: tuple[Stalled, SendQueue]) -> None:
    """On a slow link the transfer outlasts an attempt."""
    node, send_queue = stalled
    record, payload = result_record(attempt=3), unhashed_slice(np.zeros(MIN_BULK_BYTES, dtype="<f4"))
    for attempt in range(4, 8):
        send_queue.send(PEER, msg.StagedResult(height=1, view=1, attempt=attempt, record=record, payload=payload))
    send_queue.send(PEER, part(2, MIN_BULK_BYTES + 1))
    node.expected = 2
    node.receiving.set()
    await node.all_sent.wait()
    assert node.sent == [4 * MIN_BULK_BYTES, 4 * MIN_BULK_BYTES + 4]


def result_record(attempt: int) -> StepRecord:
    return bare_record(attempt=attempt, size=MIN_BULK_BYTES)


class OnePeerStalls(StalledBulk):
    """Only `PEER` stalls."""

    async def send(self, peer: PeerId, header: bytes, *payload: memoryview) -> None:
        if peer == PEER:
            await self.node.receiving.wait()
        self.node.sent.append(sum(map(len, payload)))
        if len(self.node.sent) == self.node.expected:
            self.node.all_sent.set()


def shard() -> msg.Shard:
    commitment = Commitment(b"", 1, "me", 1, (), 1, MIN_BULK_BYTES, ())
    return msg.Shard(commitment=commitment, payload=unhashed_slice(np.zeros(MIN_BULK_BYTES, dtype="<f4")))


@pytest.mark.parametrize("stuck", [False, True])
async def test_sum_is_sent_after_shards_unless_their_peer_stalls(stuck: bool) -> None:
    other, node = PeerId("other"), Stalled()
    async with asyncio.TaskGroup() as tasks:
        bulk = cast(BulkTransport, OnePeerStalls(node))
        send_queue = SendQueue(
            cast(PeerNode, node), "test", bulk, tasks, codec=Fp32(), on_unreachable=lambda peer: None
        )
        send_queue.send(PEER, shard())
        if stuck:
            send_queue.send(other, shard())
        send_queue.send(other, part(1, MIN_BULK_BYTES + 1))
        if not stuck:
            for _ in range(5):
                await asyncio.sleep(0)
            assert not node.sent
            node.receiving.set()
        node.expected = 2
        async with asyncio.timeout(10):
            await node.all_sent.wait()
        assert node.sent == [4 * MIN_BULK_BYTES, 4 * MIN_BULK_BYTES + 4]
        send_queue.close()


async def test_small_message_is_not_blocked_by_a_large_one(stalled: tuple[Stalled, SendQueue]) -> None:
    node, send_queue = stalled
    send_queue.send(PEER, part(1, MIN_BULK_BYTES))
    send_queue.send(PEER, msg.Behind(height=1))
    node.expected = 2
    node.receiving.set()
    await node.all_sent.wait()
    assert sorted(node.sent) == [0, 4 * MIN_BULK_BYTES]
