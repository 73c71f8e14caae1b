"""Members' WebSockets, from the page's route to the host's peer, with hostile callers beside them."""

import asyncio
import contextlib
import os
import socket
from collections.abc import AsyncIterator
from concurrent.futures import Future
from dataclasses import dataclass
from pathlib import Path

import aiohttp
import pytest
from aiohttp import web

from hydra_node.hosting import forwarding
from hydra_node.p2p.identity import Identity
from hydra_node.p2p.node.peer import PeerNode
from hydra_node.p2p.tasks import in_background
from hydra_node.p2p.transport import handshake, rate_limit, tcp
from hydra_node.p2p.transport.handshake import TlsStream
from hydra_node.system.routes import websocket
from hydra_node.web import server
from hydra_node.web.server import WebServer

HOST = Identity.from_seed(bytes(32))
TICKET = websocket.ticket_for(HOST.public_key)
PATIENCE = 30


@dataclass
class Page:
    """A host's page behind a proxy, whose part the tests play."""

    port: int
    http: aiohttp.ClientSession

    async def open(self, caller: str = "9.9.9.9", ticket: str = TICKET) -> aiohttp.ClientWebSocketResponse:
        headers = {websocket.TICKET_HEADER: ticket, "X-Forwarded-For": caller}
        return await self.http.ws_connect(f"http://127.0.0.1:{self.port}{websocket.PATH}", headers=headers)


@contextlib.asynccontextmanager
async def serving(folder: Path, forwarding_port: int) -> AsyncIterator[Page]:
    route = forwarding.members_route(HOST.public_key, forwarding_port)
    async with (
        WebServer(folder, {}, [route], behind_proxy=True).running("127.0.0.1", 0) as port,
        aiohttp.ClientSession(connector=aiohttp.TCPConnector(limit=0)) as http,
    ):
        yield Page(port, http)


@pytest.fixture
async def page(tmp_path: Path) -> AsyncIterator[Page]:
    async with (
        PeerNode.start(HOST) as node,
        forwarding.accept_forwarded(node) as port,
        serving(tmp_path, port) as running,
    ):
        yield running


async def greeting_on(opened: aiohttp.ClientWebSocketResponse) -> handshake.Challenge:
    """Start TLS to the host's key inside a WebSocket, and return the host's first message."""
    near, far = socket.socketpair()
    with far:
        far.setblocking(False)
        async with asyncio.timeout(PATIENCE), in_background(websocket.forward_stream(opened, far)):
            tls = await TlsStream.connect(near, HOST.peer_id, relay=HOST.peer_id)
            challenge = await handshake.read(tls, handshake.Challenge)
            tls.abort()
    return challenge


async def until_closed(opened: aiohttp.ClientWebSocketResponse) -> None:
    async with asyncio.timeout(PATIENCE):
        while (await opened.receive()).type is aiohttp.WSMsgType.BINARY:
            pass


@pytest.mark.parametrize("caller", ["9.9.9.9", "127.0.0.1", "no address"])
async def test_a_forwarded_caller_never_passes_for_this_machine(page: Page, caller: str) -> None:
    assert (await greeting_on(await page.open(caller))).observed is None


@pytest.mark.parametrize("ticket", ["", "0" * 64, "ü", TICKET[:-1]])
async def test_a_stranger_opens_no_websocket(page: Page, ticket: str) -> None:
    with pytest.raises(aiohttp.WSServerHandshakeError, match="403"):
        await page.open(ticket=ticket)


@pytest.mark.parametrize("message", ["text", b"not a TLS record", bytes(websocket.MAX_MESSAGE_BYTES + 1), b""], ids=len)
async def test_a_caller_that_is_no_member_is_disconnected(
    page: Page, message: str | bytes, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(tcp, "HANDSHAKE_SECONDS", 1.0 if message == b"" else 10 * PATIENCE)
    opened = await page.open()
    with contextlib.suppress(ConnectionError):
        await (opened.send_str(message) if isinstance(message, str) else opened.send_bytes(message))
    await until_closed(opened)
    assert not [each for each in caplog.records if each.levelname == "ERROR"]


async def test_a_flood_of_handshakes_displaces_only_its_own(page: Page, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(tcp, "MAX_PENDING", 4)
    monkeypatch.setattr(tcp, "HANDSHAKE_SECONDS", 10 * PATIENCE)
    member = await page.open("8.8.8.8")
    flood = [await page.open("9.9.9.9") for _ in range(12)]
    await until_closed(flood[0])
    await greeting_on(member)


async def test_a_subnet_that_calls_too_often_is_turned_away(page: Page, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(rate_limit, "BURST", 1)
    monkeypatch.setattr(rate_limit, "REQUESTS_PER_SECOND", 0)
    await page.open("9.9.9.9")
    with pytest.raises(aiohttp.WSServerHandshakeError, match="429"):
        await page.open("9.9.9.10")
    await greeting_on(await page.open("8.8.8.8"))


async def test_a_phones_flood_of_connections_evicts_no_member(page: Page, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(server, "MAX_CONNECTIONS", 4)
    monkeypatch.setattr(server, "MAX_REQUESTS", 0)  # as if phones had taken all places
    member = await page.open()
    flood = [await asyncio.open_connection("127.0.0.1", page.port) for _ in range(12)]
    first_reader, _ = flood[0]
    assert await asyncio.wait_for(first_reader.read(), PATIENCE) == b""
    await greeting_on(member)
    for _, writer in flood:
        writer.close()


async def test_a_caller_that_does_not_read_holds_little_and_not_for_long(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(websocket, "STALL_SECONDS", 0.5)
    taken = asyncio.get_running_loop().create_future()

    async def send_without_end(_: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        chunk, sent = os.urandom(2**16), 0
        with contextlib.suppress(ConnectionError), contextlib.closing(writer):
            while True:
                writer.write(chunk)
                await writer.drain()
                sent += len(chunk)
        taken.set_result(sent)

    host = await asyncio.start_server(send_without_end, "127.0.0.1")
    async with host, serving(tmp_path, host.sockets[0].getsockname()[1]) as page:
        never_read = await page.open()
        assert await asyncio.wait_for(taken, PATIENCE) < 64 << 20, "only the kernel's buffers have filled"
        await until_closed(never_read)


async def test_a_caller_writes_nothing_into_the_log(page: Page, caplog: pytest.LogCaptureFixture) -> None:
    url = f"http://127.0.0.1:{page.port}{websocket.PATH}"
    await page.http.ws_connect(url, headers={websocket.TICKET_HEADER: TICKET}, protocols=["x" * 8000])
    assert "xxx" not in caplog.text


async def test_a_proxy_cannot_send_a_member_to_another_address(tmp_path: Path) -> None:
    """A redirect would let it make requests to the member's router, or to services on the member's loopback."""
    visited = []

    async def redirect(request: web.Request) -> web.StreamResponse:
        visited.append(request.path)
        raise web.HTTPFound("/router")

    opened: Future[None] = Future()
    near, far = socket.socketpair()
    async with WebServer(tmp_path, {}, [web.get("/{any}", redirect)]).running("127.0.0.1", 0) as port:
        with near:
            await websocket._serve(f"http://127.0.0.1:{port}{websocket.PATH}", TICKET, far, opened)
    assert visited == [websocket.PATH]
    assert "HTTP status 302" in str(opened.exception())


async def test_a_members_own_client_reaches_the_host(page: Page) -> None:
    opened: Future[None] = Future()
    near, far = socket.socketpair()
    client = websocket._serve(f"http://127.0.0.1:{page.port}{websocket.PATH}", TICKET, far, opened)
    async with asyncio.timeout(PATIENCE), in_background(client):
        tls = await TlsStream.connect(near, HOST.peer_id, relay=HOST.peer_id)
        await handshake.read(tls, handshake.Challenge)
        tls.abort()
    assert opened.result() is None
