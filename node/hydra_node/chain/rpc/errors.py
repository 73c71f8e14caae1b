"""JSON-RPC errors. Their messages never contain endpoint credentials."""

from collections.abc import Iterable
from typing import Any

from hydra_node.errors import HydraError

REVERTED = 3
_MAX_MESSAGE = 2**16
INSUFFICIENT_FUNDS = ("insufficient funds", "insufficient balance", "enough funds", "enough balance", "outoffunds")
# The ways in which a transaction can fail are few and fixed by the protocol, unlike those of an endpoint.
_VERDICTS = (
    *INSUFFICIENT_FUNDS,
    *("revert", "vm exception", "vm execution error", "evm error", "invalid opcode", "invalid jump"),
    *("out of gas", "intrinsic gas", "gas required exceeds", "gas limit", "code size", "oversized data"),
)


class WrongChainError(HydraError):
    """The endpoint serves a different chain than expected."""


class RpcUnavailableError(HydraError):
    """No endpoint responded before the deadline. The request may still have taken effect."""


class NoResponseError(HydraError):
    """One attempt brought no well-formed, current and definite answer. `Outages.retry` repeats it.

    Attributes:
        arrived: False if the endpoint certainly did not process the request.
        timed_out: Whether the endpoint may only have needed more time.
        retry_after: Seconds for which the endpoint asked to be left alone.
    """

    def __init__(self, reason: str, *, arrived: bool = True, timed_out: bool = False, retry_after: float = 0) -> None:
        super().__init__(reason)
        self.arrived = arrived
        self.timed_out = timed_out
        self.retry_after = retry_after


class RpcError(HydraError):
    """A JSON-RPC error response, with the node's `code`, `message` and `data`."""

    def __init__(self, method: str, error: Any) -> None:
        fields = error if isinstance(error, dict) else {"message": error}
        self.method = method
        self.code = fields.get("code")
        self.message = str(fields.get("message", ""))[:_MAX_MESSAGE]
        self.data = fields.get("data")
        super().__init__(f"the node rejected {method}: {' '.join(self.message.split())[:300]}")

    @property
    def is_verdict(self) -> bool:
        """Whether the node found fault with a call or transaction itself, so that any other node would too."""
        executes = self.method in ("eth_call", "eth_estimateGas", "eth_sendRawTransaction")
        return executes and (self.code == REVERTED or self.matches(_VERDICTS))

    def matches(self, phrases: Iterable[str]) -> bool:
        """Return whether the message contains one of the lowercase phrases; most errors have no distinct code."""
        return any(phrase in self.message.lower() for phrase in phrases)
