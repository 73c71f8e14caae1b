"""Circuit relay with malicious, departing and rate-limited relays."""

import asyncio
import contextlib
import os
import queue
import socket
import time
from pathlib import Path
from unittest.mock import MagicMock, patch

import msgspec
import pytest

from hydra_node.allreduce.core.messages import Chunk
from hydra_node.allreduce.runtime.send_queue import MIN_BULK_BYTES, SendQueue
from hydra_node.allreduce.tensor.codec import Fp32
from hydra_node.ipfs.blockstore.store import BlockStore
from hydra_node.ipfs.ipld.cid import Cid, Multicodec
from hydra_node.p2p.bulk.stream import InboundPayload
from hydra_node.p2p.bulk.transport import BulkTransport
from hydra_node.p2p.errors import PeerUnreachableError, RemoteError
from hydra_node.p2p.exchange.blocks import BlockExchange
from hydra_node.p2p.identity import PeerId
from hydra_node.p2p.nat.reachability import DIAL_BACK_PROTOCOL, DialBackResult
from hydra_node.p2p.node.peer import PeerNode, PeerOptions
from hydra_node.p2p.transport import relay
from hydra_node.p2p.transport.frames import Message
from hydra_node.p2p.transport.upload_scheduler import FairQueue
from hydra_node.protocol.jobs import peer_discovery
from tests.support.events import fast_poller
from tests.support.p2p.peers import TIMEOUT, address_of, peer, request_dial_back, until


async def only_through(middle: PeerNode, far: PeerNode, near: PeerNode) -> None:
    """Connect `far` to the relay, and give `near` only its circuit address."""
    await far.request(middle.peer_id, "echo/1")
    near.add_addresses([address_of(middle).circuit_to(far.peer_id)])


async def test_relay_sees_only_ciphertext() -> None:
    secret = os.urandom(64) * 10_000
    async with peer() as middle, peer(middle) as far, peer(middle) as near:
        seen: list[bytes] = []
        serve = middle.transport.handlers[relay.HOP_PROTOCOL]

        async def listening(sender: PeerId, message: Message) -> Message | None:
            seen.append(bytes(message.payload))
            return await serve(sender, message)

        middle.transport.handlers[relay.HOP_PROTOCOL] = listening
        await only_through(middle, far, near)
        answers = await asyncio.gather(
            near.request(far.peer_id, "echo/1", b"a", secret), near.request(far.peer_id, "echo/1", b"b", secret)
        )
        assert [(answer.body, bytes(answer.payload)) for answer in answers] == [(b"a", secret), (b"b", secret)]
        assert far.peer_id in near.peers
        assert (await far.request(near.peer_id, "echo/1", b"back")).body == b"back"
        carried = b"".join(seen)
        assert len(carried) > 4 * len(secret), "traffic bypassed the relay"
        assert secret[:64] not in carried
        assert near.peer_id.encode() not in carried, "the relay can read the handshake"


async def test_transfers_in_progress_survive_the_move_off_the_relay() -> None:
    payload = os.urandom(6_000_000)
    async with peer() as far, peer() as near:
        async with peer(options=PeerOptions(relay_limit=8e6)) as middle:
            await far.connect(address_of(middle))
            connection = await near.transport.connect(far.peer_id, [address_of(middle).circuit_to(far.peer_id)])
            echoes = asyncio.gather(
                near.request(far.peer_id, "echo/1", b"", payload), far.request(near.peer_id, "echo/1", b"", payload)
            )
            await until(lambda: middle.relay.bytes_relayed > 200_000)
            await near.transport.move_to_any(connection, [address_of(far)])
            assert all(echo.payload == payload for echo in await echoes)
            assert middle.relay.bytes_relayed < 2 * len(payload)
        await until(lambda: middle.peer_id not in near.peers)
        assert (await connection.request("echo/1", Message(b"x"), TIMEOUT)).body == b"x"


async def test_relayed_peer_has_no_host_to_dial_back() -> None:
    async with peer() as middle, peer(middle) as far, peer(middle) as near:
        await only_through(middle, far, near)
        result = await request_dial_back(near, address_of(middle).circuit_to(far.peer_id))
        assert result.failure == "the request came through a relay"
        assert far.remote_host(near.peer_id) == near.remote_host(far.peer_id) == ""


async def test_block_that_is_arriving_slowly_is_not_requested_again(tmp_path: Path) -> None:
    block = os.urandom(1_500_000)
    stores = [BlockStore(tmp_path / name) for name in "abc"]
    cid = Cid.of(Multicodec.RAW, block)
    for store in stores[:2]:
        store.put(cid, block)
    slow = PeerOptions(relay_limit=1e6)
    async with peer(options=slow) as middle, peer(middle) as far, peer(middle) as near, peer(near) as spare:
        await only_through(middle, far, near)
        await near.request(far.peer_id, "echo/1")
        await spare.request(near.peer_id, "echo/1")
        _, second = BlockExchange(far, stores[0]), BlockExchange(spare, stores[1])
        await BlockExchange(near, stores[2])._fetch_from([far.peer_id, spare.peer_id], cid)
    assert stores[2].get(cid) == block and second.uploads.sent == 0


async def test_bulk_uses_fallback_over_relay() -> None:
    arrived: queue.SimpleQueue[tuple[PeerId, int]] = queue.SimpleQueue()

    def keep(sender: PeerId, header: bytes, payload: InboundPayload) -> None:
        arrived.put((sender, len(payload.read())))

    async with peer() as middle, peer(middle) as far, peer(middle) as near:
        await only_through(middle, far, near)
        async with (
            BulkTransport(far, "test/payloads", keep),
            BulkTransport(near, "test/payloads", lambda *_: None) as bulk,
            asyncio.TaskGroup() as tasks,
        ):
            outbox = SendQueue(near, "test/1", bulk, tasks, codec=Fp32(), on_unreachable=lambda peer: None)
            outbox.send(far.peer_id, Chunk(step=1, start=0, payload=(memoryview(bytes(MIN_BULK_BYTES)),)))
            assert await asyncio.to_thread(arrived.get, timeout=TIMEOUT) == (near.peer_id, MIN_BULK_BYTES)
            outbox.close()


async def test_relay_redirecting_to_an_impostor_is_detected() -> None:
    async with peer() as middle, peer(middle) as far, peer(middle) as near, peer(middle) as impostor:
        serve = middle.transport.handlers[relay.HOP_PROTOCOL]

        async def diverting(sender: PeerId, message: Message) -> Message | None:
            routing = relay.decode(message)
            to = impostor.peer_id if routing.peer == far.peer_id else routing.peer
            header = msgspec.msgpack.encode(relay.RelayHeader(to, routing.circuit, routing.number))
            return await serve(far.peer_id if sender == impostor.peer_id else sender, Message(header, message.payload))

        middle.transport.handlers[relay.HOP_PROTOCOL] = diverting
        await only_through(middle, far, near)
        await impostor.request(middle.peer_id, "echo/1")
        with pytest.raises(PeerUnreachableError, match="another peer answered"):
            await near.transport.connect(far.peer_id, near._peerstore.get(far.peer_id))
        assert far.peer_id not in near.peers
        assert near.peer_id not in impostor.peers


async def test_relay_refusals_are_reported() -> None:
    async with peer() as middle, peer(options=PeerOptions(relay_limit=0)) as unwilling, peer(middle) as near:
        stranger = PeerId("12D3KooWD3eckifWpRn9wQpMG9R9hX3sD158z7EqHWmweQAJU5SA")
        with pytest.raises(PeerUnreachableError, match="not connected to this relay"):
            await near.transport.connect(stranger, [address_of(middle).circuit_to(stranger)])
        async with peer(unwilling) as far:
            await far.request(unwilling.peer_id, "echo/1")
            with pytest.raises(PeerUnreachableError, match="relaying is disabled"):
                await near.transport.connect(far.peer_id, [address_of(unwilling).circuit_to(far.peer_id)])


async def test_relay_shutdown_disconnects_both_ends() -> None:
    async with peer() as entry, peer(entry) as far, peer(entry) as near:
        async with peer(entry) as middle:
            await only_through(middle, far, near)
            await near.request(far.peer_id, "echo/1")
            lost: set[tuple[PeerId, PeerId]] = set()
            near.on_disconnect(lambda gone: lost.add((near.peer_id, gone)))
            far.on_disconnect(lambda gone: lost.add((far.peer_id, gone)))
        await until(lambda: {(near.peer_id, far.peer_id), (far.peer_id, near.peer_id)} <= lost)


async def test_relay_enforces_rate_limit() -> None:
    rate = 1e6
    async with peer(options=PeerOptions(relay_limit=rate)) as middle, peer(middle) as far, peer(middle) as near:
        await only_through(middle, far, near)
        await near.request(far.peer_id, "echo/1")
        begun = time.monotonic()
        await near.request(far.peer_id, "echo/1", b"", bytes(500_000))
        assert time.monotonic() - begun >= 0.75 * 1e6 / rate, "1 MB over the round trip"


async def test_invalid_chunks_do_not_affect_other_circuits() -> None:
    async with peer() as middle, peer(middle) as far, peer(middle) as near:
        await only_through(middle, far, near)
        await near.request(far.peer_id, "echo/1")
        for body in (b"", b"\xff", msgspec.msgpack.encode(relay.RelayHeader(far.peer_id, bytes(16), 7))):
            with pytest.raises(Exception, match=r"MalformedFrameError|NotRelayedError"):
                await near.request(middle.peer_id, relay.HOP_PROTOCOL, body)
        assert (await near.request(far.peer_id, "echo/1", b"x")).body == b"x"


async def test_dial_back_targets_only_the_requester() -> None:
    async with peer() as a, peer(a) as b:

        async def ask(port: int) -> DialBackResult:
            answer = await b.request(a.peer_id, DIAL_BACK_PROTOCOL, msgspec.msgpack.encode([port]))
            return msgspec.msgpack.decode(answer.body, type=DialBackResult)

        assert await ask(address_of(b).port) == DialBackResult("127.0.0.1", "", True)
        assert "another peer answered" in (await ask(address_of(a).port)).failure
        with socket.socket() as closed:
            closed.bind(("127.0.0.1", 0))
            assert "refused" in (await ask(closed.getsockname()[1])).failure
        with pytest.raises(RemoteError, match="MalformedFrameError"):
            await ask(0)


async def test_responses_carry_nothing_past_the_limit() -> None:
    async def stuffed(_relay: PeerId, _message: Message) -> Message:
        return Message(bytes(60_000), bytes(1_000_000))

    async with peer(options=PeerOptions(relay_limit=1000)) as middle, peer(middle) as far, peer(middle) as near:
        far.transport.handlers[relay.STOP_PROTOCOL] = stuffed
        await far.connect(address_of(middle))
        header = msgspec.msgpack.encode(relay.RelayHeader(far.peer_id, bytes(16), 0))
        response = await near.request(middle.peer_id, relay.HOP_PROTOCOL, header)
        assert len(response.body) + len(response.payload) == 0


@pytest.mark.parametrize("victim_dials", [False, True])
async def test_a_stranger_cannot_hold_all_circuits(victim_dials: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(relay, "MAX_CIRCUITS", 2)
    async with peer() as middle, peer() as victim, peer() as honest, peer() as stranger:

        async def open_circuits() -> None:
            for _ in range(relay.MAX_CIRCUITS):
                header = msgspec.msgpack.encode(relay.RelayHeader(victim.peer_id, os.urandom(16), 0))
                await stranger.request(middle.peer_id, relay.HOP_PROTOCOL, header)

        for each in (victim, honest, stranger):
            each.transport.on_relayed = None
            await each.connect(address_of(middle))
        await open_circuits()
        near, far = (victim, honest) if victim_dials else (honest, victim)
        connection = await near.transport.connect(far.peer_id, [address_of(middle).circuit_to(far.peer_id)])
        if victim_dials:
            await open_circuits()
        assert (await connection.request("echo/1", Message(b"x"), TIMEOUT)).body == b"x"
        assert connection.relay == middle.peer_id
        assert len(victim.transport.circuits._endpoints) == relay.MAX_CIRCUITS + victim_dials


async def test_a_flood_of_circuits_does_not_cut_a_contributor_off(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(relay, "MAX_CIRCUITS", 2)
    data = b"a submission"
    cid = Cid.of(Multicodec.RAW, data)
    source, target = BlockStore(tmp_path / "source"), BlockStore(tmp_path / "target")
    source.put(cid, data)
    undialable = PeerOptions(client_mode=True)
    async with peer() as validator, peer(options=undialable) as contributor, peer(validator) as stranger:
        BlockExchange(contributor, source)
        lost: list[PeerId] = []
        validator.on_disconnect(lost.append)
        monkeypatch.setattr(peer_discovery, "_staked_peers", lambda _: [])
        monkeypatch.setattr(peer_discovery, "validator_peers", lambda _: [address_of(validator)])
        monkeypatch.setattr(peer_discovery, "validator_ids", lambda _: frozenset())
        async with peer_discovery.discover_peers(contributor, MagicMock(poller=fast_poller())):
            await until(lambda: contributor.peer_id in validator.peers)
            for _ in range(4 * relay.MAX_CIRCUITS):
                header = msgspec.msgpack.encode(relay.RelayHeader(contributor.peer_id, os.urandom(16), 0))
                await stranger.request(validator.peer_id, relay.HOP_PROTOCOL, header)
            await BlockExchange(validator, target).fetch(cid)
            assert not lost
    assert target.get(cid) == data


@pytest.mark.parametrize("is_relayed", [True, False])
async def test_many_identities_get_one_turn_at_the_uplink(tmp_path: Path, is_relayed: bool) -> None:
    async with peer() as validator, peer() as contributor, contextlib.AsyncExitStack() as stack:
        await contributor.connect(address_of(validator))
        sybils = [await stack.enter_async_context(peer()) for _ in range(4)]
        for index, sybil in enumerate(sybils):
            if is_relayed:
                await sybil.connect(address_of(validator).circuit_to(contributor.peer_id))
            else:
                await sybil.connect(address_of(contributor))
                contributor.transport._connections[sybil.peer_id].host = f"9.9.9.{index}"

        uploads = BlockExchange(contributor, BlockStore(tmp_path), upload_limit=1000).uploads
        served: list[PeerNode] = []

        async def download(node: PeerNode) -> None:
            await uploads.acquire(node.peer_id, 1)
            served.append(node)

        with patch.object(FairQueue, "next", return_value=None):  # the uplink is busy until all have asked
            downloads = asyncio.gather(*map(download, [*sybils, validator]))
            await until(lambda: len(uploads._queue) > len(sybils))
        await downloads
        assert served.index(validator) == 1
