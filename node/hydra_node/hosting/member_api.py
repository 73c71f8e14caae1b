"""What a member may ask of a hosted chain, and how much of the host's time and disk it gets.

Gas does not bound py-evm's time: a block's worth of one precompile takes it many minutes. So members cannot choose what
code runs. They can call Hydra's contracts and transfer ether, and nothing else.
"""

import functools
import threading
import time
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any

import msgspec
from eth.abc import SignedTransactionAPI
from eth_utils.abi import function_abi_to_4byte_selector
from eth_utils.address import to_canonical_address, to_checksum_address
from rlp.codec import DecodingError, consume_length_prefix  # type: ignore[import-untyped]  # it ships no types

from hydra_node.chain.abi import artifacts
from hydra_node.chain.abi.codec import encode_call
from hydra_node.chain.deployment import Deployment
from hydra_node.chain.embedded.api import BlockTag, EthApi, decode_transaction
from hydra_node.chain.embedded.jsonrpc import INVALID_PARAMS, Data, LogFilter, RefusalError, SimulatedCall
from hydra_node.chain.enums import Role
from hydra_node.chain.events.logs import CHUNK_BLOCKS
from hydra_node.chain.rpc.greeting import STANDING, MemberStanding
from hydra_node.hosting.members import HostService, MemberBook

Methods = dict[str, Callable[..., Any]]
MAX_GAS = 5_000_000
"""The most gas that one call or transaction of a member may use on a hosted chain.

It is several times what any call of a trainer, a sponsor or a contributor needs.
"""
MAX_CALL_BYTES = 40 << 10
MAX_PENDING = 64
"""The most transactions that one account may have waiting, so that it cannot fill the pool."""
MAX_SIMULATIONS = 2
"""The most `eth_call` and `eth_estimateGas` requests that a hosted chain runs at once for all members together.

They compete for Python's GIL with the mining of blocks and with the validator's requests. A budget for each member is
not enough to protect that work, since one person can join with many wallets.
"""
GAS_PER_SECOND = 1_000_000
"""About how much gas py-evm executes in a second. It converts a transaction's gas into time in a member's budget."""
REQUEST_SECONDS = 0.001
"""The processor time that a member's budget is charged for each JSON-RPC request, besides the time of its method."""
BYTES_PER_SECOND = 10_000_000
"""The rate at which the bytes of a member's requests and responses are charged to its budget of processor time.

It is about the speed at which the costliest request is decoded, and the costliest response is encoded.
"""
STORED_BYTES = 10_000
"""The disk space that a member's budget is charged for each transaction, besides the transaction's own bytes.

It is about what else a transaction adds to the chain's database.
"""
FORWARDED = (
    *("net_version", "eth_chainId", "eth_blockNumber", "eth_gasPrice", "eth_maxPriorityFeePerGas"),
    *("eth_getBalance", "eth_getCode", "eth_getTransactionCount", "eth_getBlockByHash", "eth_getBlockByNumber"),
    *("eth_getTransactionByHash", "eth_getTransactionReceipt"),
)
"""The read-only JSON-RPC methods for which a member's parameters are passed to the hosted chain unchanged."""
_SIMPLE_TRANSACTION_TYPES = (None, 1, 2)  # type 4 would give an account code
_SELECTOR_AND_FIRST_WORD = 36
_MAX_PRECOMPILE = 0xFFFF
_MAX_TRANSACTION_FIELDS = 14
_FIRST_RLP_BYTE = b"\x80"  # a smaller first byte is the type of a transaction
_OPENINGS = tuple(
    function_abi_to_4byte_selector(artifacts.load(contract).function(function))
    for contract, function in (("TrainingRegistry", "openTraining"), ("SubmissionRegistry", "openCampaign"))
)
"""How the calls begin that open a job or campaign. No contract makes such a call for somebody else."""
_JOIN = function_abi_to_4byte_selector(artifacts.load("TrainingRegistry").function("join"))
"""How the call begins with which a wallet applies to train in a job. Nobody gets a seat without having made it."""
_simulating = threading.Semaphore(MAX_SIMULATIONS)


@dataclass(slots=True)
class TokenBucket:
    """A rate limit that allows `rate` units each second on average, and up to `burst` at once.

    Use is charged afterward, and may overdraw the bucket. Times are monotonic seconds.
    """

    rate: float
    burst: float
    repaid_at: float = 0.0

    def charge(self, amount: float, now: float) -> None:
        """Record that `amount` units were used at the time `now`."""
        self.repaid_at = max(self.repaid_at, now) + amount / self.rate

    def delay(self, now: float) -> float:
        """Return the seconds to wait until the rate limit allows further use, or 0 if it does now."""
        return max(0.0, self.repaid_at - now - self.burst / self.rate)


@dataclass(frozen=True, slots=True)
class MemberBudget:
    """One member's share of the resources of a hosted network's host.

    Attributes:
        seconds: The processor time for its requests, which is a quarter of a core.
        disk: The bytes for its transactions, which suffice for about 2,000 a day.
    """

    seconds: TokenBucket = field(default_factory=lambda: TokenBucket(rate=0.25, burst=30.0))
    disk: TokenBucket = field(default_factory=lambda: TokenBucket(rate=20e6 / 86_400, burst=20e6))

    def is_used_up(self, now: float) -> bool:
        """Return whether the member has exceeded its share of the host's time or disk, and is being slowed down."""
        return bool(self.seconds.delay(now) or self.disk.delay(now))


class MemberApi:
    """The JSON-RPC methods that one member of a hosted network may call on its chain, with their checks and costs.

    Args:
        chain: The unrestricted API that all members share, with a limit of `MAX_GAS`.
        deployment: The contracts that may be called.
        book: Returns the current member list.
        budget: The member's share of the host's resources, or None for one of the host's own services.
    """

    def __init__(
        self, chain: EthApi, deployment: Deployment, book: Callable[[], MemberBook], budget: MemberBudget | None
    ) -> None:
        self._chain = chain
        self._unrestricted = chain.methods()
        self._deployment = deployment
        self._book = book
        self._budget = budget

    def methods(self) -> Methods:
        """Return the JSON-RPC handlers by method name. Each charges its processor time to the member's budget."""
        methods = {name: self._unrestricted[name] for name in FORWARDED}
        methods |= {
            "eth_call": self._call,
            "eth_estimateGas": self._estimate_gas,
            "eth_sendRawTransaction": self._send,
            "eth_getLogs": self._logs,
            STANDING: self._standing,
        }
        return {name: self._charged(method) for name, method in methods.items()}

    def _charged(self, method: Callable[..., Any]) -> Callable[..., Any]:
        """Charge a method's own time. By the wall clock, a member would also pay for waiting behind a flood."""

        @functools.wraps(method)
        def charged(*arguments: Any) -> Any:
            began = time.thread_time()
            try:
                return method(*arguments)
            finally:
                if self._budget is not None:
                    self._budget.seconds.charge(time.thread_time() - began, time.monotonic())

        return charged

    def _call(self, message: SimulatedCall, tag: BlockTag = "latest") -> Any:
        check_call(self._deployment, message.to or b"", message.payload)
        with _simulating:
            return self._unrestricted["eth_call"](message, tag)

    def _estimate_gas(self, message: SimulatedCall, tag: BlockTag = "latest") -> Any:
        check_call(self._deployment, message.to or b"", message.payload)
        self._check_permission(message.sender, message.payload)  # so that a client learns it before it signs
        with _simulating:
            return self._chain.estimate_gas(message, tag)

    def _standing(self, account: str) -> Any:
        member, owner = self._book().with_account(account), self._book().owner
        may_sponsor = member is not None and member.may_sponsor
        is_confirmed = member is not None and member.is_confirmed
        return msgspec.to_builtins(
            MemberStanding(may_sponsor, member.name if member else "", owner.name if owner else "", is_confirmed)
        )

    def _check_permission(self, sender: bytes, data: bytes) -> None:
        """Raise RefusalError if a call opens a job or campaign, or joins a job, without the permission of the host.

        The account that signs decides, and not the connection, since one member can pass on another's transaction.
        """
        if data.startswith(_OPENINGS):
            member = self._book().with_account(to_checksum_address(sender))
            if member is None or not member.may_sponsor:
                raise _forbidden("takes jobs and campaigns only from members whom its host allows: ask the host")
        elif data.startswith(_JOIN):
            member = self._book().with_account(to_checksum_address(sender))
            if member is None or not member.is_confirmed:
                raise _forbidden("lets only computers train that its organizer has confirmed: ask the organizer")

    def _send(self, raw: Data) -> str:
        check_transaction_shape(raw)
        transaction = decode_transaction(raw)
        if transaction.type_id not in _SIMPLE_TRANSACTION_TYPES:
            raise _forbidden("accepts only transactions of types 0, 1 and 2")
        check_call(self._deployment, transaction.to, transaction.data)
        # Otherwise, a member could fund any number of trainers, or relay for an account that was removed.
        sender = self._book().with_account(to_checksum_address(transaction.sender))
        if sender is None or sender.name == HostService.VALIDATOR:
            raise _forbidden("accepts transactions only from the wallets that have joined it")
        self._check_permission(transaction.sender, transaction.data)
        self._check_room(transaction)
        transaction_hash = self._chain.submit(transaction)
        if self._budget is not None:
            self._budget.seconds.charge(transaction.gas / GAS_PER_SECOND, time.monotonic())
            self._budget.disk.charge(STORED_BYTES + len(raw), time.monotonic())
        return transaction_hash

    def _check_room(self, transaction: SignedTransactionAPI) -> None:
        """Raise RefusalError, in words after which a client sends the transaction again, if it must wait."""
        count = self._unrestricted["eth_getTransactionCount"]
        # A transaction after a gap could stay in the pool for ever, also after its sender's removal.
        if transaction.nonce > int(count(transaction.sender, "pending"), 16):
            raise RefusalError("nonce too high")
        if transaction.nonce >= int(count(transaction.sender, "latest"), 16) + MAX_PENDING:
            raise RefusalError("txpool is full for this account")
        if self._budget is not None and self._budget.disk.delay(time.monotonic()):
            raise RefusalError("a hosted network takes about 2,000 transactions a day from each member")

    def _logs(self, query: LogFilter) -> Any:
        if not 0 <= query.last - query.first < CHUNK_BLOCKS:
            raise RefusalError(f"invalid params: a filter must span 1 to {CHUNK_BLOCKS} blocks", INVALID_PARAMS)
        return self._unrestricted["eth_getLogs"](query)


def check_transaction_shape(raw: bytes) -> None:
    """Raise RefusalError if an RLP-encoded transaction has an access list, or more fields than any known type.

    Decoding RLP takes seconds for each megabyte of small or nested items. Only an access list can hold those, and no
    client of Hydra sends one. This function reads nothing but the lengths of the fields.
    """
    try:
        _, _, _, position = consume_length_prefix(raw, 1 if raw < _FIRST_RLP_BYTE else 0)
        for _ in range(_MAX_TRANSACTION_FIELDS):
            _, kind, length, start = consume_length_prefix(raw, position)
            if kind is list and length:
                break
            position = start + length
            if position >= len(raw):
                return
    except (DecodingError, IndexError) as error:
        raise RefusalError(f"invalid transaction: {error}") from error
    raise _forbidden("accepts no transaction with an access list or with unknown fields")


def check_call(deployment: Deployment, recipient: bytes, data: bytes) -> None:
    """Check that a member of a hosted network may send a call or transaction with `data` to `recipient`.

    Raises:
        RefusalError: It is neither a call to one of Hydra's contracts nor a plain transfer, is too large, or stakes for
            a validator. An empty `recipient`, which would create a contract, is refused too.
    """
    contracts = {to_canonical_address(address) for address in deployment.addresses.values()}
    is_account = int.from_bytes(recipient) > _MAX_PRECOMPILE  # a new contract has no recipient, which counts as zero
    if recipient not in contracts and (data or not is_account):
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
