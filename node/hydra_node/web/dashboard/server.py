"""The dashboard's HTTP server: static files, server-sent events and downloads."""

from __future__ import annotations

import asyncio
import contextlib
import re
from collections.abc import AsyncIterator, Mapping
from dataclasses import replace
from importlib.resources import files
from pathlib import Path
from typing import Any, Final

import msgspec
from aiohttp import hdrs, web

from hydra_node.errors import HydraError
from hydra_node.ipfs.http_listener import listen
from hydra_node.protocol.campaigns.documents import read_document
from hydra_node.web.dashboard.access_control import AccessControl, add_headers
from hydra_node.web.dashboard.exports import Exporter
from hydra_node.web.dashboard.pages import examples, job, money, overview
from hydra_node.web.dashboard.snapshot import Snapshot
from hydra_node.web.dashboard.watcher import Watcher

TICK_SECONDS = 1.0
MAX_STREAMS = 32
MAX_FORM_BYTES = 4096
_TYPES: Final = {".html": "text/html", ".css": "text/css", ".js": "text/javascript", ".svg": "image/svg+xml"}


class PageUnavailableError(HydraError):
    """The dashboard cannot bind its listen address."""


class Dashboard:
    """The dashboard web application."""

    def __init__(self, watcher: Watcher, exporter: Exporter, secret: str) -> None:
        self._exporter = exporter
        self._watcher = watcher
        self._access = AccessControl(secret)
        self._files = _static_files()
        self._streams = 0

    @contextlib.asynccontextmanager
    async def running(self, host: str, port: int) -> AsyncIterator[int]:
        """Serve for the duration of the context and yield the bound port. Raises PageUnavailableError."""
        runner = web.AppRunner(self._application(), access_log=None, shutdown_timeout=0.5, handler_cancellation=True)
        await runner.setup()
        try:
            try:
                listener = await listen(runner, host, port)
            except OSError as error:
                raise PageUnavailableError(
                    f"cannot serve the dashboard at {host}:{port} ({error.strerror})", remedy="choose another --web"
                ) from None
            with contextlib.closing(listener):
                yield listener.sockets[0].getsockname()[1]
        finally:
            await runner.cleanup()

    def _application(self) -> web.Application:
        app = web.Application(client_max_size=MAX_FORM_BYTES, middlewares=[self._access.check, _handle_errors])
        app.on_response_prepare.append(add_headers)
        app.add_routes(
            [
                web.get("/", self._index),
                web.get("/login", self._login_page),
                web.post("/login", self._login),
                web.get("/static/{name:.+}", self._static),
                web.get("/events", self._events),
                web.post("/jobs/{job:[0-9]{1,18}}/model", self._export),
                web.get("/jobs/{job:[0-9]{1,18}}/model.zip", self._download),
                web.get("/examples/{submission:[0-9]{1,30}}/{item:[0-9]{1,6}}.png", self._thumbnail),
            ]
        )
        return app

    # Static files and login

    async def _index(self, _request: web.Request) -> web.StreamResponse:
        return self._file("index.html")

    async def _static(self, request: web.Request) -> web.StreamResponse:
        return self._file(request.match_info["name"])

    def _file(self, name: str) -> web.Response:
        """Serve a preloaded file, so that request paths never reach the file system."""
        if name not in self._files:
            raise web.HTTPNotFound(text="Page not found.")
        return web.Response(body=self._files[name], content_type=_TYPES[Path(name).suffix], charset="utf-8")

    async def _login_page(self, request: web.Request) -> web.StreamResponse:
        if secret := request.query.get("secret"):
            await self._access.login(request, secret)
        return self._file("login.html")

    async def _login(self, request: web.Request) -> web.StreamResponse:
        await self._access.login(request, str((await request.post()).get("password", "")))

    # Live data

    async def _events(self, request: web.Request) -> web.StreamResponse:
        """Stream each page's data whenever it changes, as a server-sent event named after the page."""
        number, submission = _number(request, "job"), _number(request, "submission")
        if self._streams >= MAX_STREAMS:
            raise web.HTTPServiceUnavailable(text="Too many pages are open.")
        response = web.StreamResponse(headers={hdrs.CONTENT_TYPE: "text/event-stream"})
        await response.prepare(request)
        sent: dict[str, bytes] = {}
        self._streams += 1
        try:
            while True:
                shown = await self._render(number, submission)
                for name, data in shown.items():
                    if sent.get(name) != data:
                        await response.write(b"event: %s\ndata: %s\n\n" % (name.encode(), data))
                sent |= shown
                # These two events share the status line, so each must be resent after the other.
                sent.pop("chain" if "trouble" in shown else "trouble", None)
                await asyncio.sleep(TICK_SECONDS)
        except ConnectionResetError:
            return response
        finally:
            self._streams -= 1

    async def _render(self, number: int, submission: int) -> Mapping[str, bytes]:
        try:
            snapshot = await self._watcher.poll()
            return await asyncio.to_thread(self._encode, snapshot, number, submission)
        except HydraError as error:
            return {"trouble": msgspec.json.encode({"text": str(error)})}

    def _encode(self, snapshot: Snapshot, number: int, submission: int) -> dict[str, bytes]:
        pages: dict[str, Any] = {"chain": {"id": snapshot.chain_id, "now": snapshot.now, "currency": snapshot.currency}}
        if number:
            load = snapshot.load  # the viewed job's own cache, which other jobs' documents do not delay
            snapshot = replace(snapshot, document=lambda cid: load(read_document, cid).value)
            pages["job"] = (found := job.page(snapshot, number)) and found | {"export": self._exporter.status(number)}
            pages["examples"] = examples.page(snapshot, submission)
        else:
            pages["overview"] = overview.page(replace(snapshot, load=snapshot.load_listed))
            pages["money"] = money.page(snapshot)
        return {name: msgspec.json.encode(page) for name, page in pages.items()}

    # Models and examples

    async def _export(self, request: web.Request) -> web.StreamResponse:
        self._exporter.start(int(request.match_info["job"]), evaluate="evaluate" in request.query)
        return web.json_response({})

    async def _download(self, request: web.Request) -> web.StreamResponse:
        path = self._exporter.archive(int(request.match_info["job"]))
        return web.FileResponse(path, headers={hdrs.CONTENT_DISPOSITION: f'attachment; filename="{path.name}"'})

    async def _thumbnail(self, request: web.Request) -> web.StreamResponse:
        snapshot, item = await self._watcher.poll(), int(request.match_info["item"])
        found = await asyncio.to_thread(examples.preview, snapshot, int(request.match_info["submission"]))
        example = (found.examples.value or {}).get(item) if found else None
        if example is None or not example.image:
            raise web.HTTPNotFound(text="Image not found.")
        return web.Response(body=example.image, content_type="image/png")


def _number(request: web.Request, name: str) -> int:
    """Return a query parameter that is an ID, or 0."""
    given = request.query.get(name, "")
    return int(given) if re.fullmatch("[0-9]{1,30}", given) else 0


@web.middleware
async def _handle_errors(request: web.Request, handler: Any) -> web.StreamResponse:
    """Convert a HydraError to a 400 response whose message the page can display."""
    try:
        response: web.StreamResponse = await handler(request)
    except HydraError as error:
        raise web.HTTPBadRequest(text=str(error)) from None
    return response


def _static_files() -> dict[str, bytes]:
    folder = files("hydra_node.web.dashboard") / "static"
    entries = {entry.name: entry for entry in folder.iterdir()}
    entries |= {f"vendor/{entry.name}": entry for entry in (folder / "vendor").iterdir()}
    return {name: entry.read_bytes() for name, entry in entries.items() if Path(name).suffix in _TYPES}
