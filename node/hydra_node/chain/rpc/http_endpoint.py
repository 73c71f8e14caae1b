"""One address of a chain's JSON-RPC, asked once at a time over HTTP, with the failures named."""

from __future__ import annotations

import itertools
import threading
from typing import Any
from urllib.parse import SplitResult, urlsplit

import requests

from hydra_node.errors import HydraError

_BUSY_STATUS = frozenset({429, 500, 502, 503, 504})
_BUSY_CODES = frozenset({429, -32005, -32097})  # JSON-RPC's own ways of saying "too many requests"
_LOOPBACK = frozenset({"localhost", "127.0.0.1", "::1"})

Response = dict[str, Any]
"""JSON-RPC's object with a `result` or an `error`."""


class UnknownEndpointError(HydraError):
    """The address is no JSON-RPC endpoint of a chain."""


class NoResponseError(Exception):
    """One attempt failed in a way that another may not. `reason` is for people; with `arrived` False the endpoint has
    certainly not acted on the request."""

    def __init__(self, reason: str, *, arrived: bool = True) -> None:
        super().__init__(reason)
        self.reason = reason
        self.arrived = arrived


class HttpEndpoint:
    """Posts JSON-RPC to one address, one attempt a request, each with its own time limit. Thread-safe.

    Raises `UnknownEndpointError` for a URL that cannot be one.
    """

    def __init__(self, url: str) -> None:
        parts = _parts(url)
        if parts is None or parts.scheme not in {"http", "https"} or not parts.hostname:
            raise UnknownEndpointError(
                f"{shown(url)!r} is no address of a chain", expected='one like "http://127.0.0.1:8545"'
            )
        self.name = shown(url)
        self._url = url
        self._host = parts.hostname
        self._numbers = itertools.count()
        self._thread = threading.local()

    def attempt(self, method: str, params: list[Any], timeout: float) -> Response:
        """The response, after at most about `timeout` seconds of silence. Raises `NoResponseError`, `UnknownEndpointError`."""
        request = {"jsonrpc": "2.0", "id": next(self._numbers), "method": method, "params": params}
        try:
            answer = self._session.post(self._url, json=request, timeout=timeout)
            answer.raise_for_status()
        except requests.RequestException as error:
            raise self._no_answer(error) from None
        try:
            response = answer.json()
        except ValueError:
            if _is_cut_short(answer.content):
                raise NoResponseError("the answer was cut short") from None
            raise self._no_json_rpc() from None
        if not isinstance(response, dict) or ("error" not in response and "result" not in response):
            raise self._no_json_rpc()
        if _is_busy(method, response):
            raise NoResponseError("it is asked too often", arrived=False)
        return response

    @property
    def _session(self) -> requests.Session:
        """This thread's connection, which stays open between requests."""
        session: requests.Session | None = getattr(self._thread, "session", None)
        if session is None:
            session = self._thread.session = requests.Session()
            # A proxy that the environment names is not for this machine.
            session.trust_env = self._host not in _LOOPBACK
        return session

    def _no_answer(self, error: requests.RequestException) -> NoResponseError:
        """Why the request is worth repeating. Raises `UnknownEndpointError` when it is not."""
        if isinstance(error, requests.HTTPError) and error.response is not None:
            status = error.response.status_code
            if status in _BUSY_STATUS:
                return NoResponseError(f"HTTP status {status}", arrived=status != 429)
            raise UnknownEndpointError(f"{self.name} answers with HTTP status {status}", expected="a JSON-RPC endpoint")
        if isinstance(error, requests.exceptions.InvalidURL):
            raise self._no_json_rpc()
        if isinstance(error, requests.Timeout):
            return NoResponseError("timeout")
        if "NameResolutionError" in repr(error):
            raise UnknownEndpointError(f"no machine is known as {self._host!r}", remedy="check the address")
        refused = "NewConnectionError" in repr(error)
        return NoResponseError("connection refused" if refused else "connection lost", arrived=not refused)

    def _no_json_rpc(self) -> UnknownEndpointError:
        return UnknownEndpointError(f"{self.name} does not speak JSON-RPC", remedy="check the address of the chain")


def shown(url: str) -> str:
    """The address without what may be secret in it: credentials, the path with an access key, the query."""
    if not set(url) & set("@/?#"):
        return url[:80]
    parts = _parts(url)
    if parts is None or not parts.netloc:
        return "(an address that is not shown, since it may hold a key)"
    return f"{parts.scheme}://{parts.netloc.rpartition('@')[2]}"


def _parts(url: str) -> SplitResult | None:
    """The parts of a URL, or None when it is malformed: a port beyond 65535, a bracket that is never closed."""
    try:
        parts = urlsplit(url)
        _ = parts.port
    except ValueError:
        return None
    return parts


def _is_cut_short(answer: bytes) -> bool:
    """Whether the bytes are the beginning of a JSON object: a web page or another protocol begins otherwise."""
    return answer.lstrip()[:1] == b"{" and not answer.rstrip().endswith(b"}")


def _is_busy(method: str, response: Response) -> bool:
    error = response.get("error")
    # For eth_getLogs the same codes mean "too many results", which asking again does not cure.
    return isinstance(error, dict) and error.get("code") in _BUSY_CODES and method != "eth_getLogs"
