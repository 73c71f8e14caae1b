"""Dashboard defenses against CSRF, DNS rebinding, path traversal and password guessing."""

from __future__ import annotations

import asyncio
import http.client
from collections.abc import AsyncIterator, Callable
from functools import partial
from pathlib import Path
from typing import Any
from unittest.mock import MagicMock

import pytest

from hydra_node import Client, Config
from hydra_node.daemon import pause
from hydra_node.dashboard import server
from hydra_node.errors import HydraError

SECRET = "the secret of a test"
LOGIN = f"/login?secret={SECRET.replace(' ', '%20')}"
Response = tuple[int, dict[str, str], str]
Fetch = Callable[..., Any]


class NoChain:
    """A stub watcher that rejected requests must never reach."""

    def poll(self, *, overview: bool) -> None:
        raise HydraError("the chain was asked")


def new_dashboard() -> server.Dashboard:
    # NoChain has only what the server reads of a watcher, so it is not of that type.
    return server.Dashboard(NoChain(), MagicMock(), MagicMock(), MagicMock(), SECRET)  # type: ignore[arg-type]


def raw(port: int, method: str, path: str, headers: dict[str, str], body: Any = None) -> Response:
    """Send a request verbatim, because a higher-level client would normalize its path."""
    connection = http.client.HTTPConnection("127.0.0.1", port, timeout=20)
    try:
        connection.request(method, path, body, {"Host": f"127.0.0.1:{port}", **headers})
        response = connection.getresponse()
        return response.status, dict(response.getheaders()), response.read().decode()
    finally:
        connection.close()


@pytest.fixture
async def fetch(monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Fetch]:
    """A client for a running dashboard: (method, path, headers, body) -> (status, headers, text)."""
    monkeypatch.setattr(server, "FAILED_LOGIN_DELAY", 0)
    dashboard = new_dashboard()
    async with dashboard.running("127.0.0.1", 0) as port:

        async def send(method: str, path: str, headers: dict[str, str] | None = None, body: Any = None) -> Response:
            own = {"Origin": f"http://127.0.0.1:{port}"} if method == "POST" else {}
            return await asyncio.to_thread(partial(raw, port, method, path, own | (headers or {}), body))

        yield send


async def session(fetch: Fetch) -> dict[str, str]:
    """Log in and return the session cookie header."""
    status, headers, _ = await fetch("GET", LOGIN)
    assert (status, headers["Location"]) == (303, "/")
    assert "HttpOnly" in headers["Set-Cookie"] and "SameSite=Lax" in headers["Set-Cookie"]
    return {"Cookie": headers["Set-Cookie"].partition(";")[0]}


async def test_login_requires_the_secret(fetch: Fetch) -> None:
    assert (await fetch("GET", "/"))[1]["Location"] == "/login"
    assert (await fetch("GET", "/jobs"))[0] == 401
    assert (await fetch("GET", "/jobs", {"Cookie": "hydra=1"}))[0] == 401
    status, headers, _ = await fetch("GET", "/login?secret=a%20guess")
    assert (status, headers["Location"]) == (303, "/login?wrong") and "Set-Cookie" not in headers
    status, _, page = await fetch("GET", "/", await session(fetch))
    assert status == 200 and "<title>Hydra</title>" in page


async def test_disconnecting_does_not_bypass_the_rate_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(server, "FAILED_LOGIN_DELAY", 3600)
    async with new_dashboard().running("127.0.0.1", 0) as port, asyncio.timeout(30):
        correct = partial(raw, port, "GET", LOGIN, {})
        reader, writer = await asyncio.open_connection("127.0.0.1", port)
        writer.write(b"GET /login?secret=guess HTTP/1.1\r\nHost: localhost\r\n\r\n")
        while (await asyncio.to_thread(correct))[0] != 429:
            pass
        writer.write_eof()
        await reader.read()
        writer.close()
        assert (await asyncio.to_thread(correct))[0] == 429
        assert (await asyncio.to_thread(raw, port, "GET", "/login?secret=guess", {}))[0] == 429


@pytest.mark.parametrize("origin", ["http://evil.example", "null", "http://127.0.0.1:1"])
async def test_cross_origin_request_is_rejected(fetch: Fetch, origin: str) -> None:
    cookie = await session(fetch)
    status, headers, text = await fetch("POST", "/jobs/1/model", cookie | {"Origin": origin})
    assert (status, text) == (403, "Cross-origin request rejected.")
    assert "default-src 'none'" in headers["Content-Security-Policy"]
    assert "Access-Control-Allow-Origin" not in headers


async def test_the_machine_can_be_paused_only_from_the_page(tmp_path: Path) -> None:
    volunteer = Client(Config(home=tmp_path)).volunteer
    async with server.Dashboard(MagicMock(), MagicMock(), volunteer, MagicMock(), SECRET).running(
        "127.0.0.1", 0
    ) as port:

        async def post(headers: dict[str, str]) -> int:
            return (await asyncio.to_thread(raw, port, "POST", "/machine/pause", headers))[0]

        cookie = await session(lambda method, path: asyncio.to_thread(raw, port, method, path, {}))
        origin = {"Origin": f"http://127.0.0.1:{port}"}
        assert await post(origin) == 401
        assert await post(cookie) == await post(cookie | {"Origin": "http://evil.example"}) == 403
        assert not pause.current(tmp_path)
        assert await post(cookie | origin) == 200
        assert pause.current(tmp_path)


async def test_neither_a_missing_origin_nor_a_public_prefix_opens_a_private_path() -> None:
    async with new_dashboard().running("127.0.0.1", 0) as port:
        bearer = {"Authorization": f"Bearer {SECRET}"}
        assert (await asyncio.to_thread(raw, port, "POST", "/jobs/1/cancel?send", bearer))[0] == 403
        for path in ("/static/../metrics", "/login/../metrics", "/static/%2e%2e/jobs"):
            assert (await asyncio.to_thread(raw, port, "GET", path, {}))[0] in {401, 404}
        assert (await asyncio.to_thread(raw, port, "GET", "/login", {"Host": "evil.example:1@127.0.0.1"}))[0] == 403


async def test_dns_rebinding_is_rejected(fetch: Fetch) -> None:
    cookie = await session(fetch)
    for path in ("/", "/jobs", "/static/main.js"):
        status, _, _ = await fetch("GET", path, cookie | {"Host": "evil.example"})
        assert status == 403, path


@pytest.mark.parametrize(
    "path", ["/static/../server.py", "/static/..%2fserver.py", "/static/%2e%2e/server.py", "/static//etc/passwd"]
)
async def test_path_traversal_is_rejected(fetch: Fetch, path: str) -> None:
    status, _, text = await fetch("GET", path, await session(fetch))
    assert status in {403, 404} and "import" not in text and "root:" not in text


async def test_csp_allows_only_own_scripts(fetch: Fetch) -> None:
    _, headers, page = await fetch("GET", "/", await session(fetch))
    policy = headers["Content-Security-Policy"]
    assert "script-src 'self'" in policy and "unsafe" not in policy and "frame-ancestors 'none'" in policy
    assert "<script>" not in page and "style=" not in page and "http" not in page
