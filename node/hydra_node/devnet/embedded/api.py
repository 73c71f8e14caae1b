"""The JSON-RPC methods of the embedded chain. They run in several threads."""

from collections.abc import Callable
from functools import lru_cache
from typing import Annotated, Any

from eth.abc import SignedTransactionAPI, StateAPI
from eth.constants import GAS_TX
from eth.exceptions import UnrecognizedTransactionType
from eth.vm.forks.prague import PragueVM
from eth.vm.forks.prague.constants import STANDARD_TOKEN_COST, TOTAL_COST_FLOOR_PER_TOKEN
from eth_keys.exceptions import BadSignature
from eth_utils.exceptions import ValidationError
from eth_utils.hexadecimal import encode_hex
from rlp.exceptions import RLPException  # type: ignore[import-untyped]  # it ships no types

from hydra_node.devnet.chains import GAS_LIMIT
from hydra_node.devnet.embedded import calls, views
from hydra_node.devnet.embedded.producer import BlockProducer
from hydra_node.devnet.jsonrpc import Address, Data, Hash, LogFilter, Quantity, RefusalError, SimulatedCall, quantity

PRIORITY_FEE = 10**9
MAX_LOGS = 10_000
_BLOB_TRANSACTION = 3


def _block_tag(value: object) -> str | int:
    return str(value) if value in ("latest", "pending", "safe", "finalized") else quantity(value)


BlockTag = Annotated[str | int, _block_tag]
"""A block's number, or one of the names of the head."""


class EthApi:
    """The part of Ethereum's JSON-RPC API that Hydra and wallets use, and two methods that skip time."""

    def __init__(self, producer: BlockProducer) -> None:
        self._producer = producer
        self._chain = producer.chain
        # Every participant polls the same views, and py-evm takes tens of milliseconds for each.
        self._cached_output = lru_cache(32)(self._output)

    def methods(self) -> dict[str, Callable[..., Any]]:
        return {
            "net_version": lambda: str(self._chain.chain_id),
            "eth_chainId": lambda: hex(self._chain.chain_id),
            "eth_blockNumber": lambda: hex(self._chain.head.block_number),
            "eth_gasPrice": lambda: hex(self._base_fee() + PRIORITY_FEE),
            "eth_maxPriorityFeePerGas": lambda: hex(PRIORITY_FEE),
            "eth_getBalance": self._balance,
            "eth_getCode": self._code,
            "eth_getTransactionCount": self._transaction_count,
            "eth_call": self._call,
            "eth_estimateGas": self._estimate_gas,
            "eth_sendRawTransaction": self._send,
            "eth_getTransactionByHash": self._transaction,
            "eth_getTransactionReceipt": self._receipt,
            "eth_getBlockByNumber": self._block_by_number,
            "eth_getBlockByHash": self._block_by_hash,
            "eth_getLogs": self._logs,
            "evm_mine": self._producer.mine,
            "evm_increaseTime": self._increase_time,
        }

    def _balance(self, account: Address, tag: BlockTag = "latest") -> str:
        return hex(self._state(tag).get_balance(account))

    def _code(self, account: Address, tag: BlockTag = "latest") -> str:
        return encode_hex(self._state(tag).get_code(account))

    def _transaction_count(self, account: Address, tag: BlockTag = "latest") -> str:
        nonce = self._state(tag).get_nonce(account)
        return hex(self._producer.pool.next_nonce(account, nonce) if tag == "pending" else nonce)

    def _call(self, message: SimulatedCall, tag: BlockTag = "latest") -> str:
        return self._cached_output(message, self._number(tag))

    def _output(self, message: SimulatedCall, number: int) -> str:
        return f"0x{calls.execute(self._state(number), message).output.hex()}"

    def _estimate_gas(self, message: SimulatedCall, tag: BlockTag = "latest") -> str:
        return hex(calls.estimate(self._state(tag), message))

    def _send(self, raw: Data) -> str:
        try:
            transaction = PragueVM.get_transaction_builder().decode(raw)
            transaction.validate()
            self._check(transaction)
        except (RLPException, UnrecognizedTransactionType, ValidationError, BadSignature) as error:
            raise RefusalError(f"invalid transaction: {error}") from error
        self._producer.submit(transaction)
        return encode_hex(transaction.hash)

    def _check(self, transaction: SignedTransactionAPI) -> None:
        """Raise RefusalError for a transaction that no block could include."""
        state = self._state("latest")
        if transaction.type_id == _BLOB_TRANSACTION:
            raise RefusalError("blob transactions are not supported")
        if transaction.chain_id not in (None, self._chain.chain_id):
            raise RefusalError("invalid chain id for signer")
        if transaction.gas > GAS_LIMIT:
            raise RefusalError("exceeds block gas limit")
        if transaction.gas < _min_gas(transaction):
            raise RefusalError("intrinsic gas too low")
        if transaction.max_fee_per_gas < self._base_fee():
            raise RefusalError("max fee per gas less than block base fee")
        if transaction.nonce < state.get_nonce(transaction.sender):
            raise RefusalError("nonce too low")
        if transaction.gas * transaction.max_fee_per_gas + transaction.value > state.get_balance(transaction.sender):
            raise RefusalError("insufficient funds for gas * price + value")

    def _transaction(self, transaction_hash: Hash) -> views.Json | None:
        waiting = self._producer.pool.get(transaction_hash)  # first, because it may be mined in between
        mined = self._chain.find_transaction(transaction_hash)
        if mined is not None:
            return views.mined_transaction_view(*mined)
        return None if waiting is None else views.transaction_view(waiting)

    def _receipt(self, transaction_hash: Hash) -> views.Json | None:
        mined = self._chain.find_transaction(transaction_hash)
        return None if mined is None else views.receipt_view(*mined)

    def _block_by_number(self, tag: BlockTag, full: bool = False) -> views.Json | None:
        block = self._chain.block(self._number(tag))
        return None if block is None else views.block_view(block, full=full)

    def _block_by_hash(self, block_hash: Hash, full: bool = False) -> views.Json | None:
        block = self._chain.find_block(block_hash)
        return None if block is None else views.block_view(block, full=full)

    def _logs(self, query: LogFilter) -> list[views.Json]:
        wanted = set(map(encode_hex, query.address))
        logs: list[views.Json] = []
        for number in range(query.first, query.last + 1):
            block = self._chain.block(number)
            if block is None:
                break
            for index in range(len(block.receipts)):
                logs += [log for log in views.log_views(block, index) if log["address"] in wanted]
            if len(logs) > MAX_LOGS:
                raise RefusalError(f"query returned more than {MAX_LOGS} results: use a smaller block range")
        return logs

    async def _increase_time(self, seconds: Quantity) -> int:
        """This waits for no thread, because a client that times out would ask again and skip twice."""
        return self._producer.advance(seconds)

    def _base_fee(self) -> int:
        return self._chain.head.base_fee_per_gas or 0

    def _number(self, tag: BlockTag) -> int:
        return tag if isinstance(tag, int) else self._chain.head.block_number

    def _state(self, tag: BlockTag) -> StateAPI:
        block = self._chain.block(self._number(tag))
        if block is None:
            raise RefusalError(f"header not found: block {tag}")
        return self._chain.state(block.header)


def _min_gas(transaction: SignedTransactionAPI) -> int:
    """Return the intrinsic gas or the EIP-7623 calldata floor, whichever is higher."""
    zeros = transaction.data.count(0)
    tokens = zeros + (len(transaction.data) - zeros) * STANDARD_TOKEN_COST
    return max(transaction.intrinsic_gas, GAS_TX + TOTAL_COST_FLOOR_PER_TOKEN * tokens)
