"""What a member may ask of a hosted chain, and how much of the host's time it gets.

Gas does not bound py-evm's time: a block's worth of one precompile takes it many minutes. So members cannot choose what
code runs. They can call Hydra's contracts and transfer ether, and nothing else.
"""

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

from eth_utils.address import to_canonical_address, to_checksum_address

from hydra_node.chain.abi.codec import encode_call
from hydra_node.chain.deployment import Deployment
from hydra_node.chain.enums import Role
from hydra_node.chain.events.logs import CHUNK_BLOCKS
from hydra_node.devnet.embedded.api import BlockTag, EthApi, decode_transaction
from hydra_node.devnet.jsonrpc import INVALID_PARAMS, Data, LogFilter, RefusalError, SimulatedCall
from hydra_node.hosting.members import HostService, MemberBook

Methods = dict[str, Callable[..., Any]]
MAX_GAS = 5_000_000
"""Several times what any call of a trainer, a sponsor or a contributor needs."""
MAX_CALL_BYTES = 40 << 10
MAX_PENDING = 64
"""The most transactions that one account may have waiting, so that it cannot fill the pool."""
GAS_PER_SECOND = 1_000_000
"""About what py-evm executes."""
TIME_SHARE = 0.25
BURST_SECONDS = 30.0
FORWARDED = (
    *("net_version", "eth_chainId", "eth_blockNumber", "eth_gasPrice", "eth_maxPriorityFeePerGas"),
    *("eth_getBalance", "eth_getCode", "eth_getTransactionCount", "eth_getBlockByHash", "eth_getBlockByNumber"),
    *("eth_getTransactionByHash", "eth_getTransactionReceipt"),
)
"""Methods whose parameters pass unchanged."""
_SIMPLE_TRANSACTION_TYPES = (None, 1, 2)  # type 4 would give an account code
_SELECTOR_AND_FIRST_WORD = 36


@dataclass(slots=True)
class TimeBudget:
    """A token bucket for the seconds that the host spends on one member. Times are monotonic seconds."""

    repaid_at: float = 0.0

    def charge(self, seconds: float, now: float) -> None:
        self.repaid_at = max(self.repaid_at, now) + seconds / TIME_SHARE

    def delay(self, now: float) -> float:
        """Return how long the member's next request must wait."""
        return max(0.0, self.repaid_at - now - BURST_SECONDS / TIME_SHARE)


class MemberApi:
    """The chain as one member sees it.

    Args:
        chain: The API that all members share, with a limit of `MAX_GAS`.
        deployment: The contracts that may be called.
        book: Returns the current members.
        charge: Receives the seconds that a transaction may take when it is mined.
    """

    def __init__(
        self, chain: EthApi, deployment: Deployment, book: Callable[[], MemberBook], charge: Callable[[float], None]
    ) -> None:
        self._chain = chain
        self._unrestricted = chain.methods()
        self._deployment = deployment
        self._book = book
        self._charge = charge

    def methods(self) -> Methods:
        forwarded = {name: self._unrestricted[name] for name in FORWARDED}
        return forwarded | {
            "eth_call": self._call,
            "eth_estimateGas": self._estimate_gas,
            "eth_sendRawTransaction": self._send,
            "eth_getLogs": self._logs,
        }

    def _call(self, message: SimulatedCall, tag: BlockTag = "latest") -> Any:
        check_call(self._deployment, message.to or b"", message.payload)
        return self._unrestricted["eth_call"](message, tag)

    async def _estimate_gas(self, message: SimulatedCall, tag: BlockTag = "latest") -> Any:
        check_call(self._deployment, message.to or b"", message.payload)
        return await self._unrestricted["eth_estimateGas"](message, tag)

    def _send(self, raw: Data) -> str:
        if len(raw) > 2 * MAX_CALL_BYTES:  # decoding a long access list takes seconds
            raise RefusalError(f"oversized data: a transaction may have at most {2 * MAX_CALL_BYTES} bytes")
        transaction = decode_transaction(raw)
        if transaction.type_id not in _SIMPLE_TRANSACTION_TYPES:
            raise _forbidden("accepts only transactions of types 0, 1 and 2")
        check_call(self._deployment, transaction.to, transaction.data)
        # Otherwise, a member could fund any number of trainers, or relay for an account that was removed.
        sender = to_checksum_address(transaction.sender)
        if not any(each.account == sender and each.name != HostService.VALIDATOR for each in self._book().current):
            raise _forbidden("accepts transactions only from the wallets that have joined it")
        if (
            transaction.nonce
            >= int(self._unrestricted["eth_getTransactionCount"](transaction.sender), 16) + MAX_PENDING
        ):
            raise RefusalError("txpool is full for this account")
        transaction_hash = self._chain.submit(transaction)
        self._charge(transaction.gas / GAS_PER_SECOND)
        return transaction_hash

    def _logs(self, query: LogFilter) -> Any:
        if not 0 <= query.last - query.first < CHUNK_BLOCKS:
            raise RefusalError(f"invalid params: a filter must span 1 to {CHUNK_BLOCKS} blocks", INVALID_PARAMS)
        return self._unrestricted["eth_getLogs"](query)


def check_call(deployment: Deployment, recipient: bytes, data: bytes) -> None:
    """Raise RefusalError unless a member may send `data` to the `recipient`, which is empty for a new contract."""
    contracts = {to_canonical_address(address) for address in deployment.addresses.values()}
    if not recipient or (data and recipient not in contracts):
        raise _forbidden("runs only Hydra's contracts")
    if len(data) > MAX_CALL_BYTES:
        raise RefusalError(f"oversized data: a call may have at most {MAX_CALL_BYTES} bytes of data")
    # Credits are free, and a second validator could outvote the host's, or stall every job by being absent.
    validator_stake = encode_call("StakeManager", "stake", (Role.VALIDATOR, 0))[:_SELECTOR_AND_FIRST_WORD]
    if data.startswith(validator_stake):
        raise _forbidden("has no validator but its host's")


def _forbidden(rule: str) -> RefusalError:
    """Return an error in the words by which clients tell a final refusal from an outage."""
    return RefusalError(f"EVM error: a hosted network {rule}")
