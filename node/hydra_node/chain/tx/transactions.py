"""The types of a contract call and of its receipt, and the errors with which sending a transaction can fail."""

from collections.abc import Callable
from contextvars import ContextVar
from dataclasses import dataclass, field

from eth_utils.address import to_checksum_address

from hydra_node.chain.amounts import format_coin
from hydra_node.chain.bindings.base import ContractEvent
from hydra_node.chain.finality import HOSTED_CHAIN, LOCAL_CHAINS
from hydra_node.chain.rpc.errors import RpcUnavailableError
from hydra_node.chain.tx.fees import DEFAULT_MAX_FEE
from hydra_node.errors import HydraError

TIMEOUT = 120.0
is_abandoned: ContextVar[Callable[[], bool]] = ContextVar("is_abandoned", default=lambda: False)
"""Holds a function that returns whether the asyncio task on whose behalf this thread runs has been canceled.

Canceling a task does not stop its threads, so `Sender` calls the function, and signs no new transaction if it is True.
"""


class TransactionRejectedError(HydraError):
    """A contract call could not be sent as a transaction. Nothing was signed, so it is safe to try again."""


def funding_remedy(chain_id: int, address: str, lacking: str, amount: str = "") -> str:
    """Return advice for an error message on how the account `address` can get more funds on this kind of chain.

    Args:
        chain_id: The chain, which tells whether to ask a host, a devnet's operator or a faucet.
        address: The account.
        lacking: What it lacks, such as "USDC" or "ether for gas".
        amount: The formatted amount of tokens that it needs, if that is known.
    """
    if chain_id == HOSTED_CHAIN:
        quoted = f'"{amount}"' if amount else "AMOUNT"
        return f"ask the host to run: hydra-node transfer {quoted} --to {address}"
    if chain_id in LOCAL_CHAINS:
        option = f' --amount "{amount}"' if amount else ""
        return f"send it {lacking}; the devnet's operator can run: hydra-node devnet fund {address}{option}"
    return f"send {lacking} to {address} on chain {chain_id}, from another wallet or a faucet"


class InsufficientFundsError(TransactionRejectedError):
    """An account has too little of the chain's native coin for a transaction's gas or value. Nothing was signed."""

    def __init__(self, chain_id: int, address: str, title: str) -> None:
        super().__init__(f"{address} cannot pay for {title}", remedy=funding_remedy(chain_id, address, "ether for gas"))


class TransactionStatusUnknownError(RpcUnavailableError):
    """A transaction was signed, but the wait ended before its outcome was known. Repeating the call resumes it."""

    def __init__(self, title: str, reason: str) -> None:
        super().__init__(
            f"{title} was sent and may or may not be mined ({reason})",
            remedy="rerun the command to resume it, which does not send it twice; see also hydra-node tx list",
        )


class UnconfirmedRevertError(TransactionStatusUnknownError):
    """A transaction reverted in a block that is not final yet, usually because another account was first.

    A reorganization could still make it succeed. `error_name` is the name of the Solidity error.
    """

    def __init__(self, title: str, reason: str, error_name: str) -> None:
        super().__init__(title, reason)
        self.error_name = error_name


class TransactionReplacedError(HydraError):
    """A signed transaction will never be mined, because it was canceled or another transaction used its nonce."""


class NonceTakenError(TransactionReplacedError):
    """A transaction will never be mined, because another program with the same wallet used its nonce. Send it again."""


class FeeCapError(TransactionRejectedError):
    """A transaction, or the replacement of a stuck one, would cost more in gas than the user's `max_fee` allows."""

    def __init__(self, title: str, cost: int, cap: int) -> None:
        # A cap that fits only this call, such as a cheap approval, would refuse the next one.
        suggested = max(2 * cost, DEFAULT_MAX_FEE)
        super().__init__(
            f"{title} could cost {format_coin(cost, 'up')} in fees",
            expected=f"at most {format_coin(cap)}",
            remedy="wait for cheaper gas; or, if you trust the endpoint's price, raise the cap and start again: "
            f'hydra-node config set max_fee "{format_coin(suggested, "up")}"',
        )


@dataclass(frozen=True, slots=True)
class ContractCall:
    """An encoded contract call that is not signed yet, ready to be sent as a transaction.

    Attributes:
        title: The call's name in errors, such as "JobEscrow.claim".
        address: The recipient, or None to create a contract.
        data: The calldata.
        value: The wei of the native coin to send along.
        gas: The lowest gas limit to use, or None to estimate it.
    """

    title: str
    address: str | None
    data: bytes = field(repr=False)
    value: int = 0
    gas: int | None = None

    def fields(self) -> dict[str, object]:
        """Return the recipient, data and value as the fields of a transaction."""
        recipient = {} if self.address is None else {"to": to_checksum_address(self.address)}
        return {**recipient, "data": self.data, "value": self.value}


@dataclass(frozen=True, slots=True)
class Receipt:
    """The result of a transaction that was mined and succeeded.

    Attributes:
        tx_hash: The transaction's hash.
        block: The number of its block.
        block_hash: The hash of that block.
        timestamp: The time of that block, in seconds.
        contract: The address of the contract that it created, if any.
        events: The decoded events that it emitted from Hydra's contracts.
    """

    tx_hash: bytes
    block: int
    block_hash: bytes
    timestamp: int
    contract: str | None
    events: tuple[ContractEvent, ...]

    def event[E: ContractEvent](self, kind: type[E]) -> E:
        """Return the first event of the class `kind` in the transaction. Raises `HydraError` if there is none."""
        for event in self.events:
            if isinstance(event, kind):
                return event
        raise HydraError(f"transaction 0x{self.tx_hash.hex()} did not emit {kind.__name__}")
