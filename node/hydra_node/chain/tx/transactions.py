"""The stages of a transaction (ContractCall -> Simulated -> Sent -> Receipt) and their errors."""

from __future__ import annotations

from dataclasses import dataclass, field

from hydra_node.chain.events.base import E, Event
from hydra_node.chain.rpc.errors import RpcUnavailableError
from hydra_node.errors import HydraError

TIMEOUT = 120.0


class TransactionRejectedError(HydraError):
    """The node rejected the transaction."""


class InsufficientFundsError(TransactionRejectedError):
    """The account cannot pay for the gas (or the value) of the transaction."""


class TransactionTimeoutError(HydraError):
    """The transaction was not mined in time but still may be. Pass `sent` to `Sender.wait` to keep waiting."""

    def __init__(self, sent: Sent, timeout: float) -> None:
        self.sent = sent
        super().__init__(
            f"{sent.simulated.call.title} was sent but not mined within {timeout:g} s "
            f"(transaction 0x{sent.hashes[-1].hex()})",
            remedy="it may still be mined: rerun the command to resume it; see also hydra-node tx list",
        )


class TransactionStatusUnknownError(RpcUnavailableError):
    """The node stopped responding while a transaction was in flight, so it may or may not be mined."""

    def __init__(self, title: str, number: int, reason: RpcUnavailableError) -> None:
        super().__init__(
            f"{reason.what} while {title} was in flight: it may or may not be mined",
            remedy="once the node responds, rerun the command to resume it; see also hydra-node tx list",
        )


class TransactionReplacedError(HydraError):
    """The transaction will never be mined: it was canceled, or another one used its nonce."""


class NotPendingError(HydraError):
    """Only a pending transaction can be bumped or canceled."""


class FeeTooLowError(HydraError):
    """Replacing a stuck transaction would exceed the fee cap."""


class EventMissingError(HydraError):
    """A transaction did not emit the expected event."""


@dataclass(frozen=True, slots=True)
class ContractCall:
    """An unsigned call, named `title` in errors (for example, JobEscrow.open).

    An `address` of None creates a contract. `value` is in wei of the native coin. Setting `gas` skips estimation.
    """

    title: str
    address: str | None
    data: bytes = field(repr=False)
    value: int = 0
    gas: int | None = None


@dataclass(frozen=True, slots=True)
class Simulated:
    """A successfully simulated call with its return data, gas limit and outbox entry `number`, if any."""

    call: ContractCall
    result: bytes
    gas: int
    number: int | None = None


@dataclass(frozen=True, slots=True)
class Sent:
    """A broadcast transaction with its outbox entry `number` and one hash per attempt, oldest first."""

    simulated: Simulated
    number: int
    nonce: int
    hashes: tuple[bytes, ...]


@dataclass(frozen=True, slots=True)
class Receipt:
    """A mined, successful transaction. `contract` is the address it created, if any; `timestamp` is chain time."""

    tx_hash: bytes
    block: int
    block_hash: bytes
    tx_index: int
    timestamp: int
    gas_used: int
    contract: str | None
    events: tuple[Event, ...]

    def event(self, kind: type[E]) -> E:
        """Return the first event of this class. Raises `EventMissingError`."""
        for event in self.events:
            if isinstance(event, kind):
                return event
        seen = ", ".join(type(event).__name__ for event in self.events) or "none"
        raise EventMissingError(
            f"transaction 0x{self.tx_hash.hex()} did not emit {kind.__name__}",
            expected=f"that event; it emitted {seen}",
        )
