"""The HTTP server of the dashboard and the gateway, and helpers that parse their requests.

The server may face the internet from a laptop, without a reverse proxy. So it adds two things to aiohttp. It rejects
requests that other sites make through their visitors' browsers. And it limits the connections, requests and memory that
one client can hold, in such a way that a flood displaces only its sender.
"""

import asyncio
import contextlib
import ipaddress
import logging
import socket
import ssl
import zlib
from collections import Counter
from collections.abc import AsyncIterator, Callable, Iterable
from functools import cached_property
from pathlib import Path
from typing import Final
from urllib.parse import urlsplit

import msgspec
from aiohttp import EMPTY_PAYLOAD, StreamReader, hdrs, web
from aiohttp.http import HttpProcessingError
from aiohttp.typedefs import Handler, Middleware

from hydra_node.errors import HydraError
from hydra_node.p2p.tasks import TaskOwner
from hydra_node.p2p.transport.rate_limit import RateLimit, subnet_of
from hydra_node.system.logs import log_refusal

log = logging.getLogger(__name__)

MAX_CONNECTIONS = 2048
BACKLOG = 2048
"""How many new TCP connections the operating system may queue until the server accepts them.

The system drops the first packets of any further connection, which may delay it until the server closes it as idle.
"""
ACCEPT_BURST = 32
"""The most connections accepted in one iteration of the event loop. With only one, a busy server would fall behind."""
MAX_REQUESTS = 2 * MAX_CONNECTIONS
"""The most requests in progress. Limiting connections is not enough, since a handler goes on after its client hangs up.
"""
MAX_CALLER_REQUESTS = 32
"""The most requests in progress of one authenticated caller. A page makes only a few at a time."""
SURE_CALLER_REQUESTS = 4
"""How many requests an authenticated caller may have in progress even if others have used up `MAX_REQUESTS`."""
MAX_BODY_BYTES = 4096
"""The largest body that `request.read()` returns. A handler that takes more reads `request.content` with its own limit.
"""
MAX_HEAD_BYTES = 32 << 10
"""The limit in bytes on an HTTP request's headers. A client that exceeds it is disconnected.

It counts the bytes received since the client last completed a request's headers or added to a request's body.
"""
IDLE_SECONDS = 20.0
"""How long a client may take for a TLS handshake, for a request's headers, or for a small JSON body."""
PROXY_IDLE_SECONDS = 150.0
"""How long a connection from a reverse proxy may lie unused. Caddy keeps one for 120 seconds, and nginx for 60.

The proxy must be the one to close it. Otherwise a request can cross the closing, and its sender gets the status 502.
"""
UNCOUNTED = "uncounted"
"""Give this name to a route to exempt it from the server's limits on requests and, for WebSockets, on connections.

Such a route must limit its WebSockets itself. In return, no flood of other requests can close them.
"""
_READ_BYTES = 2**16
_TYPES: Final = {
    ".html": "text/html; charset=utf-8",
    ".css": "text/css",
    ".js": "text/javascript",
    ".json": "application/json",
    ".png": "image/png",
    ".svg": "image/svg+xml",
    ".wasm": "application/wasm",
    ".webmanifest": "application/manifest+json",
}
_HEADERS: Final = {
    "X-Content-Type-Options": "nosniff",
    "Referrer-Policy": "same-origin",  # with no-referrer, browsers send "Origin: null" with a form
    "Cross-Origin-Resource-Policy": "same-origin",
}
_CLIENT: Final = web.RequestKey("client", str)


def _is_own_failure(record: logging.LogRecord) -> bool:
    """Filter out the traceback that aiohttp logs for each malformed request, and name the refusal instead."""
    error = record.exc_info[1] if record.exc_info else None
    if isinstance(error, HttpProcessingError):
        log_refusal(log, "refused a malformed HTTP request (%s)", type(error).__name__)
    return not isinstance(error, HttpProcessingError)


_requests_log = log.getChild("requests")
_requests_log.addFilter(_is_own_failure)
# It warns of each subprotocol that a route does not know, and quotes it, so any caller could fill the disk.
logging.getLogger("aiohttp.websocket").setLevel(logging.ERROR)


class _Connection(web.RequestHandler):
    """A connection that ends if its client exceeds `MAX_HEAD_BYTES`, or if more than one request waits for its turn.

    aiohttp would parse 32 requests ahead, each with a megabyte of headers, before any middleware could refuse them.
    Browsers and proxies send a request only after the previous response.
    """

    client_socket: socket.socket
    _latest_body: StreamReader = EMPTY_PAYLOAD
    _head_bytes = 0

    def data_received(self, data: bytes) -> None:
        waiting = len(self._messages)
        body_bytes = self._latest_body.total_bytes
        super().data_received(data)
        if self._payload_parser is not None:  # a WebSocket has a limit of its own
            return
        has_new_request = len(self._messages) > waiting
        has_advanced = has_new_request or self._latest_body.total_bytes > body_bytes
        self._head_bytes = 0 if has_advanced else self._head_bytes + len(data)
        if has_new_request:
            _, self._latest_body = self._messages[-1]
        if self.transport is not None and (self._head_bytes > MAX_HEAD_BYTES or len(self._messages) > 1):
            log_refusal(log, "refused an HTTP client that sent too many headers or requests at once")
            self.transport.abort()


def client_key(request: web.Request) -> str:
    """Return the name under which a request counts toward rate limits: its authenticated caller, or its IP subnet."""
    return request[_CLIENT]


def parse_query[T](request: web.Request, kind: type[T]) -> T:
    """Return the parameters in a request's URL as the struct `kind`. Raises HTTPBadRequest if they do not fit it."""
    try:
        return msgspec.convert(dict(request.query), kind, strict=False)
    except msgspec.ValidationError as error:
        raise web.HTTPBadRequest(text=f"Invalid request: {error}") from None


def parse_json[T](body: bytes | bytearray, kind: type[T], *, strict: bool = True) -> T:
    """Decode an untrusted JSON body as the type `kind`. Raises HTTPBadRequest if it does not fit that type.

    Unless `strict`, a string such as "5" is accepted for a number, since that is how HTML forms send numbers.
    """
    try:
        return msgspec.json.decode(body, type=kind, strict=strict)
    except (msgspec.DecodeError, UnicodeError, RecursionError) as error:
        raise web.HTTPBadRequest(text=f"Invalid request: {error}") from None


async def read_json[T](request: web.Request, kind: type[T]) -> T:
    """Read a JSON body of at most `MAX_BODY_BYTES` as the type `kind`. Raises HTTPBadRequest, also if it stalls."""
    try:
        return parse_json(await asyncio.wait_for(request.read(), IDLE_SECONDS), kind)
    except TimeoutError, ConnectionError:
        raise web.HTTPBadRequest(text="The upload stalled. Try again.") from None


def json_response(value: object) -> web.Response:
    """Return a response with `value` as JSON. Unlike aiohttp's own, it also encodes dataclasses and msgspec structs."""
    return web.Response(body=msgspec.json.encode(value), content_type="application/json")


class _ShortReads(asyncio.BufferedProtocol):
    """Passes a connection's bytes to aiohttp in reads of at most `_READ_BYTES`, and all its other events unchanged.

    aiohttp and a handler work through a whole read before any other task runs. An event loop reads 256 kB at once,
    which takes them a tenth of a second if the body comes in chunks of one byte.
    """

    def __init__(self, handler: web.RequestHandler) -> None:
        self._handler = handler
        self._buffer = memoryview(bytearray(_READ_BYTES))
        for event in ("connection_made", "connection_lost", "eof_received", "pause_writing", "resume_writing"):
            setattr(self, event, getattr(handler, event))

    def get_buffer(self, _sizehint: int) -> memoryview:
        return self._buffer

    def buffer_updated(self, nbytes: int) -> None:
        self._handler.data_received(bytes(self._buffer[:nbytes]))


class WebServer:
    """An HTTP server for one web page, with its static files and API routes, hardened against hostile clients.

    A `HydraError` that a handler raises becomes a response with the status 400 and the error's message.

    Args:
        static: The folder with index.html and the files to serve under /static/.
        headers: Sent with every response. They should include a Content Security Policy.
        routes: The API routes. They take precedence over static files with the same path.
        middlewares: Run for each request that has passed the server's own checks.
        public_url: The URL that browsers use, if it has a DNS name or belongs to a reverse proxy.
        behind_proxy: Whether to take the clients' addresses from the header X-Forwarded-For, and to keep idle
            connections open for longer than a proxy does.
        identify: Returns a name for the caller that a request authenticates, or "" if the request is anonymous. A whole
            classroom can share one IP address, so such a caller has limits of its own, apart from its subnet's.
    """

    def __init__(
        self,
        static: Path,
        headers: dict[str, str],
        routes: Iterable[web.AbstractRouteDef],
        *middlewares: Middleware,
        public_url: str = "",
        behind_proxy: bool = False,
        identify: Callable[[web.Request], str] | None = None,
    ) -> None:
        self._behind_proxy = behind_proxy
        self._identify = identify
        self._folder = static
        self._headers = _HEADERS | headers
        self._public = urlsplit(public_url.lower()).netloc
        self._sockets: dict[socket.socket, str] = {}  # with their `client_key`, least recently used first
        self._connection_rate = RateLimit()
        self._silent = set[socket.socket]()  # connections that have not sent a request yet
        self._requests = Counter[str]()  # in progress, by `client_key`
        self._app = web.Application(
            client_max_size=MAX_BODY_BYTES, middlewares=[self._check, self._limit, *middlewares]
        )
        self._app.on_response_prepare.extend([self._add_headers, self._stop_counting])
        self._app.add_routes([*routes, web.get("/", self._static), web.get("/static/{name:.+}", self._static)])

    @contextlib.asynccontextmanager
    async def running(self, host: str, port: int, tls: ssl.SSLContext | None = None) -> AsyncIterator[int]:
        """Serve HTTP, or HTTPS with `tls`, for the duration of the context, and yield the bound port.

        Raises:
            HydraError: The address cannot be bound, for example because the port is in use.
        """
        family = socket.AF_INET6 if ":" in host else socket.AF_INET
        try:
            listener = socket.create_server((host, port), family=family, backlog=BACKLOG, dualstack_ipv6=host == "::")
        except OSError as error:
            raise HydraError(
                f"cannot serve the page at {host}:{port} ({error.strerror})", remedy="choose another --web"
            ) from None
        runner = web.AppRunner(self._app, shutdown_timeout=0.5)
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
        """Accept connections until canceled. aiohttp's own listener would not let the server count or evict them."""
        while True:
            try:
                accepted = [await asyncio.get_running_loop().sock_accept(listener)]
            except OSError as error:
                log_refusal(log, "failed to accept a connection: %s", error)
                await asyncio.sleep(1.0)  # typically out of file descriptors
                continue
            with contextlib.suppress(OSError):  # no more are queued; a lasting error shows in the next round
                # A subnet that floods the server ends the burst, or its handshakes would starve the loop's other tasks.
                while len(accepted) < ACCEPT_BURST:
                    _, (latest_address, *_) = accepted[-1]
                    if not self._connection_rate.allow(subnet_of(latest_address), asyncio.get_running_loop().time()):
                        break
                    accepted.append(listener.accept())
            self._sockets = {each: subnet for each, subnet in self._sockets.items() if each.fileno() >= 0}
            for client, address in accepted:
                self._count(client, subnet_of(address[0]))
                tasks.start(self._connect(client, server, tls))
            await asyncio.sleep(0)  # sock_accept may not yield while connections are queued

    def _count(self, client: socket.socket, subnet: str) -> None:
        """Count a new connection, and keep at most `MAX_CONNECTIONS` open.

        Beyond that number, the client that holds the most connections loses the one that it has used least recently.
        A client that floods the server therefore closes its own connections, and not those of others.
        """
        self._sockets[client] = subnet
        if len(self._sockets) > MAX_CONNECTIONS:
            largest, _ = Counter(self._sockets.values()).most_common(1)[0]
            oldest = next(each for each, key in self._sockets.items() if key == largest)
            del self._sockets[oldest]
            _disconnect(oldest)

    async def _connect(self, client: socket.socket, server: web.Server, tls: ssl.SSLContext | None) -> None:
        """Hand a connection to aiohttp, which would wait for its first request without a limit."""
        loop = asyncio.get_running_loop()
        client.setblocking(False)
        idle_seconds = PROXY_IDLE_SECONDS if self._behind_proxy else IDLE_SECONDS
        handler = _Connection(
            server,
            loop=loop,
            logger=_requests_log,
            access_log=None,  # type: ignore[arg-type]  # the documented way to have none
            keepalive_timeout=idle_seconds,
            auto_decompress=False,
            read_bufsize=_READ_BYTES,
        )
        handler.client_socket = client
        timeout = IDLE_SECONDS if tls else None
        protocol = _ShortReads(handler)
        self._silent.add(client)
        try:
            await loop.connect_accepted_socket(lambda: protocol, client, ssl=tls, ssl_handshake_timeout=timeout)
        except OSError as error:
            log.debug("handshake failed: %s", error)
        # The timer outlives a closed connection, so it must not refer to the handler, which holds what the client sent.
        loop.call_later(idle_seconds, self._close_if_silent, client)

    def _close_if_silent(self, client: socket.socket) -> None:
        if client in self._silent:
            self._silent.remove(client)
            _disconnect(client)

    @web.middleware
    async def _check(self, request: web.Request, handler: Handler) -> web.StreamResponse:
        """Reject what other sites send through their visitors' browsers: DNS rebinding and forged requests."""
        assert isinstance(request.protocol, _Connection)
        self._silent.discard(request.protocol.client_socket)
        host = request.host.lower()
        origin = request.headers.get(hdrs.ORIGIN)
        # In DNS rebinding, an attacker points its own domain at this address. The browser then sends that domain as the
        # host.
        if host != self._public and not is_allowed_host(host):
            raise web.HTTPForbidden(text="Unknown host name. A gateway's operator must set --public-url.")
        if origin is not None and origin.partition("://")[2] not in {host, self._public or host}:
            raise web.HTTPForbidden(text="Cross-origin request rejected.")
        try:
            return await handler(request)
        except HydraError as error:
            raise web.HTTPBadRequest(text=str(error)) from None

    @web.middleware
    async def _limit(self, request: web.Request, handler: Handler) -> web.StreamResponse:
        """Refuse a request with the status 429 if its client already has too many in progress.

        An anonymous client may hold no more places than remain free, so one client gets at most half of them.
        """
        caller = self._identify(request) if self._identify else ""
        key = request[_CLIENT] = caller or self._subnet(request)
        if request.match_info.route.name == UNCOUNTED:
            return await handler(request)
        assert isinstance(request.protocol, _Connection)
        # Inserting the connection again marks it as the most recently used, and charges it to the caller.
        if self._sockets.pop(request.protocol.client_socket, None) is not None:  # unless it has been evicted
            self._sockets[request.protocol.client_socket] = key
        free = MAX_REQUESTS - self._requests.total()
        callers_limit = min(max(free, SURE_CALLER_REQUESTS), MAX_CALLER_REQUESTS)
        if self._requests[key] >= (callers_limit if caller else free):
            raise web.HTTPTooManyRequests(text="Too many requests from your network. Try again in a moment.")
        self._requests[key] += 1
        try:
            return await handler(request)
        finally:
            self._requests[key] -= 1
            if not self._requests[key]:
                del self._requests[key]

    def _subnet(self, request: web.Request) -> str:
        """Return a client's /24 or /48 subnet, or its own address on a local network."""
        address = request.remote or ""
        forwarded = request.headers.getall(hdrs.X_FORWARDED_FOR, ())
        if self._behind_proxy and forwarded:
            address = forwarded[-1].rpartition(",")[2].strip()  # the client writes all entries but the proxy's
        return subnet_of(address)

    async def _add_headers(self, _request: web.Request, response: web.StreamResponse) -> None:
        response.headers.update(self._headers)

    async def _stop_counting(self, request: web.Request, response: web.StreamResponse) -> None:
        """Keep a WebSocket of the route named `UNCOUNTED` open when the server has too many connections.

        The server closes the connection whose latest request is oldest, and a WebSocket makes only one request.
        """
        if request.match_info.route.name == UNCOUNTED and isinstance(response, web.WebSocketResponse):
            assert isinstance(request.protocol, _Connection)
            self._sockets.pop(request.protocol.client_socket, None)

    async def _static(self, request: web.Request) -> web.StreamResponse:
        """Serve a file from memory. Reading the disk would wait for a thread, behind a whole class's uploads."""
        name = request.match_info.get("name", "index.html")
        content = self._files.get(name)
        if content is None:
            raise web.HTTPNotFound(text="Page not found.")
        # The types are fixed here. Python's `mimetypes` reads the registry on Windows, which can call a script
        # text/plain.
        headers = {"Content-Type": _TYPES[Path(name).suffix], "ETag": f'"{zlib.crc32(content):x}"'}
        if request.headers.get(hdrs.IF_NONE_MATCH) == headers["ETag"]:
            raise web.HTTPNotModified(headers=headers)
        return web.Response(body=content, headers=headers)

    @cached_property
    def _files(self) -> dict[str, bytes]:
        """Return each static file's bytes by its relative path, so that no request's path reaches the file system."""
        found = [path for path in self._folder.rglob("*") if path.suffix in _TYPES]
        return {path.relative_to(self._folder).as_posix(): path.read_bytes() for path in found}


def _disconnect(client: socket.socket) -> None:
    with contextlib.suppress(OSError):  # already disconnected
        client.shutdown(socket.SHUT_RDWR)


def is_allowed_host(host: str) -> bool:
    """Return whether an HTTP Host header is safe from DNS rebinding: an IP address, localhost, or the hostname."""
    name = host.rpartition(":")[0] if not host.endswith("]") and ":" in host else host
    name = name.removeprefix("[").removesuffix("]").lower()
    if name in {"localhost", socket.gethostname().lower()}:
        return True
    try:
        ipaddress.ip_address(name)
    except ValueError:
        return False
    return True
