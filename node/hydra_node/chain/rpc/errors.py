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
    """A JSON-RPC endpoint serves a different chain than the one that the network uses."""


class RpcUnavailableError(HydraError):
    """No JSON-RPC endpoint of the chain responded before the deadline. The request may still have taken effect."""


class NoResponseError(HydraError):
    """One attempt at a JSON-RPC request got no valid, up-to-date answer. `RetryPolicy.retry` repeats such an attempt.

    Attributes:
        arrived: False if the endpoint certainly did not process the request.
        timed_out: Whether the endpoint may only have needed more time.
        retry_after: The seconds for which the endpoint asked to be left alone.
    """

    def __init__(self, reason: str, *, arrived: bool = True, timed_out: bool = False, retry_after: float = 0) -> None:
        super().__init__(reason)
        self.arrived = arrived
        self.timed_out = timed_out
        self.retry_after = retry_after


class RpcError(HydraError):
    """An Ethereum node answered a JSON-RPC request with an error, whose `code`, `message` and `data` are attributes."""

    def __init__(self, method: str, error: Any) -> None:
        fields = error if isinstance(error, dict) else {"message": error}
        self.method = method
        self.code = fields.get("code")
        self.message = str(fields.get("message", ""))[:_MAX_MESSAGE]
        self.data = fields.get("data")
        super().__init__(f"the node rejected {method}: {' '.join(self.message.split())[:300]}")

    @property
    def is_verdict(self) -> bool:
        """Whether the call itself is at fault, as in a revert, so that asking another node would not help."""
        executes = self.method in ("eth_call", "eth_estimateGas", "eth_sendRawTransaction")
        return executes and (self.code == REVERTED or self.matches(_VERDICTS))

    def matches(self, phrases: Iterable[str]) -> bool:
        """Return whether the node's error message contains one of the lowercase `phrases`."""
        return any(phrase in self.message.lower() for phrase in phrases)
