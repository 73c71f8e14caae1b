"""Who may talk to the dashboard.

It shows what its owner earns and stores what it is given, so it answers only who holds its secret: a random one that
is part of the link on this machine, a chosen password elsewhere. Web pages of other sites are kept out by three checks:
the Host header (against names rebound to this machine), the Origin of everything that changes something, and a cookie
that no other site's scripts can use. The pages themselves may run no script but their own files.
"""

from __future__ import annotations

import asyncio
import hmac
import ipaddress
import secrets
import socket
from collections.abc import Awaitable, Callable
from typing import Final, NoReturn

from aiohttp import hdrs, web

Handler = Callable[[web.Request], Awaitable[web.StreamResponse]]
GUESS_SECONDS = 1.0
OPEN_PATHS: Final = ("/login", "/static/")
"""What anybody may see: the way in, and files that are the same everywhere."""

HEADERS: Final = {
    "Content-Security-Policy": (
        "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'; "
        "base-uri 'none'; form-action 'self'; frame-ancestors 'none'"
    ),
    "X-Content-Type-Options": "nosniff",
    "Referrer-Policy": "no-referrer",
    "Cross-Origin-Opener-Policy": "same-origin",
    "Cross-Origin-Resource-Policy": "same-origin",
    "Cache-Control": "no-store",
}


async def add_headers(_request: web.Request, response: web.StreamResponse) -> None:
    """For `on_response_prepare`: every answer carries them, errors too."""
    response.headers.update(HEADERS)


class Guard:
    """Checks each request; `secret` opens a session, which lasts as long as the program runs."""

    def __init__(self, secret: str) -> None:
        self._secret = secret.encode()
        self._session = secrets.token_urlsafe(32)
        self._guessing = asyncio.Lock()

    @web.middleware
    async def check(self, request: web.Request, handler: Handler) -> web.StreamResponse:
        """Refuse what is not from the owner's own browser or program."""
        if not is_own_name(request.headers.get(hdrs.HOST, "")):
            raise web.HTTPForbidden(text="This address does not belong to the dashboard.")
        origin = request.headers.get(hdrs.ORIGIN)
        foreign = origin is not None and origin.partition("://")[2] != request.headers[hdrs.HOST]
        if foreign or (request.method != hdrs.METH_GET and origin is None):
            raise web.HTTPForbidden(text="Another site asked for this.")
        if not request.path.startswith(OPEN_PATHS) and not self._is_known(request):
            if request.path == "/":
                raise web.HTTPSeeOther("/login")
            raise web.HTTPUnauthorized(text="Open the link that the command printed.")
        return await handler(request)

    async def enter(self, request: web.Request, given: str) -> NoReturn:
        """Open a session for who knows the secret; a wrong one costs a second, one guess at a time.

        Raises the redirect to the first page, or back to the way in.
        """
        if not self._fits(given):
            async with self._guessing:
                await asyncio.sleep(GUESS_SECONDS)
            raise web.HTTPSeeOther("/login?wrong")
        response = web.HTTPSeeOther("/")
        response.set_cookie(_cookie(request), self._session, httponly=True, samesite="Lax", path="/")
        raise response

    def _is_known(self, request: web.Request) -> bool:
        scheme, _, token = request.headers.get(hdrs.AUTHORIZATION, "").partition(" ")
        if scheme.lower() == "bearer" and self._fits(token):
            return True
        return hmac.compare_digest(request.cookies.get(_cookie(request), "").encode(), self._session.encode())

    def _fits(self, given: str) -> bool:
        return hmac.compare_digest(given.encode(), self._secret)


def is_own_name(host: str) -> bool:
    """Whether a Host header can be this machine's: a literal address, localhost, or its host name.

    A name that an attacker's DNS points here is none of them.
    """
    name = host.rpartition(":")[0] if not host.endswith("]") and ":" in host else host
    name = name.removeprefix("[").removesuffix("]").lower()
    if name in {"localhost", socket.gethostname().lower()}:
        return True
    try:
        ipaddress.ip_address(name)
    except ValueError:
        return False
    return True


def _cookie(request: web.Request) -> str:
    """Browsers share cookies between the ports of a machine: several dashboards must not log each other out."""
    port = request.headers[hdrs.HOST].rpartition(":")[2]
    return f"hydra-{port if port.isdecimal() else 80}"
