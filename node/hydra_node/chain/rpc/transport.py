"""Send one JSON-RPC request, and check its response. `http_connection` or `host_connection` carries the bytes.

The body decides what a response means, because providers send the same JSON-RPC error under many HTTP statuses.
"""

import itertools
import json
from abc import ABC, abstractmethod
from http import HTTPStatus
from typing import Any

import msgspec

from hydra_node.chain.rpc.errors import NoResponseError, RpcError
from hydra_node.chain.rpc.schema import parse_result
from hydra_node.system.schema import count_json_values

MAX_RESPONSE_BYTES = 6 * 2**20
"""The largest JSON-RPC response that is accepted over HTTP, in bytes.

It fits the receipt of a transaction that spends 2^24 gas on logging 2 MiB of data, which hex encoding doubles. If the
logs of a range of blocks exceed the limit, they are requested in shorter ranges.
"""
MAX_JSON_VALUES = 80_000
"""The most JSON values that a JSON-RPC response may contain, which is enough for 4,000 contract logs.

Parsing JSON holds Python's global interpreter lock, so a huge response would stall the event loop even from a thread.
"""
MIN_BYTES_PER_SECOND = 20_000
IDLE_CONNECTIONS = 4


class RpcEndpoint(ABC):
    """The base class of a single JSON-RPC server of a chain, which validates its responses. Thread-safe.

    `name` identifies the server in error messages.
    """

    max_json_values = MAX_JSON_VALUES

    def __init__(self, name: str) -> None:
        self.name = name
        self._ids = itertools.count(1)

    def attempt(self, method: str, params: Any, timeout: float) -> Any:
        """Send one JSON-RPC request, without any retry, and return its validated result.

        A large response gets more than `timeout` seconds.

        Raises:
            RpcError: The response is a JSON-RPC error.
            NoResponseError: There was no well-formed answer to this very request.
        """
        request: dict[Any, Any] = {"jsonrpc": "2.0", "id": next(self._ids), "method": method, "params": params}
        status, body = self._post(json.dumps(request, default=lambda data: f"0x{bytes.hex(data)}"), timeout)
        response = _parse_object(body, self.max_json_values)
        # A proxy that has not read the request cannot repeat its ID.
        if response.get("error") and response.get("id") in (request["id"], None):
            raise RpcError(method, response["error"])
        if status != HTTPStatus.OK:
            raise NoResponseError(f"HTTP status {status}")
        if "result" not in response:
            raise NoResponseError("the response is not JSON-RPC")
        if response.get("id") != request["id"]:
            raise NoResponseError("the response belongs to another request")
        try:
            parse_result(method, params, response["result"])
        except msgspec.ValidationError as error:
            raise NoResponseError(f"malformed result of {method}: {error}") from None
        return response["result"]

    @abstractmethod
    def _post(self, body: str, timeout: float) -> tuple[int, bytes]:
        """Send a request, and return the response's HTTP status and body. Raises NoResponseError."""


def _parse_object(body: bytes, max_values: int) -> dict[str, Any]:
    """Return the JSON object in a body, or an empty one. Error messages are not always valid UTF-8.

    Raises:
        NoResponseError: The body has too many values. An empty list takes 3 bytes there, and 60 bytes of memory.
    """
    if count_json_values(body) > max_values:
        raise NoResponseError(f"the response exceeds {max_values} values")
    try:
        # Long integers are slow to convert. A function in Python lets other threads run between two of them.
        parsed = json.loads(body.decode(errors="replace"), parse_int=lambda digits: int(digits))  # noqa: PLW0108
    except ValueError, RecursionError:
        return {}
    return parsed if isinstance(parsed, dict) else {}
