"""The dashboard's routes and its login.

The dashboard names local wallets and downloads models, so it needs a secret: a random token in the URL on loopback,
and a password otherwise. Logging in starts a session that lasts until the process exits.
"""

import asyncio
import hmac
import secrets
import time
from pathlib import Path
from typing import Any

import msgspec
from aiohttp import hdrs, web
from aiohttp.typedefs import Handler

from hydra_node.client.volunteer import Volunteer
from hydra_node.dashboard import pages
from hydra_node.dashboard.exports import Exporter
from hydra_node.dashboard.reviews import ReviewDesk
from hydra_node.dashboard.view import Watcher
from hydra_node.web.server import WebServer

FAILED_LOGIN_DELAY = 1.0
_STATIC = Path(__file__).parent / "static"
_PUBLIC_PATHS = ("/login", "/static/")
_HEADERS = {
    "Content-Security-Policy": (
        "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self' data:; connect-src 'self'; "
        "media-src data:; "
        "base-uri 'none'; form-action 'self'; frame-ancestors 'none'; require-trusted-types-for 'script'"
    ),
    "Cross-Origin-Opener-Policy": "same-origin",
    "Cache-Control": "no-store",
}


class Dashboard(WebServer):
    """The dashboard's web application. Its page asks for the overview, one job or this machine every second."""

    def __init__(
        self, watcher: Watcher, exporter: Exporter, volunteer: Volunteer, reviews: ReviewDesk, secret: str
    ) -> None:
        self._volunteer = volunteer
        self._watcher = watcher
        self._exporter = exporter
        self._secret = secret.encode()
        self._session = secrets.token_urlsafe(32)
        self._next_attempt = 0.0
        self._rendering = asyncio.Lock()
        job = "/jobs/{job:[0-9]{1,18}}"
        routes = [
            web.get("/login", self._login),
            web.post("/login", self._login),
            web.get("/jobs", self._page),
            web.get(job, self._page),
            web.post(f"{job}/model", self._export),
            web.get(f"{job}/model.zip", self._download),
            web.get("/machine", self._page),
            web.post("/machine/{action:pause|snooze|resume}", self._control),
            *reviews.routes(),
        ]
        super().__init__(_STATIC, _HEADERS, routes, self._require_session)

    async def _page(self, request: web.Request) -> web.StreamResponse:
        async with self._rendering:
            data = await asyncio.to_thread(self._render, request.path, request.match_info.get("job", ""))
        return web.Response(body=msgspec.json.encode(data), content_type="application/json")

    def _render(self, path: str, job: str) -> dict[str, Any]:
        view = self._watcher.poll(overview=not job)
        chain = {"id": view.chain_id, "now": view.now, "currency": view.currency}
        if path == "/machine":
            return {"chain": chain, "page": pages.machine(view, self._volunteer.status())}
        if not job:
            return {"chain": chain, "page": pages.overview(view)}
        page = pages.job_page(view, int(job))
        if page is not None:
            page["export"] = self._exporter.status(int(job))
        return {"chain": chain, "page": page}

    async def _control(self, request: web.Request) -> web.StreamResponse:
        match request.match_info["action"]:
            case "pause":
                await asyncio.to_thread(self._volunteer.pause)
            case "snooze":
                await asyncio.to_thread(self._volunteer.pause, hours=1)
            case "resume":
                await asyncio.to_thread(self._volunteer.resume)
        return web.json_response({})

    async def _export(self, request: web.Request) -> web.StreamResponse:
        self._exporter.start(int(request.match_info["job"]))
        return web.json_response({})

    async def _download(self, request: web.Request) -> web.StreamResponse:
        path = self._exporter.archive(int(request.match_info["job"]))
        return web.FileResponse(path, headers={hdrs.CONTENT_DISPOSITION: f'attachment; filename="{path.name}"'})

    @web.middleware
    async def _require_session(self, request: web.Request, handler: Handler) -> web.StreamResponse:
        if request.method != hdrs.METH_GET and hdrs.ORIGIN not in request.headers:
            raise web.HTTPForbidden(text="Cross-origin request rejected.")
        cookie = request.cookies.get(_cookie_name(request), "")
        if request.path.startswith(_PUBLIC_PATHS) or hmac.compare_digest(cookie.encode(), self._session.encode()):
            return await handler(request)
        if request.path == "/":
            raise web.HTTPSeeOther("/login")
        raise web.HTTPUnauthorized(text="Not logged in. Open the URL printed by hydra-node dashboard.")

    async def _login(self, request: web.Request) -> web.StreamResponse:
        """Show the form, or check a secret. After a wrong one, all attempts are refused for a moment."""
        form = await request.post()
        given = request.query.get("secret") or str(form.get("password", ""))
        if not given:
            return web.FileResponse(_STATIC / "login.html")
        if time.monotonic() < self._next_attempt:
            raise web.HTTPTooManyRequests(text="Too many failed logins. Try again.", headers={hdrs.RETRY_AFTER: "1"})
        if not hmac.compare_digest(given.encode(), self._secret):
            self._next_attempt = time.monotonic() + FAILED_LOGIN_DELAY
            raise web.HTTPSeeOther("/login?wrong")
        response = web.HTTPSeeOther("/")
        response.set_cookie(_cookie_name(request), self._session, httponly=True, samesite="Lax", path="/")
        raise response


def _cookie_name(request: web.Request) -> str:
    """Return a per-port cookie name. Browsers share cookies across ports, so dashboards would log each other out."""
    port = request.host.rpartition(":")[2]
    return f"hydra-{port if port.isdecimal() else 80}"
