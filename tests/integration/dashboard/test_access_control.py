"""Only whoever has the dashboard's key can read it or make it act: no other site, and no other user of the computer."""

import asyncio
import http.client
import json
from collections.abc import AsyncIterator, Callable
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from hydra_node import Client, Config
from hydra_node.daemon import pause
from hydra_node.dashboard import launcher
from hydra_node.dashboard.actions import OUTPUT, ExportDataset
from hydra_node.dashboard.tasks import SavedTask, TaskState
from tests.support.dashboards import KEY, WITH_KEY, chainless_dashboard

Response = tuple[int, dict[str, str], str]
Fetch = Callable[..., Any]
PAUSE = json.dumps({"kind": "pause"})
PRIVATE_ROUTES = [
    ("GET", "/jobs"),
    ("GET", "/jobs/1"),
    ("GET", "/machine"),
    ("GET", "/group"),
    ("POST", "/commands"),
    ("POST", "/tasks"),
    ("DELETE", "/tasks/train"),
    ("GET", "/static/../jobs"),
    ("GET", "/static/%2e%2e/jobs"),
    ("GET", "/downloads/../jobs"),
]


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
async def fetch(tmp_path: Path) -> AsyncIterator[Fetch]:
    """A client for a running dashboard: (method, path, headers, body) -> (status, headers, text)."""
    async with chainless_dashboard(tmp_path).running("127.0.0.1", 0) as port:

        async def send(method: str, path: str, headers: dict[str, str] | None = None, body: Any = None) -> Response:
            return await asyncio.to_thread(partial(raw, port, method, path, headers or {}, body))

        yield send


@pytest.mark.parametrize(
    "headers", [{}, {"Authorization": "Bearer "}, {"Authorization": "Bearer kéy"}, {"Cookie": f"key={KEY}"}]
)
async def test_nothing_is_shown_or_done_without_the_key(fetch: Fetch, tmp_path: Path, headers: dict[str, str]) -> None:
    for method, path in PRIVATE_ROUTES:
        assert (await fetch(method, path, headers, PAUSE))[0] in {401, 404}, path
    assert not pause.current(tmp_path)
    status, answer, _ = await fetch("POST", "/commands", WITH_KEY, PAUSE)
    assert status == 200 and pause.current(tmp_path) and "Set-Cookie" not in answer


async def test_a_paused_computer_can_be_told_to_train_anyway(fetch: Fetch, tmp_path: Path) -> None:
    for kind in ("pause", "train_anyway"):
        assert (await fetch("POST", "/commands", WITH_KEY, json.dumps({"kind": kind})))[0] == 200
    limits = Client(Config(home=tmp_path)).volunteer.limits()
    assert (limits.busy_limit, limits.on_battery, pause.current(tmp_path)) == (1, True, None)


@pytest.mark.parametrize("origin", ["http://evil.example", "null", "http://127.0.0.1:1"])
async def test_another_site_is_refused_even_with_the_key(fetch: Fetch, tmp_path: Path, origin: str) -> None:
    for method in ("OPTIONS", "POST"):
        status, headers, _ = await fetch(method, "/commands", WITH_KEY | {"Origin": origin}, PAUSE)
        assert status == 403 and "Access-Control-Allow-Origin" not in headers
    assert not pause.current(tmp_path)


@pytest.mark.parametrize("host", ["evil.example", "evil.example:1@127.0.0.1"])
async def test_dns_rebinding_is_rejected(fetch: Fetch, host: str) -> None:
    for path in ("/", "/jobs", "/static/main.js"):
        assert (await fetch("GET", path, WITH_KEY | {"Host": host}))[0] == 403, path


async def test_a_ticket_opens_one_download_and_nothing_else(fetch: Fetch, tmp_path: Path) -> None:
    for number in (1, 2):
        task = SavedTask(tmp_path / "tasks" / f"dataset-{number}")
        task.save(ExportDataset(number=number), TaskState.DONE)
        (task.folder / OUTPUT).mkdir()
        (task.folder / OUTPUT / "data.zip").write_text(f"dataset {number}")
    url = json.loads((await fetch("GET", "/jobs", WITH_KEY))[2])["tasks"]["dataset-1"]["download"]["url"]
    assert KEY not in url
    assert (await fetch("GET", url))[2] == "dataset 1"
    assert (await fetch("GET", url.replace("dataset-1", "dataset-2")))[0] == 404
    assert (await fetch("GET", "/jobs", {"Authorization": f"Bearer {url.rpartition('/')[2]}"}))[0] == 401


async def test_nothing_is_spent_on_a_public_chain(fetch: Fetch, tmp_path: Path) -> None:
    collect = {"action": "collect", "license": "", "consent": ""}
    dataset = {"action": "dataset", "number": 1}  # which would advance the campaign and collect its refund
    for action in ({"action": "train"}, {"action": "volunteer"}, collect, dataset):
        body = f'--b\r\nContent-Disposition: form-data; name="action"\r\n\r\n{json.dumps(action)}\r\n--b--\r\n'
        form = WITH_KEY | {"Content-Type": "multipart/form-data; boundary=b"}
        status, _, text = await fetch("POST", "/tasks", form, body)
        assert status == 400 and "spends nothing" in text
    assert "signs nothing" in (await fetch("POST", "/commands", WITH_KEY, '{"kind": "cancel", "number": 1}'))[2]
    assert not list((tmp_path / "tasks").iterdir())


async def test_the_dashboard_of_another_network_cannot_manage_the_group_of_its_home(fetch: Fetch) -> None:
    for kind in ("show_link", "remove_person", "invite", "allow_member", "confirm_computers"):
        status, _, text = await fetch("POST", "/commands", WITH_KEY, json.dumps({"kind": kind, "name": "1"}))
        assert status == 400 and "only the page of this network's host" in text


def test_the_browser_is_not_given_the_key_as_an_argument(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    opened: list[str] = []
    monkeypatch.setenv("DISPLAY", ":0")
    monkeypatch.setattr(launcher, "_SNAP_BROWSERS", ())
    monkeypatch.setattr("webbrowser.open", opened.append)
    launcher.open_in_browser(f"http://127.0.0.1:1/#key={KEY}", tmp_path)
    [file] = tmp_path.iterdir()
    assert opened == [file.as_uri()] and KEY in file.read_text() and file.stat().st_mode & 0o077 == 0


@pytest.mark.parametrize(
    "path", ["/static/../server.py", "/static/..%2fserver.py", "/static/%2e%2e/server.py", "/static//etc/passwd"]
)
async def test_path_traversal_is_rejected(fetch: Fetch, path: str) -> None:
    status, _, text = await fetch("GET", path, WITH_KEY)
    assert status in {403, 404} and "import" not in text and "root:" not in text


async def test_csp_allows_only_own_scripts(fetch: Fetch) -> None:
    _, headers, page = await fetch("GET", "/")
    policy = headers["Content-Security-Policy"]
    assert "script-src 'self'" in policy and "unsafe" not in policy and "frame-ancestors 'none'" in policy
    assert "<script>" not in page and "style=" not in page and "http" not in page
