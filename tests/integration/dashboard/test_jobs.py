"""The endpoints of a job's page, without a chain."""

import asyncio
import io
import zipfile
from collections.abc import AsyncIterator
from contextlib import aclosing
from pathlib import Path
from unittest.mock import AsyncMock, MagicMock

import aiohttp
import pytest

from hydra_node.dashboard.exports import Exporter
from hydra_node.dashboard.server import Dashboard
from hydra_node.protocol.jobs.job import NoModelError
from hydra_node.roles.sponsor.jobs import export, trained_model
from tests.unit.dashboard.test_pages import snapshot


@pytest.fixture
async def http(tmp_path: Path) -> AsyncIterator[aiohttp.ClientSession]:
    watcher = MagicMock(poll=MagicMock(return_value=snapshot()))
    async with (
        aclosing(Exporter(MagicMock(), MagicMock(), tmp_path / "export", tmp_path)) as exporter,
        Dashboard(watcher, exporter, None, MagicMock(), "secret").running("127.0.0.1", 0) as port,
    ):
        url = f"http://127.0.0.1:{port}"
        cookies = aiohttp.CookieJar(unsafe=True)  # the default jar ignores cookies from IP addresses
        async with aiohttp.ClientSession(url, headers={"Origin": url}, cookie_jar=cookies) as session:
            await (await session.get("/login?secret=secret")).read()
            yield session


def write_folder(_candidates: object, folder: Path, _outcome: object) -> None:
    folder.mkdir()
    (folder / "model").write_bytes(b"1")


async def test_a_failed_export_is_explained_and_a_download_needs_no_metrics(
    http: aiohttp.ClientSession, monkeypatch: pytest.MonkeyPatch
) -> None:
    unmeasured = MagicMock(warnings=(), step=10, is_final=True, metrics={}, validation=None)
    findings = [NoModelError("too early"), unmeasured, OSError("no room")]
    monkeypatch.setattr(trained_model, "find_model", AsyncMock(side_effect=findings))
    monkeypatch.setattr(export, "write_folder", write_folder)
    async with asyncio.timeout(60):
        for awaited in (b"too early", b"not measured: no room"):
            assert (await http.get("/jobs/1/model.zip")).status == 400
            assert (await http.post("/jobs/1/model")).ok
            while awaited not in await (await http.get("/jobs/1")).read():
                pass
    archive = zipfile.ZipFile(io.BytesIO(await (await http.get("/jobs/1/model.zip")).read()))
    assert archive.read("hydra-job-1/model") == b"1"
    assert (await http.get("/jobs/2/model.zip")).status == 400
