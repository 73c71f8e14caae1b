"""The dashboard's web server: one page, live events, and what a browser wallet needs to submit data."""

from __future__ import annotations

import asyncio
import contextlib
import re
import tempfile
from collections.abc import AsyncIterator, Mapping
from importlib.resources import files
from pathlib import Path
from typing import Any, Final

import msgspec
from aiohttp import hdrs, web

from hydra_node.dashboard import proposals
from hydra_node.dashboard.access_control import Guard, add_headers
from hydra_node.dashboard.metrics import CONTENT_TYPE, exposition
from hydra_node.dashboard.pages import PAGES
from hydra_node.dashboard.pages.data import policy_of
from hydra_node.dashboard.snapshot import Snapshot
from hydra_node.dashboard.submissions import Submissions, standing
from hydra_node.dashboard.watcher import Watcher
from hydra_node.datasets.items import MAX_PAYLOAD_BYTES
from hydra_node.errors import HydraError
from hydra_node.storage.http_listener import listen

TICK_SECONDS = 1.0
MAX_STREAMS = 32
MAX_FORM_BYTES = 4096
_TYPES: Final = {".html": "text/html", ".css": "text/css", ".js": "text/javascript", ".svg": "image/svg+xml"}


class PageUnavailableError(HydraError):
    """The page cannot be served where it was asked to be."""


class InvalidRequestError(HydraError):
    """The browser asked for something in a form that the dashboard does not know."""


class Dashboard:
    """Answers the browser. `running` serves it for the length of a context."""

    def __init__(self, watcher: Watcher, submissions: Submissions, secret: str) -> None:
        self._watcher = watcher
        self._submissions = submissions
        self._guard = Guard(secret)
        self._files = _static_files()
        self._streams = 0

    @contextlib.asynccontextmanager
    async def running(self, host: str, port: int) -> AsyncIterator[int]:
        """Listen; the port, which is the system's choice for 0. Raises PageUnavailableError."""
        runner = web.AppRunner(self._application(), access_log=None, shutdown_timeout=0.5, handler_cancellation=True)
        await runner.setup()
        try:
            try:
                listener = await listen(runner, host, port)
            except OSError as error:
                raise PageUnavailableError(
                    f"the page cannot be served at {host}:{port} ({error.strerror})", remedy="choose another --web"
                ) from None
            with contextlib.closing(listener):
                yield listener.sockets[0].getsockname()[1]
        finally:
            await runner.cleanup()

    def _application(self) -> web.Application:
        app = web.Application(client_max_size=MAX_FORM_BYTES, middlewares=[self._guard.check, _named_errors])
        app.on_response_prepare.append(add_headers)
        app.add_routes(
            [
                web.get("/", self._index),
                web.get("/login", self._way_in),
                web.post("/login", self._login),
                web.get("/static/{name}", self._static),
                web.get("/events", self._events),
                web.get("/metrics", self._metrics),
                web.post("/submissions", self._upload),
                web.post("/submissions/{key}/{action:submit|reveal|claim}", self._propose),
                web.post("/claims/{job:[0-9]{1,18}}", self._propose_claim),
            ]
        )
        return app

    # --- files and the way in ----------------------------------------------------------------------------------------

    async def _index(self, _request: web.Request) -> web.StreamResponse:
        return self._file("index.html")

    async def _static(self, request: web.Request) -> web.StreamResponse:
        return self._file(request.match_info["name"])

    def _file(self, name: str) -> web.Response:
        """One of the files that were read at the start: no path of a request ever reaches the disk."""
        if name not in self._files:
            raise web.HTTPNotFound(text="There is no such page.")
        return web.Response(body=self._files[name], content_type=_TYPES[Path(name).suffix], charset="utf-8")

    async def _way_in(self, request: web.Request) -> web.StreamResponse:
        if secret := request.query.get("secret"):
            await self._guard.enter(request, secret)
        return self._file("login.html")

    async def _login(self, request: web.Request) -> web.StreamResponse:
        await self._guard.enter(request, str((await request.post()).get("password", "")))

    # --- what is shown -----------------------------------------------------------------------------------------------

    async def _events(self, request: web.Request) -> web.StreamResponse:
        """Each page again whenever it has changed, as server-sent events named after the page."""
        account = _account(request)
        if self._streams >= MAX_STREAMS:
            raise web.HTTPServiceUnavailable(text="Too many pages are open.")
        response = web.StreamResponse(headers={hdrs.CONTENT_TYPE: "text/event-stream"})
        await response.prepare(request)
        sent: dict[str, bytes] = {}
        self._streams += 1
        try:
            while True:
                shown = await self._shown(account)
                for name, data in shown.items():
                    if sent.get(name) != data:
                        await response.write(b"event: %s\ndata: %s\n\n" % (name.encode(), data))
                sent |= shown
                # Trouble and the chain take turns: each is news again after the other.
                sent.pop("chain" if "trouble" in shown else "trouble", None)
                await asyncio.sleep(TICK_SECONDS)
        except ConnectionResetError:
            return response
        finally:
            self._streams -= 1

    async def _shown(self, account: str) -> Mapping[str, bytes]:
        try:
            seen = await self._watcher.look(account)
            return await asyncio.to_thread(self._encoded, seen)
        except HydraError as error:
            return {"trouble": msgspec.json.encode({"text": str(error)})}

    def _encoded(self, seen: Snapshot) -> dict[str, bytes]:
        pages: dict[str, Any] = {"chain": {"id": seen.chain_id, "now": seen.now}}
        pages |= {name: page(seen) for name, page in PAGES.items()}
        pages["mine"] = self._submissions.page(seen)
        return {name: msgspec.json.encode(page) for name, page in pages.items()}

    async def _metrics(self, _request: web.Request) -> web.StreamResponse:
        body = await asyncio.to_thread(exposition, await self._watcher.look())
        return web.Response(body=body, headers={hdrs.CONTENT_TYPE: CONTENT_TYPE})

    # --- what a browser wallet does ----------------------------------------------------------------------------------

    async def _upload(self, request: web.Request) -> web.StreamResponse:
        """Check and store a file; the browser then asks for the transaction that submits it."""
        account = _account(request, needed=True)
        campaign, licence = request.query.get("campaign", ""), request.query.get("licence", "")
        if not (campaign.isascii() and campaign.isdecimal() and len(campaign) < 18):
            raise InvalidRequestError("no campaign is named")
        with tempfile.TemporaryDirectory(prefix="hydra-upload-") as folder:
            path = Path(folder) / plain_name(request.query.get("name", ""))
            await _receive(request, path)
            try:
                kept = await self._submissions.add(int(campaign), account, path, licence)
            except HydraError as error:
                # The user knows the file by its name alone.
                raise InvalidRequestError(str(error).replace(f"{folder}/", "")) from None
        return web.json_response({"key": kept.key, "items": kept.item_count, "size": kept.size, "cid": kept.cid})

    async def _propose(self, request: web.Request) -> web.StreamResponse:
        """The next transaction of a submission, in words and in the wallet's form."""
        kept = self._submissions.get(request.match_info["key"])
        client, action = self._watcher.client, request.match_info["action"]
        seen = await self._watcher.look(kept.account)
        now = standing(kept, seen)
        if now.action != action:
            raise proposals.NothingToDoError(f"this cannot be done now: {now.words}")
        if action == "claim":
            return await self._claim(kept.campaign, kept.account)
        if action == "reveal":
            assert now.number is not None
            proposal = await asyncio.to_thread(proposals.reveal, client, kept, now.number)
        else:
            policy = policy_of(seen, kept.campaign)
            proposal = await asyncio.to_thread(proposals.submit, client, kept, policy.title if policy else "untitled")
        return web.json_response(await asyncio.to_thread(proposals.offered, client, proposal))

    async def _propose_claim(self, request: web.Request) -> web.StreamResponse:
        return await self._claim(int(request.match_info["job"]), _account(request, needed=True))

    async def _claim(self, job: int, account: str) -> web.StreamResponse:
        client, tree = self._watcher.client, self._watcher.rewards(job)
        if tree is None:
            raise proposals.NothingToDoError(f"the rewards of job {job} are not here", remedy="try again soon")
        proposal = await asyncio.to_thread(proposals.claim, client, account, tree)
        return web.json_response(await asyncio.to_thread(proposals.offered, client, proposal))


def plain_name(name: str) -> str:
    """The last part of a file's name, of plain characters only; its ending tells how the file is read."""
    plain = re.sub(r"[^A-Za-z0-9._ -]+", "_", name.replace("\\", "/").rpartition("/")[2])[-80:].lstrip(". ")
    return plain or "data"


async def _receive(request: web.Request, path: Path) -> None:
    """Write the request's body to `path`. Raises HTTPRequestEntityTooLarge for more than a submission can have."""
    size = request.content_length or 0
    with path.open("wb") as file:
        if size <= MAX_PAYLOAD_BYTES:
            size = 0
            async for chunk in request.content.iter_any():
                size += len(chunk)
                if size > MAX_PAYLOAD_BYTES:
                    break
                await asyncio.to_thread(file.write, chunk)
    if size > MAX_PAYLOAD_BYTES:
        text = f"The file is larger than a submission can be: {MAX_PAYLOAD_BYTES >> 20} MB."
        raise web.HTTPRequestEntityTooLarge(MAX_PAYLOAD_BYTES, size, text=text)


def _account(request: web.Request, *, needed: bool = False) -> str:
    """The browser's account that a request names, with its checksum; empty when none is. Raises InvalidRequestError, InvalidAccountError."""
    from hydra_node.chain.addresses import parse_address

    given = request.query.get("account", "")
    if not given and not needed:
        return ""
    if not given:
        raise InvalidRequestError("no account is named", remedy="connect a wallet")
    return parse_address(given)


@web.middleware
async def _named_errors(request: web.Request, handler: Any) -> web.StreamResponse:
    """What a person can act on is an answer of the page's own, not a failure of the server."""
    try:
        response: web.StreamResponse = await handler(request)
    except HydraError as error:
        raise web.HTTPBadRequest(text=str(error)) from None
    return response


def _static_files() -> dict[str, bytes]:
    folder = files("hydra_node.dashboard") / "static"
    return {entry.name: entry.read_bytes() for entry in folder.iterdir() if Path(entry.name).suffix in _TYPES}
