"""Peers that reach each other only through a third one, which may lie, leave or be slow."""

import asyncio
import os
import queue
import socket
import time

import msgspec
import pytest

from hydra_node.collective.protocol.messages import Chunk
from hydra_node.collective.runtime.send_queue import LARGE, Outbox
from hydra_node.collective.tensor.codec import Fp32
from hydra_node.p2p.bulk.stream import Payload
from hydra_node.p2p.bulk.transport import Bulk
from hydra_node.p2p.errors import PeerUnreachableError, RemoteError
from hydra_node.p2p.identity import PeerId
from hydra_node.p2p.node import reachability
from hydra_node.p2p.node.peer import NodeOptions, PeerNode
from hydra_node.p2p.transport import relay
from hydra_node.p2p.transport.frames import Message
from tests.support.p2p.peers import PATIENCE, address_of, peer, until


async def only_through(middle: PeerNode, far: PeerNode, near: PeerNode) -> None:
    """Have `far` connected to the relay, and `near` know of no other way to it."""
    await far.request(middle.peer_id, "echo/1")
    near.learn([address_of(middle).through(far.peer_id)])


async def test_two_peers_talk_through_a_third_that_cannot_read_them() -> None:
    secret = os.urandom(64) * 10_000
    async with peer() as middle, peer(middle) as far, peer(middle) as near:
        seen: list[bytes] = []
        serve = middle._handlers[relay.ONWARD]

        async def listening(sender: PeerId, message: Message) -> Message | None:
            seen.append(bytes(message.payload))
            return await serve(sender, message)

        middle._handlers[relay.ONWARD] = listening
        await only_through(middle, far, near)
        answers = await asyncio.gather(
            near.request(far.peer_id, "echo/1", b"a", secret), near.request(far.peer_id, "echo/1", b"b", secret)
        )
        assert [(answer.body, bytes(answer.payload)) for answer in answers] == [(b"a", secret), (b"b", secret)]
        assert far.peer_id in near.peers
        assert (await far.request(near.peer_id, "echo/1", b"back")).body == b"back"
        carried = b"".join(seen)
        assert len(carried) > 4 * len(secret), "the bytes went another way"
        assert secret[:64] not in carried
        assert near.peer_id.encode() not in carried, "the relay can read the handshake"


async def test_a_large_payload_takes_the_common_connection_where_there_is_only_a_relay() -> None:
    arrived: queue.SimpleQueue[tuple[PeerId, int]] = queue.SimpleQueue()

    def keep(sender: PeerId, header: bytes, payload: Payload) -> None:
        arrived.put((sender, len(payload.read())))

    async with peer() as middle, peer(middle) as far, peer(middle) as near:
        await only_through(middle, far, near)
        async with (
            Bulk.start(far, "test/payloads", keep),
            Bulk.start(near, "test/payloads", lambda *_: None) as bulk,
            asyncio.TaskGroup() as tasks,
        ):
            outbox = Outbox(near, "test/1", bulk, tasks, codec=Fp32(), on_unreachable=lambda peer: None)
            outbox.send(far.peer_id, Chunk(step=1, start=0, payload=(memoryview(bytes(LARGE)),)))
            assert await asyncio.to_thread(arrived.get, timeout=PATIENCE) == (near.peer_id, LARGE)
            outbox.close()


async def test_a_relay_that_hands_over_to_another_peer_is_found_out() -> None:
    async with peer() as middle, peer(middle) as far, peer(middle) as near, peer(middle) as impostor:
        serve = middle._handlers[relay.ONWARD]

        async def diverting(sender: PeerId, message: Message) -> Message | None:
            onward = relay.decode(message)
            to = impostor.peer_id if onward.peer == far.peer_id else onward.peer
            header = relay.encode(relay.Onward(to, onward.circuit, onward.number))
            return await serve(far.peer_id if sender == impostor.peer_id else sender, Message(header, message.payload))

        middle._handlers[relay.ONWARD] = diverting
        await only_through(middle, far, near)
        await impostor.request(middle.peer_id, "echo/1")
        with pytest.raises(PeerUnreachableError, match="another peer answered"):
            await near._transport.connect(far.peer_id, near._book.get(far.peer_id))
        assert far.peer_id not in near.peers
        assert near.peer_id not in impostor.peers


async def test_what_a_relay_does_not_pass_on_is_said() -> None:
    async with peer() as middle, peer(options=NodeOptions(relay_limit=0)) as unwilling, peer(middle) as near:
        stranger = PeerId("12D3KooWD3eckifWpRn9wQpMG9R9hX3sD158z7EqHWmweQAJU5SA")
        with pytest.raises(PeerUnreachableError, match="not connected to this relay"):
            await near._transport.connect(stranger, [address_of(middle).through(stranger)])
        async with peer(unwilling) as far:
            await far.request(unwilling.peer_id, "echo/1")
            with pytest.raises(PeerUnreachableError, match="passes nothing on"):
                await near._transport.connect(far.peer_id, [address_of(unwilling).through(far.peer_id)])


async def test_both_ends_hear_at_once_when_the_relay_leaves() -> None:
    async with peer() as entry, peer(entry) as far, peer(entry) as near:
        async with peer(entry) as middle:
            await only_through(middle, far, near)
            await near.request(far.peer_id, "echo/1")
            lost: set[tuple[PeerId, PeerId]] = set()
            near.on_disconnect(lambda gone: lost.add((near.peer_id, gone)))
            far.on_disconnect(lambda gone: lost.add((far.peer_id, gone)))
        await until(lambda: {(near.peer_id, far.peer_id), (far.peer_id, near.peer_id)} <= lost)


async def test_a_relay_passes_on_no_more_than_its_limit() -> None:
    rate = 1e6
    async with peer(options=NodeOptions(relay_limit=rate)) as middle, peer(middle) as far, peer(middle) as near:
        await only_through(middle, far, near)
        await near.request(far.peer_id, "echo/1")
        begun = time.monotonic()
        await near.request(far.peer_id, "echo/1", b"", bytes(500_000))
        assert time.monotonic() - begun >= 0.75 * 1e6 / rate, "a million bytes, there and back"


async def test_pieces_out_of_place_end_nothing_but_themselves() -> None:
    async with peer() as middle, peer(middle) as far, peer(middle) as near:
        await only_through(middle, far, near)
        await near.request(far.peer_id, "echo/1")
        for body in (b"", b"\xff", relay.encode(relay.Onward(far.peer_id, bytes(16), 7))):
            with pytest.raises(Exception, match=r"MalformedFrameError|NotRelayedError"):
                await near.request(middle.peer_id, relay.ONWARD, body)
        assert (await near.request(far.peer_id, "echo/1", b"x")).body == b"x"


async def test_a_peer_says_whether_it_can_dial_back_and_dials_nobody_else() -> None:
    async with peer() as a, peer(a) as b:

        async def ask(port: int) -> reachability.Seen:
            answer = await b.request(a.peer_id, reachability.PROTOCOL, msgspec.msgpack.encode([port]))
            return msgspec.msgpack.decode(answer.body, type=reachability.Seen)

        assert await ask(address_of(b).port) == reachability.Seen("127.0.0.1", "", True)
        assert "another peer answered" in (await ask(address_of(a).port)).failure
        with socket.socket() as closed:
            closed.bind(("127.0.0.1", 0))
            assert "refused" in (await ask(closed.getsockname()[1])).failure
        with pytest.raises(RemoteError, match="MalformedFrameError"):
            await ask(0)
