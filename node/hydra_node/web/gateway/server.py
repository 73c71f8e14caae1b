"""The gateway's public HTTP server. Its clients are anonymous, so it has no sessions and bounds what each can hold."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import socket
import ssl
from collections import Counter
from collections.abc import AsyncIterator, Iterable
from ipaddress import IPv6Address, ip_address
from pathlib import Path
from typing import Final
from urllib.parse import urlsplit

from aiohttp import hdrs, web
from aiohttp.typedefs import Handler

from hydra_node.errors import HydraError
from hydra_node.ipfs.http_listener import is_allowed_host
from hydra_node.p2p.tasks import TaskOwner
from hydra_node.p2p.transport.rate_limit import subnet_of

log = logging.getLogger(__name__)

MAX_CONNECTIONS = 640
MAX_BODY_BYTES = 4096
"""Limit of `request.read()`. A handler that takes more reads `request.content` and sets its own limit."""
IDLE_SECONDS = 20.0
"""Time for a TLS handshake, and for each request's headers."""
STATIC: Final = Path(__file__).parent / "static"
_TYPES: Final = {
    ".html": "text/html; charset=utf-8",
    ".css": "text/css",
    ".js": "text/javascript",
    ".mjs": "text/javascript",
    ".svg": "image/svg+xml",
    ".wasm": "application/wasm",
}
_HEADERS: Final = {
    "Content-Security-Policy": (
        "default-src 'none'; script-src 'self' 'wasm-unsafe-eval'; worker-src 'self'; style-src 'self'; "
        "img-src 'self' data: blob:; connect-src 'self'; base-uri 'none'; form-action 'none'; frame-ancestors 'none'"
    ),
    "X-Content-Type-Options": "nosniff",
    "Referrer-Policy": "same-origin",
    "Cross-Origin-Resource-Policy": "same-origin",
}
_BEHIND_PROXY: Final = web.AppKey("behind_proxy", bool)


class GatewayUnavailableError(HydraError):
    """The gateway cannot listen as configured."""


def client_subnet(request: web.Request) -> str:
    """Return the key of a client's limits: its /24 or /48 subnet, or its own address on a private network."""
    address = request.remote or ""
    if request.app[_BEHIND_PROXY] and (forwarded := request.headers.getall(hdrs.X_FORWARDED_FOR, ())):
        address = forwarded[-1].rpartition(",")[2].strip()  # the client writes all entries but the proxy's
    return _subnet(address)


def _subnet(address: str) -> str:
    try:
        parsed = ip_address(address)
    except ValueError:
        return ""
    host = str(parsed.ipv4_mapped or parsed) if isinstance(parsed, IPv6Address) else str(parsed)
    return subnet_of(host) or host


class Gateway:
    """The web application that browsers open. A `HydraError` in a handler becomes a 400 response with its message.

    Args:
        routes: Routes in addition to the page and its static files.
        public_url: The URL that browsers use, if it has a DNS name or belongs to a reverse proxy.
        behind_proxy: Whether to take client addresses from X-Forwarded-For.
    """

    def __init__(
        self, routes: Iterable[web.AbstractRouteDef] = (), *, public_url: str = "", behind_proxy: bool = False
    ) -> None:
        self._public = urlsplit(public_url.lower()).netloc
        self._sockets: dict[socket.socket, str] = {}  # with their subnets, oldest first
        self._silent: set[web.RequestHandler] = set()  # connections that have not sent a request yet
        found = {path.relative_to(STATIC).as_posix(): path for path in STATIC.rglob("*")}
        self._files = {name: path for name, path in found.items() if Path(name).suffix in _TYPES}
        self._app = web.Application(client_max_size=MAX_BODY_BYTES, middlewares=[self._check])
        self._app[_BEHIND_PROXY] = behind_proxy
        self._app.on_response_prepare.append(_add_headers)
        self._app.add_routes([web.get("/", self._static), web.get("/static/{name:.+}", self._static), *routes])

    @contextlib.asynccontextmanager
    async def running(self, host: str, port: int, tls: ssl.SSLContext | None = None) -> AsyncIterator[int]:
        """Serve for the duration of the context and yield the bound port. Raises GatewayUnavailableError."""
        family = socket.AF_INET6 if ":" in host else socket.AF_INET
        try:
            listener = socket.create_server((host, port), family=family, dualstack_ipv6=host == "::")
        except OSError as error:
            raise GatewayUnavailableError(
                f"cannot serve the gateway at {host}:{port} ({error.strerror})", remedy="choose another --web"
            ) from None
        runner = web.AppRunner(
            self._app, access_log=None, shutdown_timeout=0.5, keepalive_timeout=IDLE_SECONDS, auto_decompress=False
        )
        tasks = TaskOwner()
        with listener:
            listener.setblocking(False)
            await runner.setup()
            assert runner.server is not None
            tasks.start(self._accept(listener, runner.server, tls, tasks))
            try:
                yield listener.getsockname()[1]
            finally:
                await tasks.close()
                await runner.cleanup()

    async def _accept(
        self, listener: socket.socket, server: web.Server, tls: ssl.SSLContext | None, tasks: TaskOwner
    ) -> None:
        """Accept connections. At the limit, the subnet with the most loses its oldest, so a flood evicts itself."""
        while True:
            try:
                client, address = await asyncio.get_running_loop().sock_accept(listener)
            except OSError as error:
                log.warning("failed to accept a connection: %s", error)
                await asyncio.sleep(1.0)  # typically out of file descriptors
                continue
            self._sockets = {each: subnet for each, subnet in self._sockets.items() if each.fileno() >= 0}
            self._sockets[client] = _subnet(address[0])
            if len(self._sockets) > MAX_CONNECTIONS:
                largest, _ = Counter(self._sockets.values()).most_common(1)[0]
                oldest = next(each for each, subnet in self._sockets.items() if subnet == largest)
                del self._sockets[oldest]
                with contextlib.suppress(OSError):  # already disconnected
                    oldest.shutdown(socket.SHUT_RDWR)
            await self._hand_over(client, server(), tls, tasks)

    async def _hand_over(
        self, client: socket.socket, handler: web.RequestHandler, tls: ssl.SSLContext | None, tasks: TaskOwner
    ) -> None:
        loop = asyncio.get_running_loop()

        def expire() -> None:
            if handler in self._silent:
                self._silent.remove(handler)
                handler.force_close()

        async def connect() -> None:
            timeout = IDLE_SECONDS if tls else None
            try:
                await loop.connect_accepted_socket(lambda: handler, client, ssl=tls, ssl_handshake_timeout=timeout)
            except OSError as error:
                log.debug("handshake failed: %s", error)
            loop.call_later(IDLE_SECONDS, expire)

        self._silent.add(handler)
        tasks.start(connect())
        await asyncio.sleep(0)  # sock_accept does not yield while connections are queued

    @web.middleware
    async def _check(self, request: web.Request, handler: Handler) -> web.StreamResponse:
        """Reject other sites, which could spend the budget through their visitors' browsers."""
        self._silent.discard(request.protocol)
        host, origin = request.host.lower(), request.headers.get(hdrs.ORIGIN)
        if host != self._public and not is_allowed_host(host):
            raise web.HTTPForbidden(text="Unknown host name. The gateway's operator must set --public-url.")
        if origin is not None and origin.partition("://")[2] not in {host, self._public or host}:
            raise web.HTTPForbidden(text="Cross-origin request rejected.")
        try:
            return await handler(request)
        except HydraError as error:
            raise web.HTTPBadRequest(text=str(error)) from None

    async def _static(self, request: web.Request) -> web.StreamResponse:
        name = request.match_info.get("name", "index.html")
        if (path := self._files.get(name)) is None:
            raise web.HTTPNotFound(text="Page not found.")
        return web.FileResponse(path, headers={"Content-Type": _TYPES[path.suffix]})


async def _add_headers(_request: web.Request, response: web.StreamResponse) -> None:
    response.headers.update(_HEADERS)
    response.headers.setdefault(hdrs.CACHE_CONTROL, "no-cache")


def load_certificate(certificate: Path | None, key: Path | None) -> ssl.SSLContext | None:
    """Return a TLS context for PEM files, or None if there are none. Raises GatewayUnavailableError."""
    if certificate is None and key is None:
        return None
    context = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
    try:
        context.load_cert_chain(certificate or "", key)
    except OSError as error:
        raise GatewayUnavailableError(
            f"cannot load the certificate ({error.strerror})", remedy="pass PEM files as --certificate and --key"
        ) from None
    return context


def link(host: str, port: int, *, secure: bool) -> str:
    """Return the URL of a listen address. For a wildcard, this has the address of the default route."""
    if ip_address(host).is_unspecified:
        with socket.socket(type=socket.SOCK_DGRAM) as probe:
            # Connecting a UDP socket selects a route and sends nothing.
            host = "127.0.0.1" if probe.connect_ex(("192.0.2.1", 9)) else probe.getsockname()[0]
    return f"http{'s' * secure}://{f'[{host}]' if ':' in host else host}:{port}/"
