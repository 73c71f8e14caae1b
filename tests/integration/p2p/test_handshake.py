"""Handshake authentication: only a fresh proof by the right key, bound to the connection, is accepted."""

import asyncio
import ssl

import pytest

from hydra_node.p2p.address import PeerAddress
from hydra_node.p2p.errors import NotAdmittedError, PeerError, PeerUnreachableError
from hydra_node.p2p.identity import Identity
from hydra_node.p2p.node.peer import PeerNode
from hydra_node.p2p.transport import manager, tcp
from hydra_node.p2p.transport.frames import MessageHeader, MessageType, encode_header
from hydra_node.p2p.transport.handshake import (
    Challenge,
    DuplicateConnectionError,
    client_context,
    make_certificate,
    refusal_error,
    refusal_of,
    server_context,
)
from tests.support.p2p.peers import TIMEOUT, RawClient, address_of, peer, until


async def still_serves(node: PeerNode) -> None:
    """Assert that the node still serves honest peers."""
    async with peer(node) as other:
        assert (await other.request(node.peer_id, "echo/1", b"well?")).body == b"well?"


async def test_peers_authenticate_each_other() -> None:
    async with peer() as a, peer(a) as b:
        assert (await b.request(a.peer_id, "echo/1", b"hello")).body == b"hello"
        assert a.peers == (b.peer_id,)
        assert b.peers == (a.peer_id,)


async def test_a_server_with_another_key_is_refused() -> None:
    wanted = Identity.generate().peer_id
    async with peer() as impostor, peer() as node:
        at = address_of(impostor)
        node.add_addresses([PeerAddress(at.host, at.port, wanted)])
        with pytest.raises(PeerUnreachableError, match="another peer answered"):
            await node.request(wanted, "echo/1")
        assert node.peers == ()
        assert impostor.peers == ()


async def test_a_proof_signed_by_another_key_is_refused() -> None:
    async with peer() as node:
        client = await RawClient.dial(node)
        honest = client.prove(Identity.generate(), await client.challenge())
        victim = Identity.generate().peer_id
        client.say(type(honest)(victim, honest.incarnation, [], honest.signature))
        assert (await client.result()).refusal == "HandshakeFailedError"
        await client.closed()
        await client.hang_up()
        assert node.peers == ()


async def test_a_replayed_proof_is_refused() -> None:
    identity = Identity.generate()
    async with peer() as node:
        first = await RawClient.dial(node)
        proof = first.prove(identity, await first.challenge())
        first.say(proof)
        assert (await first.result()).refusal == ""
        await until(lambda: node.peers == (identity.peer_id,))
        await first.hang_up()
        await until(lambda: node.peers == ())
        second = await RawClient.dial(node)
        await second.challenge()
        second.say(proof)
        assert (await second.result()).refusal == "HandshakeFailedError"
        await second.hang_up()
        assert node.peers == ()


async def test_man_in_the_middle_proof_is_refused() -> None:
    """The attacker forwards the victim's nonce, but the client's proof is bound to the attacker's certificate."""
    client_identity = Identity.generate()
    async with peer() as middle, peer() as victim:
        towards_victim = await RawClient.dial(victim)
        victims_nonce: Challenge = await towards_victim.challenge()
        towards_middle = await RawClient.dial(middle)
        await towards_middle.challenge()
        towards_victim.say(towards_middle.prove(client_identity, victims_nonce))
        assert (await towards_victim.result()).refusal == "HandshakeFailedError"
        await towards_victim.hang_up()
        await towards_middle.hang_up()


@pytest.mark.parametrize(
    "data",
    [
        b"GET / HTTP/1.1\r\nHost: somebody\r\n\r\n",
        bytes(5000),
        b"\xff" * 5000,
        b"\0\0\0\x08no proof",
        encode_header(0, MessageHeader(MessageType.REQUEST, "echo/1", 0, b"", 0)),
        encode_header(0, MessageHeader(MessageType.ONE_WAY, "echo/1", 0, b"", 1000)),
    ],
)
async def test_protocol_violation_drops_only_the_client(data: bytes) -> None:
    async with peer() as node:
        client = await RawClient.dial(node)
        client.write(data)
        assert await client.closed()
        await client.hang_up()
        await still_serves(node)


async def test_idle_client_times_out(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(tcp, "HANDSHAKE_SECONDS", 0.2)
    async with peer() as node:
        client = await RawClient.dial(node)
        assert await client.closed()
        await client.hang_up()


async def test_unauthenticated_clients_do_not_block_others(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(tcp, "MAX_PENDING", 4)
    async with peer() as node:
        clients = [await RawClient.dial(node) for _ in range(8)]
        await still_serves(node)
        for client in clients:
            await client.hang_up()


async def test_clients_that_never_start_tls_do_not_block_others(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(tcp, "MAX_PENDING", 4)
    monkeypatch.setattr(tcp, "HANDSHAKE_SECONDS", 60)
    async with peer() as node:
        at = address_of(node)
        clients = [await asyncio.open_connection(at.host, at.port) for _ in range(12)]
        async with asyncio.timeout(TIMEOUT):
            assert [await reader.read() for reader, _ in clients[:8]] == [b""] * 8, "the oldest are evicted"
        await still_serves(node)
        for _, writer in clients:
            writer.close()


async def test_older_tls_is_refused() -> None:
    async with peer() as node:
        old = client_context()
        old.minimum_version = ssl.TLSVersion.TLSv1_2
        old.maximum_version = ssl.TLSVersion.TLSv1_2
        at = address_of(node)
        with pytest.raises((ssl.SSLError, ConnectionError)):
            await asyncio.open_connection(at.host, at.port, ssl=old)


async def test_client_cannot_advertise_other_peers_addresses() -> None:
    async with peer() as node, peer() as other:
        client = await RawClient.dial(node)
        identity = Identity.generate()
        honest = client.prove(identity, await client.challenge())
        client.say(type(honest)(honest.peer_id, honest.incarnation, [str(other.address)], honest.signature))
        assert (await client.result()).refusal == "HandshakeFailedError"
        await client.hang_up()


@pytest.mark.parametrize("kind", [DuplicateConnectionError, NotAdmittedError])
def test_refusal_keeps_its_type_on_the_wire(kind: type[PeerError]) -> None:
    assert type(refusal_error(refusal_of(kind("refused")), Identity.generate().peer_id)) is kind


async def test_a_certificate_that_only_openssl_can_read_is_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    version = bytes.fromhex("a0030201")
    monkeypatch.setattr(
        manager, "make_certificate", lambda key: make_certificate(key).replace(version + b"\2", version + b"\1", 1)
    )
    async with peer() as hostile, peer(hostile) as node:
        with pytest.raises(PeerUnreachableError, match="unreadable"):
            await node.request(hostile.peer_id, "echo/1")


async def test_garbage_after_the_tls_handshake_is_a_peer_error() -> None:
    attacker = Identity.generate()
    context = server_context(attacker, make_certificate(attacker))
    invalid_record = b"\x17\x03\x03\x00\x20" + bytes(32)

    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        incoming, outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
        incoming.write(await reader.read(65536))
        with pytest.raises(ssl.SSLWantReadError):
            context.wrap_bio(incoming, outgoing, server_side=True).do_handshake()
        writer.write(outgoing.read() + invalid_record)
        writer.close()

    async with await asyncio.start_server(serve, "127.0.0.1", 0) as server, peer() as node:
        with pytest.raises(PeerUnreachableError):
            await node.connect(PeerAddress("127.0.0.1", server.sockets[0].getsockname()[1], attacker.peer_id))
