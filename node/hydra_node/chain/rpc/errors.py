"""JSON-RPC errors. Their messages never contain endpoint credentials."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

from hydra_node.errors import HydraError


class UnknownEndpointError(HydraError):
    """The URL is not an Ethereum JSON-RPC endpoint."""


class WrongChainError(HydraError):
    """The endpoint serves a different chain than expected."""


class RpcUnavailableError(HydraError):
    """No endpoint responded before the deadline. The request may still have taken effect."""


class RpcError(HydraError):
    """A JSON-RPC error response, with the node's `code`, `message` and `data`."""

    def __init__(self, method: str, error: Any) -> None:
        fields = error if isinstance(error, dict) else {"message": error}
        self.method = method
        self.code = fields.get("code")
        self.message = str(fields.get("message", ""))
        self.data = fields.get("data")
        super().__init__(f"the node rejected {method}: {' '.join(self.message.split())[:300]}")

    def matches(self, phrases: Iterable[str]) -> bool:
        """Return whether the message contains one of the lowercase phrases; most errors have no distinct code."""
        return any(phrase in self.message.lower() for phrase in phrases)
