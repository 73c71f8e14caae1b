"""JSON-RPC 2.0 over HTTP POST, single requests and batches."""

from __future__ import annotations

import asyncio
import inspect
import logging
from collections.abc import Awaitable, Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Any
from urllib.parse import urlsplit

import msgspec
from aiohttp import web

from hydra_node.devnet.embedded.encoding import INVALID_PARAMS, RpcError

log = logging.getLogger(__name__)

MAX_BODY_BYTES = 8 << 20
MAX_BATCH = 1_000
PARSE_ERROR, INVALID_REQUEST, METHOD_NOT_FOUND, INTERNAL_ERROR = -32700, -32600, -32601, -32603
_LOOPBACK = frozenset({"localhost", "127.0.0.1", "::1"})
_EXTENSIONS = frozenset({"chrome-extension", "moz-extension", "safari-web-extension"})
_WORKERS = 4

Handler = Callable[[web.Request], Awaitable[web.StreamResponse]]


class RpcServer:
    """Dispatches requests: coroutine handlers run on the event loop, synchronous ones in worker threads."""

    def __init__(
        self, methods: dict[str, Callable[..., Any]], *, max_batch: int = MAX_BATCH, max_body: int = MAX_BODY_BYTES
    ) -> None:
        self._methods = methods
        self._max_batch = max_batch
        self._max_body = max_body
        self._workers = ThreadPoolExecutor(max_workers=_WORKERS, thread_name_prefix="rpc")

    def application(self) -> web.Application:
        app = web.Application(client_max_size=self._max_body, middlewares=[_loopback_origins_only])
        app.router.add_post("/", self._post)
        app.on_cleanup.append(self._close)
        return app

    async def handle(self, body: bytes) -> bytes | None:
        """Return the response to a request body, or None if it contains only notifications."""
        try:
            request = msgspec.json.decode(body)
        except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
            return _encode(_failure(None, PARSE_ERROR, f"parse error: {error}"))
        if not isinstance(request, list):
            response = await self._handle_one(request)
            return None if response is None else _encode(response)
        if not 1 <= len(request) <= self._max_batch:
            return _encode(_failure(None, INVALID_REQUEST, f"a batch must contain 1 to {self._max_batch} requests"))
        responses = [response for item in request if (response := await self._handle_one(item)) is not None]
        return _encode(responses) if responses else None

    async def _post(self, request: web.Request) -> web.StreamResponse:
        response = await self.handle(await request.read())
        if response is None:
            return web.Response(status=204)
        return web.Response(body=response, content_type="application/json")

    async def _close(self, _: web.Application) -> None:
        self._workers.shutdown(wait=False, cancel_futures=True)

    async def _handle_one(self, request: Any) -> dict[str, Any] | None:
        if not isinstance(request, dict) or not isinstance(request.get("method"), str):
            return _failure(None, INVALID_REQUEST, "invalid request")
        request_id, parameters = request.get("id"), request.get("params") or []
        if not isinstance(parameters, list):
            return _failure(request_id, INVALID_PARAMS, "invalid params: expected a list")
        try:
            result = await self._call(request["method"], parameters)
        except RpcError as error:
            response = _failure(request_id, error.code, error.message, error.data)
        except web.HTTPException:
            raise
        except Exception as error:
            log.exception("request %s failed", request["method"])
            response = _failure(request_id, INTERNAL_ERROR, f"internal error: {type(error).__name__}: {error}")
        else:
            response = {"jsonrpc": "2.0", "id": request_id, "result": result}
        return response if "id" in request else None

    async def _call(self, name: str, parameters: list[Any]) -> Any:
        method = self._methods.get(name)
        if method is None:
            raise RpcError(METHOD_NOT_FOUND, f"the method {name[:80]} does not exist/is not available")
        try:
            inspect.signature(method).bind(*parameters)
        except TypeError as error:
            raise RpcError(INVALID_PARAMS, f"invalid params: {error}") from error
        if inspect.iscoroutinefunction(method):
            return await method(*parameters)
        return await asyncio.get_running_loop().run_in_executor(self._workers, lambda: method(*parameters))


@web.middleware
async def _loopback_origins_only(request: web.Request, handler: Handler) -> web.StreamResponse:
    """Allow CORS only for loopback pages and browser extensions (wallets), so websites cannot reach the chain."""
    origin = request.headers.get("Origin")
    if origin is None:
        return await handler(request)
    source = urlsplit(origin)
    if source.hostname not in _LOOPBACK and source.scheme not in _EXTENSIONS:
        raise web.HTTPForbidden(text="origin not allowed: expected localhost or a browser extension")
    response = web.Response(status=204) if request.method == "OPTIONS" else await handler(request)
    response.headers["Access-Control-Allow-Origin"] = origin
    response.headers["Access-Control-Allow-Headers"] = "content-type"
    response.headers["Vary"] = "Origin"
    return response


def _failure(request_id: Any, code: int, message: str, data: str | None = None) -> dict[str, Any]:
    error: dict[str, Any] = {"code": code, "message": message}
    if data is not None:
        error["data"] = data
    return {"jsonrpc": "2.0", "id": request_id, "error": error}


def _encode(response: Any) -> bytes:
    return msgspec.json.encode(response)
