"""A JSON-RPC 2.0 server without batches, for the embedded chain of a devnet or of a hosted network.

A method is a function whose annotations, such as `Address`, validate and decode its positional parameters. An
annotation is either `Annotated` with a decoder, which is a function that raises ValueError, or a class with a `decode`
method.
"""

import asyncio
import inspect
import logging
import traceback
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from functools import partial
from typing import Annotated, Any, Self, get_args, get_origin
from urllib.parse import urlsplit

import msgspec
from aiohttp import web
from aiohttp.typedefs import Handler
from eth_typing import Address as AddressBytes

from hydra_node.system.logs import log_refusal
from hydra_node.system.schema import count_json_values

MAX_BODY_BYTES = 512 << 10
MAX_DATA_BYTES = 128 << 10
MAX_JSON_VALUES = 10_000
"""The most JSON values that one JSON-RPC request may contain. For comparison, a query for logs has about 100.

Requests are parsed in the event loop, so a huge one would stall the server.
"""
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


def _bytes(value: object, least: int = 0, most: int = MAX_DATA_BYTES) -> bytes:
    data = bytes.fromhex(_digits(value))
    if not least <= len(data) <= most:
        raise ValueError(f"it has {len(data)} bytes, not {least} to {most}")
    return data


def _address(value: object) -> AddressBytes:
    return AddressBytes(_bytes(value, least=20, most=20))


def quantity(value: object, bits: int = 62) -> int:
    """Decode a JSON-RPC parameter as an unsigned number of at most `bits` bits, from a hex string or an integer.

    Raises:
        ValueError: The value is not such a number.
    """
    number = value if type(value) is int else int(_digits(value), 16)
    if not 0 <= number < 2**bits:
        raise ValueError(f"it is not an unsigned number of {bits} bits")
    return number


Data = Annotated[bytes, _bytes]
Address = Annotated[AddressBytes, _address]
Hash = Annotated[bytes, partial(_bytes, least=32, most=32)]
Quantity = Annotated[int, quantity]


@dataclass(frozen=True)
class SimulatedCall:
    """The contract call that an `eth_call` or `eth_estimateGas` request asks the embedded chain to simulate.

    The caller cannot choose the gas. If `to` is None, the call creates a contract.
    """

    sender: AddressBytes
    to: AddressBytes | None
    value: int
    payload: bytes

    @classmethod
    def decode(cls, value: object) -> Self:
        """Parse the call object of a JSON-RPC request. Raises ValueError if it is malformed."""
        fields = msgspec.convert(value, dict[str, Any])
        data = _bytes(fields.get("data", "0x"))
        return cls(
            sender=_address(fields.get("from", "0x" + "00" * 20)),
            to=None if fields.get("to") is None else _address(fields["to"]),
            value=quantity(fields.get("value", 0), bits=256),
            # Clients differ in whether they name the payload "data" or "input".
            payload=_bytes(fields.get("input", "0x")) or data,
        )


class _EncodedFilter(msgspec.Struct, forbid_unknown_fields=True, rename="camel"):
    address: Annotated[list[str], msgspec.Meta(min_length=1, max_length=100)]
    from_block: int | str
    to_block: int | str


@dataclass(frozen=True)
class LogFilter:
    """The parameter of an `eth_getLogs` request: the contracts' addresses, and the blocks `first` to `last` inclusive.

    Filters by topic are not supported, since Hydra uses none.
    """

    address: list[AddressBytes]
    first: int
    last: int

    @classmethod
    def decode(cls, value: object) -> Self:
        """Parse the filter object of an `eth_getLogs` request. Raises ValueError if it is malformed or unsupported."""
        query = msgspec.convert(value, _EncodedFilter)
        return cls([_address(each) for each in query.address], quantity(query.from_block), quantity(query.to_block))


class RefusalError(Exception):
    """Raised by a method of the embedded chain to answer a JSON-RPC request with an error `message`, `code` and `data`.

    Messages use geth's wording, because clients recognize errors by their text.
    """

    def __init__(self, message: str, code: int = FAILED, data: Any = None) -> None:
        super().__init__(message)
        self.code = code
        self.data = data


class _Request(msgspec.Struct):
    method: str
    params: msgspec.Raw = msgspec.Raw(b"null")
    id: int | Annotated[str, msgspec.Meta(max_length=128)] | None = None


_Scalar = str | int | bool | None
_Params = list[_Scalar | dict[str, _Scalar | float | list[str]]] | None
"""The deepest parameters of any method. Other shapes are refused at their first byte, before they become objects."""


def application(methods: Mapping[str, Callable[..., Any]]) -> web.Application:
    """Return an aiohttp application that serves these JSON-RPC `methods`, which are keyed by name, over HTTP.

    Coroutines run on the event loop, and plain functions in threads.
    """
    app = web.Application(client_max_size=MAX_BODY_BYTES, middlewares=[_loopback_origins_only])
    app.router.add_post("/", partial(_respond_over_http, methods))
    return app


async def _respond_over_http(methods: Mapping[str, Callable[..., Any]], http: web.Request) -> web.Response:
    return web.Response(body=await respond(methods, await http.read()), content_type="application/json")


async def respond(methods: Mapping[str, Callable[..., Any]], body: bytes) -> bytes:
    """Run the JSON-RPC request in `body` with one of the `methods`, and return the encoded result or error response."""
    response: dict[str, Any] = {"jsonrpc": "2.0", "id": None}
    try:
        request = _parse(body)
        response["id"] = request.id
        if request.method not in methods:
            raise RefusalError(f"the method {request.method[:80]} does not exist/is not available", METHOD_NOT_FOUND)
        response["result"] = await _call(methods[request.method], request.params)
    except RefusalError as error:
        response["error"] = {"code": error.code, "message": str(error), "data": error.data}
    return msgspec.json.encode(response)


def _parse(body: bytes) -> _Request:
    if count_json_values(body) > MAX_JSON_VALUES:
        raise RefusalError(f"invalid request: it exceeds {MAX_JSON_VALUES} values", INVALID_REQUEST)
    try:
        return msgspec.json.decode(body, type=_Request)
    except msgspec.ValidationError as error:
        raise RefusalError(f"invalid request: {error}", INVALID_REQUEST) from error
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
        log_refusal(log, "refused a request that is not JSON: %s", error)
        raise RefusalError(f"parse error: {error}", PARSE_ERROR) from error


def _arguments(method: Callable[..., Any], params: msgspec.Raw) -> tuple[Any, ...]:
    """Decode a request's parameters by the method's annotations. Raises RefusalError."""
    signature = inspect.signature(method)
    try:
        bound = signature.bind(*msgspec.json.decode(params, type=_Params) or ())
    except (TypeError, ValueError) as error:
        raise RefusalError(f"invalid params: {error}", INVALID_PARAMS) from error
    for name, value in bound.arguments.items():
        try:
            bound.arguments[name] = _decode(value, signature.parameters[name].annotation)
        except ValueError as error:
            raise RefusalError(f"invalid params: {name}: {error}", INVALID_PARAMS) from error
    return bound.args


def _decode(value: object, kind: Any) -> Any:
    if get_origin(kind) is Annotated:
        _, decoder = get_args(kind)
        return decoder(value)
    if hasattr(kind, "decode"):
        return kind.decode(value)
    return msgspec.convert(value, kind)


async def _call(method: Callable[..., Any], params: msgspec.Raw) -> Any:
    arguments = _arguments(method, params)
    try:
        if inspect.iscoroutinefunction(method):
            return await method(*arguments)
        return await asyncio.to_thread(method, *arguments)
    except RefusalError:
        raise
    except Exception as error:
        log_refusal(log, "a request failed: %s", traceback.format_exc(limit=-1))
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
