"""A web3.py provider that retries requests and fails over between HTTP endpoints.

After a refused connection, timeout, 429 or 5xx, a request moves to the next endpoint or is retried with exponential
backoff and jitter. The timeout starts short and grows quickly: a lost request is retried soon, but a slow node is not
flooded with duplicates. With several endpoints, each must pass a health check (chain ID, genesis hash, head block)
before first use and after every failure.

A signed transaction that may have arrived is never retried here, because Ganache executes a duplicate that arrives
while the original is being mined. `Sender` first checks whether the node has it.
"""

from __future__ import annotations

import json
import logging
import random
import threading
import time
from contextvars import ContextVar
from functools import partial
from typing import Any, cast
from urllib.parse import SplitResult, urlsplit

import msgspec
import requests
from eth_abi.codec import ABICodec
from eth_abi.decoding import StringDecoder
from eth_abi.registry import registry
from web3 import HTTPProvider, Web3
from web3.middleware import FormattingMiddlewareBuilder
from web3.providers import BaseProvider, JSONBaseProvider
from web3.types import RPCEndpoint, RPCResponse

from hydra_node.chain.rpc.endpoints import ChainInfo, EndpointPool
from hydra_node.chain.rpc.errors import RpcError, RpcUnavailableError, UnknownEndpointError, WrongChainError
from hydra_node.chain.rpc.schema import RESULTS, parse_result

INITIAL_TIMEOUT = 2.0
INITIAL_BACKOFF = 0.05
MAX_BACKOFF = 2.0
SEND = "eth_sendRawTransaction"
_TIMEOUT_FACTOR = 4.0
_RETRY_STATUSES = frozenset({429, 500, 502, 503, 504})
_RATE_LIMIT_CODES = frozenset({429, -32005, -32097})
_LOOPBACK = frozenset({"localhost", "127.0.0.1", "::1"})
_HEALTH_CHECK = (("eth_chainId", ()), ("eth_getBlockByNumber", ("0x0", False)), ("eth_blockNumber", ()))

log = logging.getLogger(__name__)

# These loggers print URLs, which often contain an API key. They are muted only during this module's requests.
_in_request = ContextVar("in_rpc_request", default=False)
for _name in (HTTPProvider.logger.name, "urllib3.connectionpool", "urllib3.connection"):
    logging.getLogger(_name).addFilter(lambda _record: not _in_request.get())


def create_web3(provider: BaseProvider | None = None) -> Web3:
    """Return a `Web3` without ENS or the default middleware, which add requests. It is offline without a provider."""
    formatters = {method: partial(parse_result, method, ()) for method in RESULTS}
    middleware = FormattingMiddlewareBuilder.build(result_formatters=formatters)
    w3 = Web3(provider or BaseProvider(), middleware=[middleware], ens=cast(Any, None))
    # Solidity does not validate UTF-8, so with strict decoding anyone could emit a log that stops every reader.
    lenient = cast(Any, registry).copy()
    lenient.unregister_decoder("string")
    lenient.register_decoder("string", cast(Any, StringDecoder)(handle_string_errors="backslashreplace"))
    w3.codec = ABICodec(lenient)
    return w3


class NoResponseError(Exception):
    """A retryable failure. If `arrived` is False, the endpoint certainly did not process the request."""

    def __init__(self, reason: str, *, arrived: bool = True) -> None:
        super().__init__(reason)
        self.arrived = arrived


class FailoverProvider(JSONBaseProvider):
    """A thread-safe provider over one or more endpoints. See `Rpc` for the arguments and errors."""

    global_ccip_read_enabled = False  # a contract must not make this process fetch URLs (EIP-3668)

    def __init__(self, url: str, chain_id: int | None, retry_timeout: float, timeout: float) -> None:
        super().__init__()
        urls = dict.fromkeys(part.strip() for part in url.split(",") if part.strip()) or [url]
        self._http = [HttpEndpoint(each) for each in urls]
        self.name = ", ".join(endpoint.name for endpoint in self._http)
        self._retry_timeout = retry_timeout
        self._timeout = timeout
        self._jitter = random.Random()
        self._lock = threading.Lock()
        self._endpoints = EndpointPool.create(len(urls), chain_id)

    def make_request(self, method: str, params: Any) -> RPCResponse:
        """Return the first response. An error response raises `RpcError`, which keeps the node's revert data intact."""
        deadline = time.monotonic() + self._retry_timeout
        backoff = INITIAL_BACKOFF
        timeout = self._timeout if method == SEND else min(INITIAL_TIMEOUT, self._timeout)
        failures: dict[int, Exception] = {}
        while True:
            index = self._select()
            try:
                return {"jsonrpc": "2.0", "id": 0, "result": self._attempt(index, method, params, timeout)}
            except (NoResponseError, UnknownEndpointError) as error:
                failures[index] = error
                if isinstance(error, UnknownEndpointError) and self._all_invalid(failures):
                    raise
                if method == SEND and (isinstance(error, UnknownEndpointError) or error.arrived):
                    raise self._unavailable(failures) from None
            all_in_cooldown = self._endpoints.in_cooldown(self._select(), time.monotonic())
            pause = self._jitter.uniform(backoff / 2, backoff) if all_in_cooldown else 0.0
            if time.monotonic() + pause > deadline:
                raise self._unavailable(failures)
            if pause:
                time.sleep(pause)
                backoff = min(2 * backoff, MAX_BACKOFF)
            timeout = min(_TIMEOUT_FACTOR * timeout, self._timeout)

    def _attempt(self, index: int, method: str, params: Any, timeout: float) -> Any:
        state = self._endpoints.states[index]
        try:
            if len(self._http) > 1 and not state.healthy:
                check_timeout = INITIAL_TIMEOUT * _TIMEOUT_FACTOR ** min(state.failures, 16)
                self._check_health(index, min(check_timeout, self._timeout))
            response = self._http[index].attempt(method, params, timeout)
            _validate(method, params, response)
        except (NoResponseError, UnknownEndpointError):
            with self._lock:
                self._endpoints = self._endpoints.record_failure(index, time.monotonic())
            raise
        head = response.get("result") if method == "eth_blockNumber" else None
        with self._lock:
            self._endpoints = self._endpoints.record_success(index, int(str(head), 0) if head else 0)
        return _unwrap(method, response)

    def _check_health(self, index: int, timeout: float) -> None:
        endpoint = self._http[index]
        try:
            results = [_unwrap(method, endpoint.attempt(method, params, timeout)) for method, params in _HEALTH_CHECK]
            reported = ChainInfo(int(results[0], 16), str(results[1]["hash"]), int(results[2], 16))
        except (NoResponseError, RpcError) as error:
            raise NoResponseError(str(error), arrived=False) from None
        except (TypeError, ValueError, KeyError):
            raise UnknownEndpointError(f"{endpoint.name} does not report which chain it serves") from None
        with self._lock:
            self._endpoints = self._endpoints.record_health_check(index, reported)
            state = self._endpoints.states[index]
        if state.ban_reason:
            log.warning("%s is not used: it %s", endpoint.name, state.ban_reason)
        if not state.healthy:
            raise NoResponseError(f"it {state.ban_reason or 'is too many blocks behind'}", arrived=False)

    def _select(self) -> int:
        index = self._endpoints.select(time.monotonic())
        if index is None:
            first = f"{self._http[0].name} {self._endpoints.states[0].ban_reason}"
            raise WrongChainError(f"every endpoint serves the wrong chain ({first})", remedy="use another URL")
        return index

    def _all_invalid(self, failures: dict[int, Exception]) -> bool:
        return all(
            endpoint.ban_reason is not None or isinstance(failures.get(index), UnknownEndpointError)
            for index, endpoint in enumerate(self._endpoints.states)
        )

    def _unavailable(self, failures: dict[int, Exception]) -> RpcUnavailableError:
        reasons = [str(error) for error in failures.values()]
        if len(self._http) > 1:
            reasons = [f"{self._http[index].name}: {error}" for index, error in failures.items()]
        return RpcUnavailableError(
            f"the chain at {self.name} did not respond within {self._retry_timeout:g} s ({'; '.join(reasons)})",
            remedy="check that the node is running and the URL is correct",
        )


class HttpEndpoint:
    """One URL behind web3.py's `HTTPProvider`, with failures classified as retryable or permanent. Thread-safe."""

    def __init__(self, url: str) -> None:
        self.name = _redact(url)
        parts = _split(url)
        if parts is None or parts.scheme not in {"http", "https"} or not parts.hostname:
            raise UnknownEndpointError(f"invalid RPC URL {self.name!r}", expected='one like "http://127.0.0.1:8545"')
        self._url = url
        self._host = parts.hostname
        self._local = threading.local()

    def attempt(self, method: str, params: Any, timeout: float) -> RPCResponse:
        """Send a request exactly once. Raises `NoResponseError`, `UnknownEndpointError`."""
        if not hasattr(self._local, "session"):
            self._local.session = requests.Session()
            self._local.session.trust_env = self._host not in _LOOPBACK  # ignore HTTP_PROXY for a local chain
        # A provider's timeout is fixed, so each attempt gets its own. The session keeps the connection alive.
        provider = _LenientHTTPProvider(
            self._url, {"timeout": timeout}, self._local.session, exception_retry_configuration=None
        )
        token = _in_request.set(True)
        try:
            response = provider.make_request(RPCEndpoint(method), params)
        except (requests.RequestException, ValueError) as failure:
            raise self._classify(failure) from None
        finally:
            _in_request.reset(token)
        if not isinstance(response, dict) or not response.keys() & {"error", "result"}:
            raise self._not_json_rpc()
        error = response.get("error")
        # For eth_getLogs these codes mean "too many results", which a retry does not fix.
        if isinstance(error, dict) and error.get("code") in _RATE_LIMIT_CODES and method != "eth_getLogs":
            raise NoResponseError("rate limited", arrived=False)
        return response

    def _classify(self, error: Exception) -> Exception:
        if isinstance(error, requests.HTTPError) and error.response is not None:
            status = error.response.status_code
            if status in _RETRY_STATUSES:
                return NoResponseError(f"HTTP status {status}", arrived=status != 429)
            return UnknownEndpointError(f"{self.name} returned HTTP status {status}", expected="a JSON-RPC endpoint")
        if isinstance(error, ValueError):
            body = error.doc.strip() if isinstance(error, json.JSONDecodeError) else ""
            truncated = body.startswith("{") and not body.endswith("}")
            return NoResponseError("truncated response") if truncated else self._not_json_rpc()
        if isinstance(error, requests.Timeout):
            return NoResponseError("timeout")
        if "NameResolutionError" in repr(error):
            return UnknownEndpointError(f"cannot resolve host {self._host!r}", remedy="check the RPC URL")
        refused = "NewConnectionError" in repr(error)
        return NoResponseError("connection refused" if refused else "connection lost", arrived=not refused)

    def _not_json_rpc(self) -> UnknownEndpointError:
        return UnknownEndpointError(f"{self.name} is not a JSON-RPC endpoint", remedy="check the RPC URL")


class _LenientHTTPProvider(HTTPProvider):
    @staticmethod
    def decode_rpc_response(raw_response: bytes) -> RPCResponse:
        # Error messages and truncated bodies may be invalid UTF-8, which does not make the endpoint unusable.
        return cast(RPCResponse, json.loads(raw_response.decode(errors="replace")))


def _validate(method: str, params: Any, response: RPCResponse) -> None:
    if response.get("error") is None:
        try:
            parse_result(method, params, response.get("result"))
        except msgspec.ValidationError as error:
            raise NoResponseError(f"malformed result of {method}: {error}") from None


def _unwrap(method: str, response: RPCResponse) -> Any:
    if response.get("error") is not None:
        raise RpcError(method, response["error"])
    return response.get("result")


def _redact(url: str) -> str:
    """Return the URL without credentials, path and query, any of which may be secret."""
    if not set(url) & set("@/?#"):
        return url[:80]
    parts = _split(url)
    return f"{parts.scheme}://{parts.netloc.rpartition('@')[2]}" if parts and parts.netloc else "(redacted URL)"


def _split(url: str) -> SplitResult | None:
    try:
        parts = urlsplit(url)
        _ = parts.port  # validates the range
    except ValueError:
        return None
    return parts
