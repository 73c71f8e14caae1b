"""The part of the Kubo RPC API (docs.ipfs.tech/reference/kubo/rpc) that `IpfsClient` uses, and `stats/bw`.

Any client can write to the store, so the server binds only to loopback. To block requests from web pages, it accepts
only POST and rejects foreign Host and Origin headers.
"""

import asyncio
import base64
import hmac
import json
import logging
from collections.abc import Awaitable, Callable
from types import TracebackType
from typing import Any, NamedTuple, Self

from aiohttp import hdrs, web

from hydra_node.errors import HydraError
from hydra_node.ipfs.blockstore.fetching import Fetch, FetchingReader, FetchLeaves
from hydra_node.ipfs.blockstore.store import BlockStore
from hydra_node.ipfs.errors import StorageError, TooLargeError
from hydra_node.ipfs.http_listener import listen
from hydra_node.ipfs.ipld import dagpb, unixfs
from hydra_node.ipfs.ipld.cid import Cid, Codec
from hydra_node.ipfs.ipld.links import decode_links
from hydra_node.ipfs.ipld.unixfs import Kind
from hydra_node.ipfs.kubo import uploads
from hydra_node.ipfs.kubo.arguments import (
    InvalidRequestError,
    cid_argument,
    error_response,
    json_lines,
    multipart,
    parse_bool,
    parse_codec,
    parse_duration,
    parse_uint,
    read_block,
    require_options,
)
from hydra_node.ipfs.threads import to_store_thread

HOST = "127.0.0.1"
VERSION = "0.8.0-hydra"
"""Identifies the server to clients as implementing the Kubo 0.8 API."""
MAX_UPLOAD_BYTES = 1 << 40  # only local clients upload; the store's quota limits disk usage
DEFAULT_TIMEOUT = 120.0
PROGRESS_SECONDS = 1.0

_TRANSFERS = ("/add", "/cat")  # includes pin/add; fetches from peers fail by themselves when they stall
_ADD_OPTIONS = {
    "cid-version": "1",
    "raw-leaves": "true",
    "chunker": "size-262144",
    **dict.fromkeys(("trickle", "nocopy", "inline", "only-hash", "wrap-with-directory"), "false"),
}
_log = logging.getLogger(__name__)
_Handler = Callable[[web.Request], Awaitable[web.StreamResponse]]


class Traffic(NamedTuple):
    """Block bytes exchanged with peers, as reported by `stats/bw`."""

    received: int
    sent: int


class KuboRpcServer:
    """An async context manager that serves a block store under `/api/v0/`.

    `fetch` and `fetch_leaves` retrieve missing blocks (None: offline). `traffic` backs `stats/bw`.
    `max_upload` is in bytes.
    With a `secret`, every request must carry it as the password of HTTP basic authentication; `api` includes it.
    """

    def __init__(
        self,
        store: BlockStore,
        fetch: Fetch | None = None,
        *,
        fetch_leaves: FetchLeaves | None = None,
        traffic: Callable[[], Traffic] = lambda: Traffic(0, 0),
        max_upload: int = MAX_UPLOAD_BYTES,
        secret: str = "",
    ) -> None:
        self._store = store
        self._reader = FetchingReader(store, fetch, fetch_leaves)
        self._port = 0
        self._traffic = traffic
        self._max_upload = max_upload
        self._secret = secret
        self._listener: asyncio.Server | None = None
        self._runner: web.AppRunner | None = None

    @property
    def port(self) -> int:
        """The bound TCP port, once started."""
        return self._port

    @property
    def api(self) -> str:
        """The address for `IpfsClient`, once started: a multiaddr, or a URL with the secret."""
        if self._secret:
            return f"http://hydra:{self._secret}@{HOST}:{self._port}"
        return f"/ip4/{HOST}/tcp/{self._port}/http"

    async def start(self) -> None:
        """Start listening on a free port. Raises StorageError if there is none."""
        app = web.Application(middlewares=[self._check_origin, self._handle_errors])
        for path, handler in self._routes().items():
            app.router.add_post(f"/api/v0/{path}", handler)
        runner = web.AppRunner(app, access_log=None, shutdown_timeout=1.0)
        await runner.setup()
        try:
            self._listener = await listen(runner, HOST, 0)
        except OSError as error:
            await runner.cleanup()
            raise StorageError(f"the storage API cannot listen on {HOST} ({error.strerror})") from error
        self._port = self._listener.sockets[0].getsockname()[1]
        self._runner = runner

    async def close(self) -> None:
        """Stop listening and cancel in-flight requests."""
        if self._runner is not None and self._listener is not None:
            self._listener.close()
            await self._runner.cleanup()
            self._runner = None

    async def __aenter__(self) -> Self:
        await self.start()
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        await self.close()

    def _routes(self) -> dict[str, _Handler]:
        return {
            "version": self._version,
            "add": self._add,
            "cat": self._cat,
            "ls": self._ls,
            "block/get": self._block_get,
            "block/put": self._block_put,
            "pin/add": self._pin_add,
            "pin/rm": self._pin_rm,
            "routing/provide": self._routing_provide,
            "stats/bw": self._stats_bw,
        }

    # Middleware

    @web.middleware
    async def _check_origin(self, request: web.Request, handler: _Handler) -> web.StreamResponse:
        """Reject cross-origin (CSRF) and DNS rebinding requests."""
        hosts = {f"{name}:{self._port}" for name in (HOST, "localhost")}
        if request.headers.get(hdrs.HOST, "") not in hosts:
            raise web.HTTPForbidden(text="403 - Forbidden: foreign Host header")
        origin = request.headers.get(hdrs.ORIGIN)
        if origin is not None and origin not in {f"http://{host}" for host in hosts}:
            raise web.HTTPForbidden(text="403 - Forbidden: foreign Origin header")
        given = request.headers.get(hdrs.AUTHORIZATION, "").encode(errors="replace")
        expected = b"Basic " + base64.b64encode(f"hydra:{self._secret}".encode())
        if self._secret and not hmac.compare_digest(given, expected):
            raise web.HTTPForbidden(text="403 - Forbidden: see the file `api` in the node's data directory")
        return await handler(request)

    @web.middleware
    async def _handle_errors(self, request: web.Request, handler: _Handler) -> web.StreamResponse:
        """Enforce the request timeout and convert exceptions to Kubo error responses."""
        try:
            async with asyncio.timeout(self._deadline(request)):
                return await handler(request)
        except TimeoutError:
            return error_response("context deadline exceeded")
        except InvalidRequestError as error:
            return error_response(str(error), status=400)
        except HydraError as error:
            return error_response(str(error))
        except OSError as error:  # for example, a full disk
            _log.warning("%s failed: %s", request.path, error)
            return error_response(str(error))

    def _deadline(self, request: web.Request) -> float | None:
        if request.path.endswith(_TRANSFERS) and "timeout" not in request.query:
            return None
        return parse_duration(request, "timeout", DEFAULT_TIMEOUT)

    # Node status

    async def _version(self, _request: web.Request) -> web.StreamResponse:
        return web.json_response({"Version": VERSION, "Commit": "", "Repo": "11", "System": "hydra", "Golang": ""})

    async def _stats_bw(self, _request: web.Request) -> web.StreamResponse:
        traffic = self._traffic()
        return web.json_response({"TotalIn": traffic.received, "TotalOut": traffic.sent, "RateIn": 0, "RateOut": 0})

    # Files

    async def _add(self, request: web.Request) -> web.StreamResponse:
        require_options(request, _ADD_OPTIONS)
        pin = parse_bool(request, "pin", True)
        added = await uploads.add(self._store, await multipart(request), self._max_upload, pin=pin)
        return json_lines([{"Name": a.name, "Hash": str(a.entry.cid), "Size": str(a.entry.total_size)} for a in added])

    async def _cat(self, request: web.Request) -> web.StreamResponse:
        require_options(request, {"offset": "0", "length": ""})
        cid = cid_argument(request)
        pieces = self._reader.file(cid)
        piece: bytes | None = await anext(pieces)  # read the root while an error response is still possible
        response = web.StreamResponse(headers={"Content-Type": "application/octet-stream", "X-Stream-Output": "1"})
        await response.prepare(request)
        try:
            while piece is not None:
                await response.write(piece)
                piece = await anext(pieces, None)
            await response.write_eof()
        except ConnectionResetError:
            _log.debug("cat %s: client disconnected", cid)  # normal once it has read enough
        except (HydraError, OSError, asyncio.CancelledError) as error:
            # The status line is already sent, so aborting the connection is the only way to signal truncation.
            _log.warning("cat %s aborted: %s", cid, str(error) or "timed out")
            if request.transport is not None:
                request.transport.abort()
            raise
        return response

    async def _ls(self, request: web.Request) -> web.StreamResponse:
        cid = cid_argument(request)
        links = []
        if cid.codec is Codec.DAG_PB:
            node = unixfs.read_node(cid, await self._reader.get(cid))
            if node.kind is Kind.DIRECTORY:
                links = [await self._ls_entry(link) for link in node.links]
        return web.json_response({"Objects": [{"Hash": str(cid), "Links": links}]})

    async def _ls_entry(self, link: dagpb.Link) -> dict[str, Any]:
        kind, size = Kind.FILE, link.total_size
        if link.cid.codec is Codec.DAG_PB:
            node = unixfs.read_node(link.cid, await self._reader.get(link.cid))
            kind, size = node.kind, node.size
        return {"Name": link.name, "Hash": str(link.cid), "Size": size, "Type": int(kind), "Target": ""}

    # Blocks and nodes

    async def _block_get(self, request: web.Request) -> web.StreamResponse:
        block = await self._reader.get(cid_argument(request))
        return web.Response(body=block, headers={"X-Stream-Output": "1"})

    async def _block_put(self, request: web.Request) -> web.StreamResponse:
        require_options(request, {"mhtype": "sha2-256", "format": ""})
        codec = parse_codec(request)
        block = await read_block(request)
        cid = Cid.of(codec, block)
        await to_store_thread(decode_links, cid, block)  # reject undecodable nodes
        await to_store_thread(self._store.put, cid, block)
        if parse_bool(request, "pin", False):
            await self._pin(cid)
        return web.json_response({"Key": str(cid), "Size": len(block)})

    # Pins

    async def _pin_add(self, request: web.Request) -> web.StreamResponse:
        require_options(request, {"recursive": "true"})
        cid = cid_argument(request)

        # An extension of Kubo's API, enforced with each progress update: a DAG's own size fields are untrusted.
        limit = parse_uint(request, "max-bytes", 0)

        async def count_blocks() -> int:
            sizes = await to_store_thread(self._store.present_sizes, [cid])
            if limit and sum(sizes) > limit:
                raise TooLargeError(f"{cid} is larger than declared", expected=f"at most {limit:,} bytes")
            return len(sizes)

        async def pin() -> dict[str, Any]:
            if limit:
                await count_blocks()  # so that retries do not add to an oversized download
            await self._pin(cid)
            return {"Pins": [str(cid)]}

        if not parse_bool(request, "progress", False):
            return web.json_response(await pin())
        response = web.StreamResponse(headers={"Content-Type": "application/json", "X-Chunked-Output": "1"})
        await response.prepare(request)
        pinning = asyncio.create_task(pin())
        try:
            try:
                while (await asyncio.wait([pinning], timeout=PROGRESS_SECONDS))[1]:
                    await response.write(b'{"Progress": %d}\n' % await count_blocks())
                error = pinning.exception()
            except StorageError as failure:
                error = failure
            result = {"Message": str(error), "Code": 0, "Type": "error"} if error else pinning.result()
            await response.write_eof(json.dumps(result).encode() + b"\n")
        except ConnectionResetError:
            _log.debug("pin %s: client disconnected", cid)
        finally:
            pinning.cancel()
            await asyncio.gather(pinning, return_exceptions=True)
        return response

    async def _pin(self, cid: Cid) -> None:
        await self._reader.fetch_dag(cid)
        await to_store_thread(self._store.pin, cid)

    async def _routing_provide(self, request: web.Request) -> web.StreamResponse:
        await to_store_thread(self._store.mark_public, cid_argument(request))
        return web.json_response({})

    async def _pin_rm(self, request: web.Request) -> web.StreamResponse:
        cid = cid_argument(request)
        await to_store_thread(self._store.unpin, cid)
        return web.json_response({"Pins": [str(cid)]})
