"""A JSON-RPC 2.0 server without batches, for the embedded chain and for the proxy of a shared devnet.

A method is a function whose annotations, such as `Address`, validate and decode its positional parameters.
"""

import asyncio
import inspect
import logging
from collections.abc import Callable, Mapping
from functools import partial
from typing import Annotated, Any
from urllib.parse import urlsplit

import msgspec
from aiohttp import web
from aiohttp.typedefs import Handler
from eth_typing import Address as AddressBytes
from pydantic import BaseModel, BeforeValidator, Field, ValidationError, validate_call

MAX_BODY_BYTES = 512 << 10
FAILED = -32000
INVALID_REQUEST = -32600
METHOD_NOT_FOUND = -32601
INVALID_PARAMS = -32602
INTERNAL_ERROR = -32603
PARSE_ERROR = -32700
_LOOPBACK = ("localhost", "127.0.0.1", "::1")
_EXTENSIONS = ("chrome-extension", "moz-extension", "safari-web-extension")

log = logging.getLogger(__name__)


def _digits(value: object) -> str:
    if not isinstance(value, str) or not value.startswith("0x"):
        raise ValueError("it is not hexadecimal")
    return value[2:]


_AS_BYTES = BeforeValidator(lambda value: bytes.fromhex(_digits(value)))
_AS_NUMBER = BeforeValidator(lambda value: value if isinstance(value, int) else int(_digits(value), 16))
Data = Annotated[bytes, Field(max_length=128 << 10), _AS_BYTES]
Address = Annotated[AddressBytes, Field(min_length=20, max_length=20), _AS_BYTES]
Hash = Annotated[bytes, Field(min_length=32, max_length=32), _AS_BYTES]
Wei = Annotated[int, Field(ge=0, lt=2**256), _AS_NUMBER]
Quantity = Annotated[int, Field(ge=0, lt=2**62), _AS_NUMBER]


class SimulatedCall(BaseModel, frozen=True):
    """The call that `eth_call` and `eth_estimateGas` simulate. It cannot choose its gas.

    Without `to`, it creates a contract. Clients differ in whether they name the payload `data` or `input`.
    """

    sender: Address = Field(AddressBytes(bytes(20)), alias="from")
    to: Address | None = None
    value: Wei = 0
    data: Data = b""
    input: Data = b""

    @property
    def payload(self) -> bytes:
        return self.input or self.data


class LogFilter(BaseModel, extra="forbid"):
    """The only query for logs that Hydra makes: those of some contracts, in an inclusive range of blocks."""

    address: list[Address] = Field(min_length=1, max_length=100)
    first: Quantity = Field(alias="fromBlock")
    last: Quantity = Field(alias="toBlock")


class RefusalError(Exception):
    """The error response of a method. Messages use geth's wording, on which clients match."""

    def __init__(self, message: str, code: int = FAILED, data: Any = None) -> None:
        super().__init__(message)
        self.code = code
        self.data = data


class _Request(msgspec.Struct):
    method: str
    params: list[Any] | None = None
    id: Any = None


def application(methods: Mapping[str, Callable[..., Any]]) -> web.Application:
    """Return a server for these methods. Coroutines run on the event loop, and plain functions in threads."""
    validating = {name: validate_call(method) for name, method in methods.items()}
    app = web.Application(client_max_size=MAX_BODY_BYTES, middlewares=[_loopback_origins_only])
    app.router.add_post("/", partial(_respond, validating))
    return app


async def _respond(methods: Mapping[str, Callable[..., Any]], http: web.Request) -> web.Response:
    response: dict[str, Any] = {"jsonrpc": "2.0", "id": None}
    try:
        request = _parse(await http.read())
        response["id"] = request.id
        if request.method not in methods:
            raise RefusalError(f"the method {request.method[:80]} does not exist/is not available", METHOD_NOT_FOUND)
        response["result"] = await _call(methods[request.method], request.params or [])
    except RefusalError as error:
        response["error"] = {"code": error.code, "message": str(error), "data": error.data}
    return web.Response(body=msgspec.json.encode(response), content_type="application/json")


def _parse(body: bytes) -> _Request:
    try:
        return msgspec.json.decode(body, type=_Request)
    except msgspec.ValidationError as error:
        raise RefusalError(f"invalid request: {error}", INVALID_REQUEST) from error
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
        raise RefusalError(f"parse error: {error}", PARSE_ERROR) from error


async def _call(method: Callable[..., Any], params: list[Any]) -> Any:
    try:
        if inspect.iscoroutinefunction(method):
            return await method(*params)
        return await asyncio.to_thread(method, *params)
    except ValidationError as error:
        first = error.errors()[0]
        raise RefusalError(f"invalid params: {first['msg']} at {first['loc']}", INVALID_PARAMS) from error
    except (RefusalError, web.HTTPException):
        raise
    except Exception as error:
        log.exception("a request failed")
        raise RefusalError(f"internal error: {type(error).__name__}: {error}", INTERNAL_ERROR) from error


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
