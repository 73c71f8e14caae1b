"""Requests between real peers: multiplexing, limits, crashes and protocol violations."""

import asyncio
import os
import signal

import pytest

from hydra_node.p2p.address import PeerAddress
from hydra_node.p2p.errors import (
    FrameTooLargeError,
    InvalidDhtRecordError,
    PeerDisconnectedError,
    PeerUnreachableError,
    PortUnavailableError,
    RemoteError,
    RequestTimeoutError,
)
from hydra_node.p2p.identity import Identity, PeerId
from hydra_node.p2p.node.peer import PeerNode
from hydra_node.p2p.transport import connection, manager
from hydra_node.p2p.transport.frames import InboundLimits, Message
from hydra_node.p2p.transport.handshake import TlsStream
from tests.support.p2p.peers import address_of, peer, peer_process, until

MB = 1024 * 1024


async def test_large_payload_round_trip() -> None:
    payload = os.urandom(20 * MB)
    async with peer() as a, peer(a) as b:
        answer = await b.request(a.peer_id, "echo/1", b"body", payload)
        assert answer.body == b"body"
        assert answer.payload == payload


async def test_small_request_overtakes_large_ones() -> None:
    finished: list[str] = []

    async with peer() as a, peer(a) as b:

        async def ask(name: str, payload: bytes) -> bool:
            answer = await b.request(a.peer_id, "echo/1", payload=payload)
            finished.append(name)
            return answer.payload == payload

        await b.request(a.peer_id, "echo/1")
        first, second = os.urandom(32 * MB), os.urandom(32 * MB)
        same = await asyncio.gather(ask("first", first), ask("second", second), ask("small", b"x"))
        assert all(same)
        assert finished[0] == "small"


async def test_many_requests_share_one_connection() -> None:
    async with peer() as a, peer(a) as b:
        bodies = [str(n).encode() for n in range(200)]
        answers = await asyncio.gather(*(b.request(a.peer_id, "echo/1", body) for body in bodies))
        assert [answer.body for answer in answers] == bodies
        assert (await a.request(b.peer_id, "echo/1", b"back")).body == b"back"
        assert len(a.peers) == len(b.peers) == 1


async def test_one_way_messages_arrive() -> None:
    got: asyncio.Queue[bytes] = asyncio.Queue()

    async def take(sender: PeerId, message: Message) -> None:
        got.put_nowait(bytes(message.payload))

    async with peer() as a, peer(a) as b:
        a.handle("take/1", take)
        await b.send(a.peer_id, "take/1", payload=b"x" * MB)
        async with asyncio.timeout(30):
            assert await got.get() == b"x" * MB


async def test_simultaneous_dial_yields_one_connection() -> None:
    for _ in range(10):
        async with peer() as a, peer() as b:
            lost: list[PeerId] = []
            a.on_disconnect(lost.append)
            b.on_disconnect(lost.append)
            a.add_addresses([address_of(b)])
            b.add_addresses([address_of(a)])
            answers = await asyncio.gather(
                *(one.request(two.peer_id, "echo/1", b"x") for one, two in [(a, b), (b, a)] * 3)
            )
            assert len(answers) == 6
            assert (a.peers, b.peers) == ((b.peer_id,), (a.peer_id,))
            assert lost == []


async def test_killed_peer_fails_all_pending_requests(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(manager, "IDLE_SECONDS", 600)  # so that only the closed socket can cause the disconnect
    async with peer() as node, peer_process(node) as (process, at):
        lost: list[PeerId] = []
        node.on_disconnect(lost.append)
        node.add_addresses([at])
        waiting = asyncio.create_task(node.request(at.peer_id, "hang/1", timeout=600))
        assert (await node.request(at.peer_id, "echo/1", b"x")).body == b"x"
        process.send_signal(signal.SIGKILL)
        with pytest.raises(PeerDisconnectedError):
            await asyncio.wait_for(waiting, 30)
        await until(lambda: lost == [at.peer_id])
        with pytest.raises(PeerUnreachableError):
            await node.request(at.peer_id, "echo/1")


async def test_suspended_peer_hits_idle_timeout(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(manager, "KEEPALIVE_SECONDS", 0.2)
    monkeypatch.setattr(manager, "IDLE_SECONDS", 1.0)
    async with peer() as node, peer_process(node) as (process, at):
        lost: list[PeerId] = []
        node.on_disconnect(lost.append)
        node.add_addresses([at])
        await node.request(at.peer_id, "echo/1")
        process.send_signal(signal.SIGSTOP)
        await until(lambda: lost == [at.peer_id])


async def test_keepalive_preserves_idle_connection(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(manager, "KEEPALIVE_SECONDS", 0.05)
    monkeypatch.setattr(manager, "IDLE_SECONDS", 0.5)
    async with peer() as a, peer(a) as b:
        lost: list[PeerId] = []
        a.on_disconnect(lost.append)
        await b.request(a.peer_id, "echo/1")
        await asyncio.sleep(1.0)  # twice the idle timeout
        assert lost == []
        assert a.peers == (b.peer_id,)


async def test_a_peer_that_restarts_is_reached_again() -> None:
    identity = Identity.generate()
    async with peer() as a:
        async with peer(a, identity=identity) as b:
            port = address_of(b).port
            a.add_addresses([address_of(b)])
            await a.request(b.peer_id, "echo/1")
        await until(lambda: a.peers == ())
        with pytest.raises(PeerUnreachableError):
            await a.request(identity.peer_id, "echo/1")
        async with peer(a, identity=identity, port=port):
            assert (await a.request(identity.peer_id, "echo/1", b"again")).body == b"again"


async def test_timeout_cancels_remote_handler() -> None:
    stopped = asyncio.Event()

    async def slow(sender: PeerId, message: Message) -> Message:
        try:
            await asyncio.Event().wait()
        finally:
            stopped.set()
        return message

    async with peer() as a, peer(a) as b:
        a.handle("slow/1", slow)
        await b.request(a.peer_id, "echo/1")  # so that connecting cannot use up the timeout
        with pytest.raises(RequestTimeoutError, match=r"slow/1.*within 0\.\d+ s"):
            await b.request(a.peer_id, "slow/1", timeout=0.2)
        async with asyncio.timeout(30):
            await stopped.wait()
        assert (await b.request(a.peer_id, "echo/1", b"x")).body == b"x"


async def test_remote_errors_carry_their_class_name() -> None:
    async def broken(sender: PeerId, message: Message) -> Message:
        raise InvalidDhtRecordError("no such thing", expected="another")

    async def faulty(sender: PeerId, message: Message) -> Message:
        raise ZeroDivisionError

    async with peer() as a, peer(a) as b:
        a.handle("broken/1", broken)
        a.handle("faulty/1", faulty)
        for protocol, name in [
            ("broken/1", "InvalidDhtRecordError"),
            ("faulty/1", "ZeroDivisionError"),
            ("unheard/1", "UnknownProtocolError"),
        ]:
            with pytest.raises(RemoteError) as caught:
                await b.request(a.peer_id, protocol)
            assert caught.value.name == name
        assert (await b.request(a.peer_id, "echo/1", b"x")).body == b"x"


async def test_oversized_payload_is_rejected_before_sending() -> None:
    async with peer() as a, peer(a) as b:
        with pytest.raises(FrameTooLargeError):
            await b.request(a.peer_id, "echo/1", payload=bytes(64 * MB + 1))


async def test_peer_exceeding_limits_is_dropped(monkeypatch: pytest.MonkeyPatch) -> None:
    async with peer() as a, peer(a) as b, peer(a) as c:
        with monkeypatch.context() as patch:  # a connection keeps the inbound limits that it began with
            patch.setattr(connection, "LIMITS", InboundLimits(payload=MB))
            await b.request(a.peer_id, "echo/1")
        with pytest.raises(PeerDisconnectedError):
            await b.request(a.peer_id, "echo/1", payload=bytes(2 * MB))
        assert (await c.request(a.peer_id, "echo/1", b"x")).body == b"x"


async def test_excess_requests_are_rejected_not_queued(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(connection, "MAX_HANDLERS", 4)
    async with peer() as a, peer(a) as b:
        hanging = [asyncio.create_task(b.request(a.peer_id, "hang/1", timeout=60)) for _ in range(4)]
        refused = [asyncio.create_task(b.request(a.peer_id, "hang/1", timeout=60)) for _ in range(4)]
        done, _ = await asyncio.wait([*hanging, *refused], timeout=30, return_when=asyncio.FIRST_COMPLETED)
        assert done
        with pytest.raises(RemoteError, match="PeerBusyError"):
            done.pop().result()
        for task in (*hanging, *refused):
            task.cancel()
        await asyncio.gather(*hanging, *refused, return_exceptions=True)


async def test_one_subnet_cannot_take_all_connections(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(manager, "MAX_PEERS", 2)
    async with peer() as node, peer(node) as first, peer(node) as second, peer(node) as honest:
        for each, host in ((first, "8.8.8.1"), (second, "8.8.8.2"), (honest, "9.9.9.9")):
            monkeypatch.setattr(TlsStream, "host", host)
            await each.request(node.peer_id, "echo/1")
        assert set(node.peers) == {second.peer_id, honest.peer_id}
        monkeypatch.setattr(TlsStream, "host", "8.8.8.3")
        with pytest.raises(PeerUnreachableError, match="connection limit reached"):
            await first.request(node.peer_id, "echo/1")


async def test_occupied_port_is_reported() -> None:
    async with peer() as a:
        with pytest.raises(PortUnavailableError, match=f"{address_of(a).port}.*another port"):
            async with PeerNode.start(Identity.generate(), port=address_of(a).port):
                pass


async def test_nonlocal_bind_address_is_reported() -> None:
    with pytest.raises(PortUnavailableError, match="address of this machine"):
        async with peer(host="198.51.100.7"):
            """Never reached."""


async def test_node_context_does_not_wrap_exceptions() -> None:
    with pytest.raises(ZeroDivisionError):
        async with peer():
            raise ZeroDivisionError


async def test_inbound_connection_unblocks_request_during_lookup(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    identity, looking = Identity.generate(), asyncio.Event()
    async with peer() as a:
        async with peer(a, identity=identity) as before:
            await before.request(a.peer_id, "echo/1")
        await until(lambda: not a.peers)

        async def endless(peer_id: PeerId) -> list[PeerAddress]:
            looking.set()
            await asyncio.Event().wait()
            return []

        # Address lookups can be slow when some DHT nodes are dead too.
        monkeypatch.setattr(a, "resolve", endless)
        waiting = asyncio.create_task(a.request(identity.peer_id, "echo/1", b"at last", timeout=20.0))
        await looking.wait()
        async with peer(a, identity=identity) as again:
            await again.request(a.peer_id, "echo/1")
            assert (await waiting).body == b"at last"


async def test_large_payloads_stay_within_the_receivers_limit_even_if_canceled(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(connection, "LIMITS", InboundLimits(open_streams=connection.MAX_LARGE))
    async with peer() as a, peer(a) as b:
        await b.request(a.peer_id, "echo/1")
        requests = [asyncio.create_task(b.request(a.peer_id, "echo/1", payload=bytes(2 * MB))) for _ in range(8)]
        await asyncio.sleep(0)
        requests[0].cancel()
        assert [len(answer.payload) for answer in await asyncio.gather(*requests[1:])] == [2 * MB] * 7


async def test_a_burst_of_messages_arrives_in_order_even_if_the_sender_then_stops() -> None:
    got: list[int] = []

    async def take(sender: PeerId, message: Message) -> None:
        got.append(int(message.body))

    async with peer() as a:
        a.handle("take/1", take)
        async with peer(a) as b:
            for number in range(2000):
                await b.send(a.peer_id, "take/1", b"%d" % number)
        await until(lambda: not a.peers)
    assert got == list(range(2000))
