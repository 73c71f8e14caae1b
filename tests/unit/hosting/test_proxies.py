"""A host works behind a proxy that keeps idle connections, has no certificate yet, or has one that Windows lacks."""

import asyncio
import contextlib
import socket
import ssl
from collections.abc import AsyncIterator
from pathlib import Path

import certifi
import pytest
from aiohttp import web

from hydra_node.gateway.server import load_certificate
from hydra_node.hosting import forwarding, reach
from hydra_node.hosting.certificate import ensure_certificate
from hydra_node.hosting.folder import HostFolder, HostOptions
from hydra_node.p2p.identity import Identity
from hydra_node.p2p.node.peer import PeerNode
from hydra_node.web import server as web_server
from hydra_node.web.server import WebServer

CADDY_IDLE_SECONDS = 120
INTERNAL_ERROR = bytes.fromhex("15030300020250")  # the TLS alert that Caddy sends while it has no certificate
REQUEST = b"GET /ok HTTP/1.1\r\nHost: localhost\r\n\r\n"


async def ok(_request: web.Request) -> web.Response:
    return web.Response(text="fine")


@pytest.mark.parametrize("has_been_used", [True, False])
async def test_the_server_outlasts_the_idle_connections_of_a_proxy(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, has_been_used: bool
) -> None:
    """The server without a proxy is the clock: once it has closed a later connection, the earlier one would be due."""
    monkeypatch.setattr(web_server, "IDLE_SECONDS", 0.3)
    async with contextlib.AsyncExitStack() as stack, asyncio.timeout(30):
        streams = []
        for behind_proxy in (True, False):
            server = WebServer(tmp_path, {}, [web.get("/ok", ok)], behind_proxy=behind_proxy)
            port = await stack.enter_async_context(server.running("127.0.0.1", 0))
            reader, writer = await asyncio.open_connection("127.0.0.1", port)
            stack.callback(writer.close)
            if has_been_used:
                writer.write(REQUEST)
                await reader.readuntil(b"fine")
            streams.append((reader, writer))
        (from_proxy, to_server), (direct, _) = streams
        assert await direct.read() == b""
        to_server.write(REQUEST)
        await from_proxy.readuntil(b"fine")
    assert web_server.PROXY_IDLE_SECONDS > CADDY_IDLE_SECONDS


@contextlib.asynccontextmanager
async def behind_https(tmp_path: Path, tls: ssl.SSLContext) -> AsyncIterator[HostFolder]:
    """Run a host's peer, and a page that stands for its proxy too."""
    folder = HostFolder(tmp_path / "host")
    folder.save_options(HostOptions())
    identity = Identity.load_or_create(folder.key_file)
    async with PeerNode.start(identity) as node, forwarding.accept_forwarded(node) as forwarded:
        page = WebServer(tmp_path, {}, [forwarding.members_route(identity.public_key, forwarded)])
        async with page.running("127.0.0.1", 0, tls) as port:
            folder.save_options(HostOptions(public_url=f"https://localhost:{port}"))
            yield folder


@pytest.fixture
def certificate(tmp_path: Path) -> Path:
    return ensure_certificate(tmp_path / "proxy.pem", "localhost")


async def test_an_authority_that_only_certifi_knows_is_trusted(
    tmp_path: Path, certificate: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with behind_https(tmp_path, load_certificate(certificate, None)) as folder:
        assert "does not trust" in await asyncio.to_thread(reach.check_proxy, folder)
        monkeypatch.setattr(certifi, "where", lambda: str(certificate))
        assert await asyncio.to_thread(reach.check_proxy, folder) == ""


async def test_a_host_waits_for_the_first_certificate_of_its_proxy(
    tmp_path: Path, certificate: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(certifi, "where", lambda: str(certificate))
    monkeypatch.setattr(reach, "CERTIFICATE_POLL_SECONDS", 0.01)
    refusals = [INTERNAL_ERROR] * 3
    connect = WebServer._connect

    async def refuse_at_first(server: WebServer, client: socket.socket, *more: object) -> None:
        if not refusals:
            await connect(server, client, *more)
            return
        with client:
            await asyncio.get_running_loop().sock_recv(client, 2**16)
            client.send(refusals.pop())

    monkeypatch.setattr(WebServer, "_connect", refuse_at_first)
    notes: list[str] = []
    async with behind_https(tmp_path, load_certificate(certificate, None)) as folder:
        assert "no certificate yet" in await asyncio.to_thread(reach.check_proxy, folder)
        await asyncio.to_thread(reach.await_proxy, folder, notes.append)
        assert await asyncio.to_thread(reach.check_proxy, folder) == ""
    assert ["first certificate" in each for each in notes] == [True]


async def test_a_host_does_not_wait_for_what_time_cannot_cure(tmp_path: Path, certificate: Path) -> None:
    notes: list[str] = []
    async with behind_https(tmp_path, load_certificate(certificate, None)) as folder:
        await asyncio.to_thread(reach.await_proxy, folder, notes.append)  # the certificate is not trusted
    await asyncio.to_thread(reach.await_proxy, folder, notes.append)  # nothing listens
    assert notes == []


@pytest.mark.parametrize(("name", "is_doubted"), [("Laptop.example.TS.net:8443", True), ("class.example.org", False)])
def test_a_host_does_not_claim_that_phones_reach_its_funnel(name: str, is_doubted: bool) -> None:
    options = HostOptions(public_url=f"https://{name}")
    found = reach.assess(options, reach.NetworkSurvey(own_host="192.168.1.5"), was_reached=False)
    assert ("phone that has no Tailscale" in found.advice) is is_doubted
