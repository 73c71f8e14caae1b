"""The JSON-RPC methods. Plain methods run in worker threads, coroutine methods on the event loop."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable
from typing import Any

from cachetools import LRUCache
from eth.abc import BlockHeaderAPI, SignedTransactionAPI, StateAPI
from eth.constants import GAS_TX
from eth.exceptions import UnrecognizedTransactionType
from eth.vm.forks.prague.constants import STANDARD_TOKEN_COST, TOTAL_COST_FLOOR_PER_TOKEN
from eth_keys.exceptions import BadSignature
from eth_typing import Address
from eth_utils.exceptions import ValidationError
from rlp.exceptions import RLPException  # type: ignore[import-untyped]  # it ships no types

from hydra_node.devnet.embedded import calls, views
from hydra_node.devnet.embedded.encoding import (
    FAILED,
    RpcError,
    data,
    invalid,
    parse_address,
    parse_data,
    parse_hash,
    parse_object,
    parse_quantity,
    quantity,
)
from hydra_node.devnet.embedded.evm import EvmChain, Transaction
from hydra_node.devnet.embedded.logs import LogFilter, check_size
from hydra_node.devnet.embedded.pool import PoolError, TransactionPool
from hydra_node.devnet.embedded.producer import BlockProducer

REVERTED = 3
PRIORITY_FEE = 10**9
_ZERO_ADDRESS = bytes(20)
_CACHED_CALLS = 32


class EthApi:
    """The Ethereum JSON-RPC API. `methods` maps each name to a handler that takes positional parameters."""

    def __init__(self, chain: EvmChain, pool: TransactionPool[SignedTransactionAPI], producer: BlockProducer) -> None:
        self._chain = chain
        self._pool = pool
        self._producer = producer
        # Every participant polls the same views, and py-evm takes tens of milliseconds for each.
        self._outputs = LRUCache[tuple[bytes, calls.Call], str](_CACHED_CALLS)
        self._outputs_lock = threading.Lock()
        self.methods: dict[str, Callable[..., Any]] = {
            "net_version": lambda: str(chain.chain_id),
            "eth_chainId": lambda: quantity(chain.chain_id),
            "eth_blockNumber": lambda: quantity(chain.head.block_number),
            "eth_getBalance": lambda account, tag="latest": quantity(
                self._state(tag).get_balance(Address(parse_address(account)))
            ),
            "eth_getCode": lambda account, tag="latest": data(
                self._state(tag).get_code(Address(parse_address(account)))
            ),
            "eth_getTransactionCount": self._transaction_count,
            "eth_call": self._call,
            "eth_estimateGas": self._estimate_gas,
            "eth_gasPrice": lambda: quantity(self._base_fee() + PRIORITY_FEE),
            "eth_maxPriorityFeePerGas": lambda: quantity(PRIORITY_FEE),
            "eth_sendRawTransaction": self._send_raw_transaction,
            "eth_getTransactionByHash": self._transaction_by_hash,
            "eth_getTransactionReceipt": self._receipt,
            "eth_getBlockByNumber": self._block_by_number,
            "eth_getBlockByHash": self._block_by_hash,
            "eth_getLogs": self._logs,
            "evm_mine": self._mine,
            "evm_increaseTime": self._increase_time,
            "evm_snapshot": self._snapshot,
            "evm_revert": self._revert,
        }

    # Blocks and state

    def _header(self, tag: Any) -> BlockHeaderAPI | None:
        """Resolve a block parameter (tag, number or EIP-1898 object) to a header, or None if it is unknown."""
        if isinstance(tag, dict):
            if "blockHash" in tag:
                return self._chain.header(parse_hash(tag["blockHash"], "blockHash"))
            tag = tag.get("blockNumber")
        if tag in (None, "latest", "safe", "finalized", "pending"):
            return self._chain.head
        if tag == "earliest":
            return self._chain.header_at(0)
        return self._chain.header_at(parse_quantity(tag, "block", bits=64))

    def _known_header(self, tag: Any) -> BlockHeaderAPI:
        header = self._header(tag)
        if header is None:
            raise RpcError(FAILED, f"header not found: block {str(tag)[:80]}")
        return header

    def _state(self, tag: Any) -> StateAPI:
        """Return a block's post-state. `pending` is the latest state in the context of the next block."""
        if tag == "pending":
            return self._chain.state(self._chain.next_header(self._producer.next_timestamp()))
        return self._chain.state(self._known_header(tag))

    def _base_fee(self) -> int:
        return self._chain.head.base_fee_per_gas or 0

    def _transaction_count(self, account: Any, tag: Any = "latest") -> str:
        sender = parse_address(account)
        nonce = self._state(tag).get_nonce(Address(sender))
        return quantity(self._pool.next_nonce(sender, nonce) if tag == "pending" else nonce)

    def _block_by_number(self, tag: Any, full: Any = False) -> views.Json | None:
        header = self._header(tag)
        return None if header is None else views.block_view(self._chain.block(header), full=bool(full))

    def _block_by_hash(self, block_hash: Any, full: Any = False) -> views.Json | None:
        header = self._chain.header(parse_hash(block_hash))
        return None if header is None else views.block_view(self._chain.block(header), full=bool(full))

    # Calls

    def _parse_call(self, value: Any, gas_limit: int) -> calls.Call:
        fields = parse_object(value, "call")
        payload = fields.get("input", fields.get("data")) or "0x"
        gas = parse_quantity(fields["gas"], "gas") if fields.get("gas") is not None else gas_limit
        return calls.Call(
            sender=parse_address(fields["from"], "from") if fields.get("from") else _ZERO_ADDRESS,
            to=parse_address(fields["to"], "to") if fields.get("to") else None,
            value=parse_quantity(fields.get("value") or 0, "value"),
            data=parse_data(payload, "input"),
            gas=min(gas, gas_limit),
        )

    def _run(self, work: Callable[[StateAPI, calls.Call], Any], call: Any, state: StateAPI) -> Any:
        try:
            return work(state, self._parse_call(call, self._chain.head.gas_limit))
        except calls.CallFailedError as error:
            if error.data is None:
                raise RpcError(FAILED, str(error)) from error
            raise RpcError(REVERTED, str(error), data(error.data)) from error
        except ValidationError as error:
            raise RpcError(FAILED, _standard_error(str(error))) from error

    def _call(self, call: Any, tag: Any = "latest", overrides: Any = None) -> str:
        if overrides:
            raise invalid("state overrides are not supported by the embedded chain")
        if tag == "pending":
            return data(self._run(calls.execute, call, self._state(tag)))
        header = self._known_header(tag)
        key = header.hash, self._parse_call(call, header.gas_limit)
        with self._outputs_lock:
            output = self._outputs.get(key)
        if output is None:
            output = data(self._run(calls.execute, call, self._chain.state(header)))
            with self._outputs_lock:
                self._outputs[key] = output
        return output

    def _estimate_gas(self, call: Any, tag: Any = "latest") -> str:
        return quantity(self._run(calls.estimate, call, self._state(tag)))

    # Transactions

    async def _send_raw_transaction(self, raw: Any) -> str:
        transaction = await asyncio.to_thread(self._accept, raw)
        self._producer.transaction_arrived()
        if not self._producer.block_time:
            await self._producer.mine_waiting()  # callers of an automining chain expect the block with the reply
        return data(transaction.hash)

    def _accept(self, raw: Any) -> Transaction:
        transaction = self._decode(parse_data(raw, "transaction"))
        head = self._chain.head
        if transaction.body.chain_id not in (None, self._chain.chain_id):
            raise RpcError(
                FAILED,
                f"invalid chain id for signer: have {transaction.body.chain_id} want {self._chain.chain_id}",
            )
        if transaction.gas > head.gas_limit:
            raise RpcError(FAILED, f"exceeds block gas limit: {transaction.gas} > {head.gas_limit}")
        if transaction.gas < (needed := _min_gas(transaction.body)):
            raise RpcError(FAILED, f"intrinsic gas too low: have {transaction.gas}, want {needed}")
        if transaction.max_fee < self._base_fee():
            raise RpcError(
                FAILED,
                f"max fee per gas less than block base fee: {transaction.max_fee} < {self._base_fee()}",
            )
        state = self._chain.state(head)
        sender = Address(transaction.sender)
        try:
            self._pool.add(transaction, account_nonce=state.get_nonce(sender), balance=state.get_balance(sender))
        except PoolError as error:
            raise RpcError(FAILED, str(error)) from error
        return transaction

    def _decode(self, raw: bytes) -> Transaction:
        try:
            transaction = self._chain.decode(raw)
        except (RLPException, UnrecognizedTransactionType, ValidationError, BadSignature) as error:
            raise RpcError(FAILED, _standard_error(f"invalid transaction: {error}")) from error
        if transaction.body.type_id == 3:
            raise RpcError(FAILED, "blob transactions are not supported by the embedded chain")
        return transaction

    def _transaction_by_hash(self, transaction_hash: Any) -> views.Json | None:
        wanted = parse_hash(transaction_hash)
        found = self._chain.find(wanted)
        if found is not None:
            return views.mined_transaction_view(*found)
        waiting = self._pool.get(wanted)
        return None if waiting is None else views.transaction_view(waiting.body)

    def _receipt(self, transaction_hash: Any) -> views.Json | None:
        found = self._chain.find(parse_hash(transaction_hash))
        return None if found is None else views.receipt_view(*found)

    def _logs(self, query: Any) -> list[views.Json]:
        fields = parse_object(query, "filter")
        wanted = LogFilter.parse(fields.get("address"), fields.get("topics"))
        results: list[views.Json] = []
        for header in self._filter_range(fields):
            if wanted.may_match(header):
                results.extend(wanted.select(self._chain.block(header)))
                check_size(results)
        return results

    def _filter_range(self, fields: Any) -> list[BlockHeaderAPI]:
        if fields.get("blockHash") is not None:
            header = self._chain.header(parse_hash(fields["blockHash"], "blockHash"))
            if header is None:
                raise RpcError(FAILED, "unknown block")
            return [header]
        last = self._chain.head.block_number
        first = self._filter_bound(fields.get("fromBlock", "latest"))
        final = min(self._filter_bound(fields.get("toBlock", "latest")), last)
        headers = (self._chain.header_at(number) for number in range(first, final + 1))
        return [header for header in headers if header is not None]

    def _filter_bound(self, tag: Any) -> int:
        if isinstance(tag, str) and not tag.startswith("0x"):
            return self._known_header(tag).block_number
        return parse_quantity(tag, "block", bits=64)

    # Time and snapshots, for tests

    async def _mine(self, timestamp: Any = None) -> str:
        try:
            await self._producer.mine(None if timestamp is None else parse_quantity(timestamp, "timestamp", bits=62))
        except ValueError as error:
            raise invalid(str(error)) from error
        return quantity(0)

    async def _increase_time(self, seconds: Any) -> int:
        self._producer.advance(parse_quantity(seconds, "seconds", bits=40))
        return round(self._producer.clock.offset)

    async def _snapshot(self) -> str:
        return quantity(self._producer.snapshot())

    async def _revert(self, number: Any) -> bool:
        return await self._producer.revert(parse_quantity(number, "snapshot", bits=64))


def _min_gas(transaction: SignedTransactionAPI) -> int:
    """Return the intrinsic gas or the EIP-7623 calldata floor, whichever is higher."""
    zeros = transaction.data.count(0)
    tokens = zeros + (len(transaction.data) - zeros) * STANDARD_TOKEN_COST
    return max(transaction.intrinsic_gas, GAS_TX + TOTAL_COST_FLOOR_PER_TOKEN * tokens)


def _standard_error(message: str) -> str:
    """Translate a py-evm error into the wording that Ethereum client libraries match on."""
    lowered = message.lower()
    if "afford" in lowered or "enough balance" in lowered or "insufficient funds" in lowered:
        return f"insufficient funds for gas * price + value: {message}"
    if "insufficient gas" in lowered or "gas cannot be negative" in lowered:
        return f"intrinsic gas too low: {message}"
    return message
