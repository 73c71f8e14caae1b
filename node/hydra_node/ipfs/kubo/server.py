"""The part of Kubo's RPC API (docs.ipfs.tech/reference/kubo/rpc) that `IpfsClient` needs from the embedded node.

Any client can write to the store. The server therefore listens on loopback only and demands a random password, which
neither other users of the machine nor web pages know.
"""

import asyncio
import base64
import hmac
import json
import logging
import secrets
from typing import Self

from aiohttp import BodyPartReader, hdrs, web
from aiohttp.http_exceptions import HttpProcessingError
from aiohttp.typedefs import Handler

from hydra_node.errors import HydraError
from hydra_node.ipfs.blockstore.fetching import DagBudget, Fetch, FetchingReader, FetchLeaves
from hydra_node.ipfs.blockstore.store import BlockStore
from hydra_node.ipfs.errors import INVALID_CONTENT, StorageError, TooLargeError
from hydra_node.ipfs.ipld.cid import MAX_BLOCK_BYTES, Cid, Multicodec
from hydra_node.ipfs.ipld.links import decode_links
from hydra_node.ipfs.ipld.unixfs import CHUNK_BYTES
from hydra_node.ipfs.threads import to_store_thread

HOST = "127.0.0.1"
MAX_CONNECTIONS = 256
MAX_UPLOADED_BLOCKS = 64
PROGRESS_SECONDS = 1.0

_log = logging.getLogger(__name__)


class KuboRpcServer:
    """Serves a block store over Kubo's HTTP API on loopback, so that `IpfsClient` can use it from any process.

    It runs for the duration of an `async with` block. `fetch` and `fetch_leaves` retrieve missing blocks, as in
    `FetchingReader`. Without them, the server is offline.
    """

    def __init__(self, store: BlockStore, fetch: Fetch | None = None, fetch_leaves: FetchLeaves | None = None) -> None:
        self._store = store
        self._reader = FetchingReader(store, fetch, fetch_leaves)
        self._credentials = f"hydra:{secrets.token_hex(16)}"
        self.port = 0

    @property
    def api(self) -> str:
        """The URL for `IpfsClient`, once started. It includes the password."""
        return f"http://{self._credentials}@{HOST}:{self.port}"

    async def __aenter__(self) -> Self:
        """Start listening on a free port. Raises StorageError if there is none."""
        app = web.Application(middlewares=[self._guard])
        app.router.add_post("/api/v0/block/get", self._block_get)
        app.router.add_post("/api/v0/block/put", self._block_put)
        app.router.add_post("/api/v0/pin/add", self._pin_add)
        app.router.add_post("/api/v0/pin/rm", self._pin_rm)
        app.router.add_post("/api/v0/version", self._version)
        self._runner = web.AppRunner(app, access_log=None, shutdown_timeout=1.0)
        await self._runner.setup()
        try:
            self._listener = await _listen(self._runner)
        except OSError as error:
            await self._runner.cleanup()
            raise StorageError(f"the storage API cannot listen on {HOST} ({error.strerror})") from error
        self.port = self._listener.sockets[0].getsockname()[1]
        return self

    async def __aexit__(self, *_: object) -> None:
        """Stop listening and cancel the requests in progress."""
        self._listener.close()
        await self._runner.cleanup()

    @web.middleware
    async def _guard(self, request: web.Request, handler: Handler) -> web.StreamResponse:
        """Check the password, enforce the request's timeout and report errors as Kubo does."""
        given = request.headers.get(hdrs.AUTHORIZATION, "").encode(errors="replace")
        if not hmac.compare_digest(given, b"Basic " + base64.b64encode(self._credentials.encode())):
            raise web.HTTPForbidden(text="403 - Forbidden: see the file `api` in the node's data directory")
        timeout = request.query.get("timeout", "").removesuffix("s")
        try:
            async with asyncio.timeout(float(timeout) if timeout else None):
                return await handler(request)
        except TimeoutError:
            return web.json_response(_failure("context deadline exceeded"), status=500)
        except (HydraError, OSError) as error:
            return web.json_response(_failure(error), status=500)
        except (KeyError, ValueError, AssertionError, HttpProcessingError) as error:  # aiohttp's parsers raise all four
            return web.json_response(_failure(f"malformed request ({error!r})"), status=400)

    async def _version(self, _request: web.Request) -> web.StreamResponse:
        return web.json_response({"Version": "0.8.0-hydra"})

    async def _block_get(self, request: web.Request) -> web.StreamResponse:
        block = await self._reader.get(_argument(request))
        return web.Response(body=block, headers={"X-Stream-Output": "1"})

    async def _block_put(self, request: web.Request) -> web.StreamResponse:
        codec = Multicodec[request.query.get("cid-codec", "raw").upper().replace("-", "_")]
        uploaded: list[bytes] = []
        async for part in await request.multipart():
            if not isinstance(part, BodyPartReader) or len(uploaded) == MAX_UPLOADED_BLOCKS:
                raise ValueError(f"expected at most {MAX_UPLOADED_BLOCKS} files")
            uploaded.append(await _read_block(part))
        cids = await to_store_thread(self._store_blocks, codec, uploaded)
        return web.Response(body=b"".join(_line({"Key": str(cid)}) for cid in cids), content_type="application/json")

    def _store_blocks(self, codec: Multicodec, uploaded: list[bytes]) -> list[Cid]:
        blocks = {Cid.of(codec, block): block for block in uploaded}
        for cid, block in blocks.items():
            decode_links(cid, block)  # rejects a node that could never be pinned
        self._store.put_all(blocks)
        return list(blocks)

    async def _pin_add(self, request: web.Request) -> web.StreamResponse:
        """Fetch and pin a DAG. The response has a line with the progress every second, and ends with the outcome."""
        cid = _argument(request)
        # Kubo's API has no such limit. It applies to what arrives, since the sizes that a DAG declares may be false.
        budget = DagBudget(self._store, int(request.query.get("max-bytes", 0)))
        response = web.StreamResponse(headers={"Content-Type": "application/json", "X-Chunked-Output": "1"})
        await response.prepare(request)
        pinning = asyncio.create_task(self._pin(cid, budget))
        try:
            await asyncio.wait([pinning], timeout=PROGRESS_SECONDS)
            while not pinning.done():
                await response.write(_line({"Progress": await to_store_thread(budget.count_arrivals)}))
                await asyncio.wait([pinning], timeout=PROGRESS_SECONDS)
            pinning.result()
            await response.write_eof(_line({"Pins": [str(cid)]}))
        except ConnectionResetError:
            _log.debug("pin %s: client disconnected", cid)
        except (HydraError, OSError) as error:
            await response.write_eof(_line(_failure(error)))
        finally:
            pinning.cancel()
            await asyncio.gather(pinning, return_exceptions=True)
        return response

    async def _pin(self, cid: Cid, budget: DagBudget) -> None:
        await self._reader.fetch_dag(cid, budget)
        await to_store_thread(self._store.pin, cid)

    async def _pin_rm(self, request: web.Request) -> web.StreamResponse:
        cid = _argument(request)
        await to_store_thread(self._store.unpin, cid)
        return web.json_response({"Pins": [str(cid)]})


def _argument(request: web.Request) -> Cid:
    return Cid.parse(request.query["arg"])


def _failure(reason: object) -> dict[str, object]:
    prefix = f"{type(reason).__name__}: " if isinstance(reason, INVALID_CONTENT) else ""  # for `IpfsClient`
    return {"Message": f"{prefix}{reason}", "Code": 0, "Type": "error"}


def _line(value: object) -> bytes:
    return json.dumps(value).encode() + b"\n"


async def _read_block(part: BodyPartReader) -> bytes:
    data = bytearray()
    while not part.at_eof():
        data += await part.read_chunk(CHUNK_BYTES)
        if len(data) > MAX_BLOCK_BYTES:
            raise TooLargeError("the block is too large", expected=f"at most {MAX_BLOCK_BYTES} bytes")
    return bytes(data)


async def _listen(runner: web.AppRunner) -> asyncio.Server:
    """Serve an initialized runner on a free port. Raises OSError if there is none.

    aiohttp lets an idle client hold a file descriptor for an hour, so the oldest connection is closed at the limit.
    """
    server = runner.server
    assert server is not None

    def connection() -> asyncio.BaseProtocol:
        for oldest in server.connections[: 1 - MAX_CONNECTIONS]:
            oldest.force_close()
        return server()

    return await asyncio.get_running_loop().create_server(connection, HOST, 0)
