"""Dashboard authentication and cross-site protections.

The dashboard shows earnings and downloads models, so it needs a secret: a random token in the URL on loopback, a
password otherwise. Three checks block other sites: the Host header (DNS rebinding), the Origin header of state-changing
requests (CSRF), and an HttpOnly, SameSite cookie. The Content Security Policy allows only the dashboard's own scripts.
"""

from __future__ import annotations

import asyncio
import hmac
import secrets
import time
from collections.abc import Awaitable, Callable
from typing import Final, NoReturn

from aiohttp import hdrs, web

from hydra_node.ipfs.http_listener import is_allowed_host

Handler = Callable[[web.Request], Awaitable[web.StreamResponse]]
FAILED_LOGIN_DELAY = 1.0
PUBLIC_PATHS: Final = ("/login", "/static/")
"""Paths that require no authentication."""

HEADERS: Final = {
    "Content-Security-Policy": (
        "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'; "
        "base-uri 'none'; form-action 'self'; frame-ancestors 'none'; require-trusted-types-for 'script'"
    ),
    "X-Content-Type-Options": "nosniff",
    # With no-referrer, browsers send "Origin: null" with the login form.
    "Referrer-Policy": "same-origin",
    "Cross-Origin-Opener-Policy": "same-origin",
    "Cross-Origin-Resource-Policy": "same-origin",
    "Cache-Control": "no-store",
}


async def add_headers(_request: web.Request, response: web.StreamResponse) -> None:
    """Add the security headers to every response, including errors. This is an `on_response_prepare` hook."""
    response.headers.update(HEADERS)


class AccessControl:
    """Authentication middleware. Logging in with `secret` starts a session that lasts until the process exits."""

    def __init__(self, secret: str) -> None:
        self._secret = secret.encode()
        self._session = secrets.token_urlsafe(32)
        self._next_attempt = 0.0

    @web.middleware
    async def check(self, request: web.Request, handler: Handler) -> web.StreamResponse:
        """Reject cross-site and unauthenticated requests."""
        if not is_allowed_host(request.headers.get(hdrs.HOST, "")):
            raise web.HTTPForbidden(text="Invalid Host header.")
        origin = request.headers.get(hdrs.ORIGIN)
        foreign = origin is not None and origin.partition("://")[2] != request.headers[hdrs.HOST]
        if foreign or (request.method != hdrs.METH_GET and origin is None):
            raise web.HTTPForbidden(text="Cross-origin request rejected.")
        if not request.path.startswith(PUBLIC_PATHS) and not self._is_authenticated(request):
            if request.path == "/":
                raise web.HTTPSeeOther("/login")
            raise web.HTTPUnauthorized(text="Not logged in. Open the URL printed by hydra-node dashboard.")
        return await handler(request)

    async def login(self, request: web.Request, given: str) -> NoReturn:
        """Start a session if `given` matches the secret. Failed attempts are answered at one per second.

        Always raises a redirect: to the index on success, otherwise to the login page.
        """
        if not await self._matches(given):
            raise web.HTTPSeeOther("/login?wrong")
        response = web.HTTPSeeOther("/")
        response.set_cookie(_cookie_name(request), self._session, httponly=True, samesite="Lax", path="/")
        raise response

    def _is_authenticated(self, request: web.Request) -> bool:
        return hmac.compare_digest(request.cookies.get(_cookie_name(request), "").encode(), self._session.encode())

    async def _matches(self, given: str) -> bool:
        """Check a guess, or raise 429 right after a wrong one. Existing sessions are never throttled."""
        if time.monotonic() < self._next_attempt:
            raise web.HTTPTooManyRequests(text="Too many failed logins. Try again.", headers={hdrs.RETRY_AFTER: "1"})
        if hmac.compare_digest(given.encode(), self._secret):
            return True
        # The deadline enforces the limit, since a disconnect cancels the sleep. Clients that wait never hit it.
        self._next_attempt = time.monotonic() + FAILED_LOGIN_DELAY
        await asyncio.sleep(FAILED_LOGIN_DELAY)
        return False


def _cookie_name(request: web.Request) -> str:
    """Return a per-port cookie name. Browsers share cookies across ports, so dashboards would log each other out."""
    port = request.headers[hdrs.HOST].rpartition(":")[2]
    return f"hydra-{port if port.isdecimal() else 80}"
