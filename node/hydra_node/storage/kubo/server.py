"""A subset of the Kubo RPC API (docs.ipfs.tech/reference/kubo/rpc), interchangeable with a Kubo daemon.

Any client can write to the store, so the server binds only to loopback. To block requests from web pages, it accepts
only POST and rejects foreign Host and Origin headers.
"""

import asyncio
import base64
import hmac
import ipaddress
import json
import logging
from collections.abc import Awaitable, Callable, Sequence
from types import TracebackType
from typing import Any, NamedTuple, Self

from aiohttp import hdrs, web

from hydra_node.errors import HydraError
from hydra_node.storage.blockstore.fetching import Fetch, FetchingReader, FetchLeaves
from hydra_node.storage.blockstore.pins import PinMode
from hydra_node.storage.blockstore.store import BlockStore
from hydra_node.storage.errors import MalformedNodeError, NotPinnedError, StorageError, TooLargeError
from hydra_node.storage.http_listener import listen
from hydra_node.storage.ipld import dag, dagpb, unixfs
from hydra_node.storage.ipld.cid import Cid, Codec
from hydra_node.storage.ipld.unixfs import Kind
from hydra_node.storage.kubo import uploads
from hydra_node.storage.kubo.arguments import (
    CODECS,
    InvalidRequestError,
    argument,
    arguments,
    error_response,
    json_lines,
    multipart,
    parse_bool,
    parse_codec,
    parse_duration,
    parse_uint,
    read_block,
)
from hydra_node.storage.threads import to_store_thread

VERSION = "0.8.0-hydra"
"""Identifies the server to clients as implementing the Kubo 0.8 API."""
MAX_UPLOAD_BYTES = 1 << 40  # only local clients upload; the store's quota limits disk usage
DEFAULT_TIMEOUT = 120.0
PROGRESS_SECONDS = 1.0

_TRANSFERS = ("/add", "/cat")  # includes pin/add; fetches from peers fail by themselves when they stall
_log = logging.getLogger(__name__)
_Handler = Callable[[web.Request], Awaitable[web.StreamResponse]]


class ConnectedPeer(NamedTuple):
    """An entry in the `swarm/peers` response."""

    peer_id: str
    address: str


class Traffic(NamedTuple):
    """Block bytes exchanged with peers, as reported by `stats/bw`."""

    received: int
    sent: int


class KuboRpcServer:
    """An async context manager that serves a block store under `/api/v0/`.

    `fetch` and `fetch_leaves` retrieve missing blocks (None: offline). `peer_id`, `peers` and `traffic` back `id`,
    `swarm/peers` and `stats/bw`. `port=0` selects a free port. `timeout` is in seconds and `max_upload` in bytes.
    With a `secret`, every request must carry it as the password of HTTP basic authentication; `api` includes it.
    """

    def __init__(
        self,
        store: BlockStore,
        fetch: Fetch | None = None,
        *,
        fetch_leaves: FetchLeaves | None = None,
        host: str = "127.0.0.1",
        port: int = 0,
        peer_id: str = "",
        peers: Callable[[], Sequence[ConnectedPeer]] = tuple,
        traffic: Callable[[], Traffic] = lambda: Traffic(0, 0),
        max_upload: int = MAX_UPLOAD_BYTES,
        timeout: float = DEFAULT_TIMEOUT,
        secret: str = "",
    ) -> None:
        if not ipaddress.ip_address(host).is_loopback:
            raise StorageError(f"the storage API may not listen on {host}", expected="a loopback address")
        self._store = store
        self._reader = FetchingReader(store, fetch, fetch_leaves)
        self._host, self._port = host, port
        self._peer_id, self._peers, self._traffic = peer_id, peers, traffic
        self._max_upload = max_upload
        self._timeout, self._secret = timeout, secret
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
            host = f"[{self._host}]" if ":" in self._host else self._host
            return f"http://hydra:{self._secret}@{host}:{self._port}"
        family = "ip6" if ":" in self._host else "ip4"
        return f"/{family}/{self._host}/tcp/{self._port}/http"

    async def start(self) -> None:
        """Start listening. Raises StorageError if the port is unavailable."""
        app = web.Application(middlewares=[self._check_origin, self._handle_errors])
        for path, handler in self._routes().items():
            app.router.add_post(f"/api/v0/{path}", handler)
        runner = web.AppRunner(app, access_log=None, shutdown_timeout=1.0)
        await runner.setup()
        try:
            self._listener = await listen(runner, self._host, self._port)
        except OSError as error:
            await runner.cleanup()
            raise StorageError(
                f"port {self._port} on {self._host} cannot be used ({error.strerror})", remedy="choose another port"
            ) from error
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
            "id": self._id,
            "add": self._add,
            "cat": self._cat,
            "ls": self._ls,
            "block/get": self._block_get,
            "block/put": self._block_put,
            "block/stat": self._block_stat,
            "dag/get": self._dag_get,
            "dag/put": self._dag_put,
            "pin/add": self._pin_add,
            "pin/ls": self._pin_ls,
            "pin/rm": self._pin_rm,
            "repo/gc": self._repo_gc,
            "repo/stat": self._repo_stat,
            "routing/provide": self._routing_provide,
            "stats/bw": self._stats_bw,
            "swarm/peers": self._swarm_peers,
        }

    # Middleware

    @web.middleware
    async def _check_origin(self, request: web.Request, handler: _Handler) -> web.StreamResponse:
        """Reject cross-origin (CSRF) and DNS rebinding requests."""
        hosts = {f"{name}:{self._port}" for name in ("127.0.0.1", "localhost", "[::1]", self._host)}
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
        return parse_duration(request, "timeout", self._timeout)

    # Node status

    async def _version(self, _request: web.Request) -> web.StreamResponse:
        return web.json_response({"Version": VERSION, "Commit": "", "Repo": "11", "System": "hydra", "Golang": ""})

    async def _id(self, _request: web.Request) -> web.StreamResponse:
        return web.json_response(
            {
                "ID": self._peer_id,
                "PublicKey": "",
                "Addresses": [],
                "AgentVersion": "hydra-node",
                "ProtocolVersion": "hydra/1",
            }
        )

    async def _swarm_peers(self, _request: web.Request) -> web.StreamResponse:
        return web.json_response({"Peers": [{"Addr": peer.address, "Peer": peer.peer_id} for peer in self._peers()]})

    async def _stats_bw(self, _request: web.Request) -> web.StreamResponse:
        traffic = self._traffic()
        return web.json_response({"TotalIn": traffic.received, "TotalOut": traffic.sent, "RateIn": 0, "RateOut": 0})

    async def _repo_stat(self, _request: web.Request) -> web.StreamResponse:
        usage = await to_store_thread(self._store.usage)
        return web.json_response(
            {
                "NumObjects": usage.blocks,
                "RepoSize": usage.size,
                "StorageMax": self._store.quota or 0,
                "RepoPath": str(self._store.directory),
                "Version": "fs-repo@11",
            }
        )

    async def _repo_gc(self, _request: web.Request) -> web.StreamResponse:
        removed = await to_store_thread(self._store.gc)
        return json_lines([{"Key": {"/": str(Cid(Codec.RAW, bytes.fromhex(digest)))}} for digest in removed])

    # Files

    async def _add(self, request: web.Request) -> web.StreamResponse:
        for option in ("trickle", "nocopy", "inline"):
            if parse_bool(request, option, False):
                raise InvalidRequestError(f"option {option} is not supported")
        if request.query.get("chunker", "size-262144") not in ("size-262144", "default"):
            raise InvalidRequestError(f"unsupported chunker {request.query['chunker']}", expected="size-262144")
        raw_leaves = parse_bool(request, "raw-leaves", True)
        options = uploads.AddOptions(
            # Default to CIDv1 with raw leaves. Disabling raw leaves implies Kubo's legacy CIDv0 format.
            version=parse_uint(request, "cid-version", 1 if raw_leaves else 0),
            raw_leaves=raw_leaves,
            pin=parse_bool(request, "pin", True),
            only_hash=parse_bool(request, "only-hash", False),
            wrap=parse_bool(request, "wrap-with-directory", False),
        )
        if options.version not in (0, 1):
            raise InvalidRequestError(f"unsupported cid-version {options.version}", expected="0 or 1")
        added = await uploads.add(self._store, await multipart(request), options, self._max_upload)
        return json_lines([{"Name": a.name, "Hash": str(a.entry.cid), "Size": str(a.entry.total_size)} for a in added])

    async def _cat(self, request: web.Request) -> web.StreamResponse:
        cid = await self._reader.resolve(argument(request))
        skip = parse_uint(request, "offset", 0)
        left = parse_uint(request, "length", 2**63)
        pieces = self._reader.file(cid)
        piece: bytes | None = await anext(pieces)  # read the root while an error response is still possible
        response = web.StreamResponse(headers={"Content-Type": "application/octet-stream", "X-Stream-Output": "1"})
        await response.prepare(request)
        try:
            while piece is not None and left > 0:
                shown = piece[skip : skip + left]
                skip = max(0, skip - len(piece))
                left -= len(shown)
                await response.write(shown)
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
        objects = []
        for path in arguments(request):
            cid = await self._reader.resolve(path)
            links = []
            if cid.codec is Codec.DAG_PB:
                node = unixfs.read_node(cid, await self._reader.get(cid))
                if node.kind is Kind.DIRECTORY:
                    links = [await self._ls_entry(link) for link in node.links]
            objects.append({"Hash": path, "Links": links})
        return web.json_response({"Objects": objects})

    async def _ls_entry(self, link: dagpb.Link) -> dict[str, Any]:
        kind, size = Kind.FILE, link.total_size
        if link.cid.codec is Codec.DAG_PB:
            node = unixfs.read_node(link.cid, await self._reader.get(link.cid))
            kind, size = node.kind, node.size
        return {"Name": link.name, "Hash": str(link.cid), "Size": size, "Type": int(kind), "Target": ""}

    # Blocks and nodes

    async def _block_get(self, request: web.Request) -> web.StreamResponse:
        block = await self._reader.get(await self._reader.resolve(argument(request)))
        return web.Response(body=block, headers={"X-Stream-Output": "1"})

    async def _block_stat(self, request: web.Request) -> web.StreamResponse:
        cid = await self._reader.resolve(argument(request))
        return web.json_response({"Key": str(cid), "Size": len(await self._reader.get(cid))})

    async def _block_put(self, request: web.Request) -> web.StreamResponse:
        form = request.query.get("cid-codec") or request.query.get("format", "raw")
        block = await read_block(request)
        cid = Cid.of(parse_codec(request, form), block, 0 if form == "v0" else 1)
        await self._put(cid, block, pin=parse_bool(request, "pin", False))
        return web.json_response({"Key": str(cid), "Size": len(block)})

    async def _dag_put(self, request: web.Request) -> web.StreamResponse:
        given = request.query.get("input-codec") or request.query.get("input-enc", "dag-json")
        stored = request.query.get("store-codec") or request.query.get("format", "dag-cbor")
        codec = parse_codec(request, stored)
        data = await read_block(request)
        if given in ("json", "dag-json") and codec is Codec.DAG_CBOR:
            try:
                data = dag.encode(dag.from_json(json.loads(data)))
            except (ValueError, RecursionError) as error:
                raise MalformedNodeError(f"not dag-json ({error})") from error
        elif CODECS.get(given) is not codec:
            raise InvalidRequestError(f"cannot convert {given} to {stored}", expected="dag-json to dag-cbor, or none")
        cid = Cid.of(codec, data)
        await self._put(cid, data, pin=parse_bool(request, "pin", False))
        return web.json_response({"Cid": {"/": str(cid)}})

    async def _put(self, cid: Cid, block: bytes, *, pin: bool) -> None:
        if cid.codec is Codec.DAG_CBOR:
            await to_store_thread(dag.decode, block)  # reject undecodable nodes
        elif cid.codec is Codec.DAG_PB:
            dagpb.decode(block)
        await to_store_thread(self._store.put, cid, block)
        if pin:
            await self._pin(cid, recursive=True)

    async def _dag_get(self, request: web.Request) -> web.StreamResponse:
        cid = await self._reader.resolve(argument(request))
        block = await self._reader.get(cid)
        if request.query.get("output-codec", "dag-json") in ("raw", "dag-cbor", "dag-pb"):
            return web.Response(body=block)
        return web.json_response(await to_store_thread(_to_dag_json, cid, block))

    # Pins

    async def _pin_add(self, request: web.Request) -> web.StreamResponse:
        cids = [await self._reader.resolve(path) for path in arguments(request)]
        recursive = parse_bool(request, "recursive", True)

        # An extension of Kubo's API, enforced with each progress update: a DAG's own size fields are untrusted.
        limit = parse_uint(request, "max-bytes", 0)

        async def count_blocks() -> int:
            sizes = await to_store_thread(self._store.present_sizes, cids)
            if limit and sum(sizes) > limit:
                raise TooLargeError(f"{cids[0]} is larger than declared", expected=f"at most {limit:,} bytes")
            return len(sizes)

        async def pin_all() -> dict[str, Any]:
            if limit:
                await count_blocks()  # so that retries do not add to an oversized download
            for cid in cids:
                await self._pin(cid, recursive=recursive)
            return {"Pins": [str(cid) for cid in cids]}

        if not parse_bool(request, "progress", False):
            return web.json_response(await pin_all())
        response = web.StreamResponse(headers={"Content-Type": "application/json", "X-Chunked-Output": "1"})
        await response.prepare(request)
        pinning = asyncio.create_task(pin_all())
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
            _log.debug("pin %s: client disconnected", cids[0])
        finally:
            pinning.cancel()
            await asyncio.gather(pinning, return_exceptions=True)
        return response

    async def _pin(self, cid: Cid, *, recursive: bool) -> None:
        await (self._reader.fetch_dag(cid) if recursive else self._reader.get(cid))
        await to_store_thread(lambda: self._store.pin(cid, recursive=recursive))

    async def _routing_provide(self, request: web.Request) -> web.StreamResponse:
        await to_store_thread(self._store.mark_public, Cid.parse(argument(request)))
        return web.json_response({})

    async def _pin_rm(self, request: web.Request) -> web.StreamResponse:
        cids = [await self._reader.resolve(path) for path in arguments(request)]
        for cid in cids:
            await to_store_thread(self._store.unpin, cid)
        return web.json_response({"Pins": [str(cid) for cid in cids]})

    async def _pin_ls(self, request: web.Request) -> web.StreamResponse:
        wanted = [await self._reader.resolve(path) for path in request.query.getall("arg", [])]
        kinds = await to_store_thread(self._pin_kinds, request.query.get("type", "all"))
        for cid in wanted:
            if cid not in kinds:
                raise NotPinnedError(f"path '{cid}' is not pinned")
        shown = {cid: kind for cid, kind in kinds.items() if not wanted or cid in wanted}
        return web.json_response({"Keys": {str(cid): {"Type": kind} for cid, kind in shown.items()}})

    def _pin_kinds(self, pin_type: str) -> dict[Cid, str]:
        if pin_type not in ("all", "indirect", "recursive", "direct"):
            raise InvalidRequestError(f"invalid pin type {pin_type!r}", expected="all, indirect, recursive or direct")
        pins = self._store.pins()
        kinds: dict[Cid, str] = {}
        if pin_type in ("all", "indirect"):
            for root, mode in pins.items():
                if mode is PinMode.RECURSIVE:
                    kinds.update((cid, "indirect") for cid in self._store.walk(root) if cid != root)
        kinds.update((cid, mode.value) for cid, mode in pins.items() if pin_type in ("all", mode.value))
        return kinds


def _to_dag_json(cid: Cid, block: bytes) -> Any:
    if cid.codec is Codec.DAG_CBOR:
        return dag.to_json(dag.decode(block))
    if cid.codec is Codec.RAW:
        return dag.to_json(block)
    node = dagpb.decode(block)
    links: list[dag.Node] = [{"Hash": link.cid, "Name": link.name, "Tsize": link.total_size} for link in node.links]
    return dag.to_json({"Data": node.data, "Links": links})
