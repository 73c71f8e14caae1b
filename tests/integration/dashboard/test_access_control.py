"""Who is kept out of the dashboard: other sites, rebound names, paths that climb, uploads without end, guesses."""

from __future__ import annotations

import asyncio
import http.client
from collections.abc import AsyncIterator, Callable
from functools import partial
from typing import Any

import pytest

from hydra_node.dashboard import access_control, server
from hydra_node.errors import HydraError

SECRET = "the secret of a test"
Answer = tuple[int, dict[str, str], str]
Ask = Callable[..., Any]


class NoChain:
    """Stands where the chain would be: what is refused never gets that far."""

    async def look(self, _account: str = "") -> None:
        raise HydraError("the chain was asked")


def raw(port: int, method: str, path: str, headers: dict[str, str], body: Any = None) -> Answer:
    """One request exactly as given; a client library would tidy its path."""
    connection = http.client.HTTPConnection("127.0.0.1", port, timeout=20)
    try:
        connection.request(method, path, body, {"Host": f"127.0.0.1:{port}", **headers})
        response = connection.getresponse()
        return response.status, dict(response.getheaders()), response.read().decode()
    finally:
        connection.close()


@pytest.fixture
async def ask(monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Ask]:
    """Sends a request to a running dashboard: (method, path, headers, body) -> status, headers, text."""
    monkeypatch.setattr(access_control, "GUESS_SECONDS", 0.01)
    monkeypatch.setattr(server, "MAX_PAYLOAD_BYTES", 100_000)
    dashboard = server.Dashboard(NoChain(), None, SECRET)  # type: ignore[arg-type]
    async with dashboard.running("127.0.0.1", 0) as port:

        async def send(method: str, path: str, headers: dict[str, str] | None = None, body: Any = None) -> Answer:
            own = {"Origin": f"http://127.0.0.1:{port}"} if method == "POST" else {}
            return await asyncio.to_thread(partial(raw, port, method, path, own | (headers or {}), body))

        yield send


async def session(ask: Ask) -> dict[str, str]:
    """What a browser sends once the owner has opened the printed link."""
    status, headers, _ = await ask("GET", f"/login?secret={SECRET.replace(' ', '%20')}")
    assert (status, headers["Location"]) == (303, "/")
    assert "HttpOnly" in headers["Set-Cookie"] and "SameSite=Lax" in headers["Set-Cookie"]
    return {"Cookie": headers["Set-Cookie"].partition(";")[0]}


async def test_the_printed_link_opens_it_and_nothing_else_does(ask: Ask) -> None:
    assert (await ask("GET", "/"))[1]["Location"] == "/login"
    assert (await ask("GET", "/events"))[0] == 401
    assert (await ask("GET", "/events", {"Cookie": "hydra=1"}))[0] == 401
    status, headers, _ = await ask("GET", "/login?secret=a%20guess")
    assert (status, headers["Location"]) == (303, "/login?wrong") and "Set-Cookie" not in headers
    status, _, page = await ask("GET", "/", await session(ask))
    assert status == 200 and "<title>Hydra</title>" in page


async def test_a_program_names_the_secret_in_a_header(ask: Ask) -> None:
    assert (await ask("GET", "/metrics", {"Authorization": "Bearer a guess"}))[0] == 401
    _, _, text = await ask("GET", "/metrics", {"Authorization": f"Bearer {SECRET}"})
    assert text == "the chain was asked"


@pytest.mark.parametrize("origin", ["http://evil.example", "null", "http://127.0.0.1:1"])
async def test_another_site_cannot_act_in_the_owners_name(ask: Ask, origin: str) -> None:
    known = await session(ask)
    status, headers, text = await ask("POST", "/claims/1?account=0x" + "1" * 40, known | {"Origin": origin})
    assert (status, text) == (403, "Another site asked for this.")
    assert "default-src 'none'" in headers["Content-Security-Policy"]
    assert "Access-Control-Allow-Origin" not in headers


async def test_a_name_rebound_to_this_machine_is_refused(ask: Ask) -> None:
    known = await session(ask)
    for path in ("/", "/events", "/static/main.js"):
        status, _, _ = await ask("GET", path, known | {"Host": "evil.example"})
        assert status == 403, path


@pytest.mark.parametrize(
    "path", ["/static/../server.py", "/static/..%2fserver.py", "/static/%2e%2e/server.py", "/static//etc/passwd"]
)
async def test_paths_cannot_climb_out(ask: Ask, path: str) -> None:
    status, _, text = await ask("GET", path, await session(ask))
    assert status in {403, 404} and "import" not in text and "root:" not in text


async def test_an_upload_ends_at_the_size_of_a_submission(ask: Ask) -> None:
    known = await session(ask)
    path = f"/submissions?campaign=1&licence=CC0-1.0&name=a.npz&account=0x{'1' * 40}"
    status, _, text = await ask("POST", path, known, b"x" * 100_001)
    assert status == 413 and "larger than a submission" in text
    # In chunks nobody says beforehand how much will come.
    status, _, _ = await ask("POST", path, known, iter([b"x" * 50_000] * 3))
    assert status == 413


async def test_scripts_come_from_its_own_files_only(ask: Ask) -> None:
    _, headers, page = await ask("GET", "/", await session(ask))
    policy = headers["Content-Security-Policy"]
    assert "script-src 'self'" in policy and "unsafe" not in policy and "frame-ancestors 'none'" in policy
    assert "<script>" not in page and "style=" not in page and "http" not in page
