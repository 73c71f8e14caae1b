"""The JSON-RPC methods of the embedded chain. They run in several threads.

Blocks, transactions, receipts and logs have only the fields that Hydra and wallets read. While a hosted chain has no
reason to mine, its latest block also has the field `chainTime`, which runs ahead of the block's timestamp.
"""

import asyncio
from collections.abc import Callable
from functools import lru_cache
from typing import Annotated, Any, NamedTuple, cast

from eth._utils.address import generate_contract_address
from eth.abc import ComputationAPI, SignedTransactionAPI, StateAPI
from eth.constants import CREATE_CONTRACT_ADDRESS, GAS_TX
from eth.exceptions import Revert, UnrecognizedTransactionType
from eth.vm.forks.prague import PragueVM
from eth.vm.forks.prague.constants import STANDARD_TOKEN_COST, TOTAL_COST_FLOOR_PER_TOKEN
from eth.vm.spoof import SpoofTransaction
from eth_keys.exceptions import BadSignature
from eth_utils.exceptions import ValidationError
from eth_utils.hexadecimal import encode_hex
from rlp.exceptions import RLPException  # type: ignore[import-untyped]  # it ships no types

from hydra_node.chain.blocks import GAS_LIMIT
from hydra_node.chain.embedded.evm import SealedBlock
from hydra_node.chain.embedded.jsonrpc import (
    Address,
    Data,
    Hash,
    LogFilter,
    Quantity,
    RefusalError,
    SimulatedCall,
    quantity,
)
from hydra_node.chain.embedded.producer import BlockProducer
from hydra_node.chain.rpc.errors import REVERTED

Json = dict[str, Any]


def block_view(block: SealedBlock, *, full: bool) -> Json:
    """Format a block as JSON-RPC returns it: with its transactions in `full`, or only their hashes."""
    header = block.header
    transactions: list[Any] = [encode_hex(transaction.hash) for transaction in block.transactions]
    if full:
        transactions = [mined_transaction_view(block, index) for index in range(len(transactions))]
    return {
        "number": hex(header.block_number),
        "hash": encode_hex(header.hash),
        "parentHash": encode_hex(header.parent_hash),
        "logsBloom": encode_hex(header.bloom.to_bytes(256)),
        "gasLimit": hex(header.gas_limit),
        "gasUsed": hex(header.gas_used),
        "timestamp": hex(header.timestamp),
        "baseFeePerGas": hex(header.base_fee_per_gas or 0),
        "transactions": transactions,
    }


def transaction_view(transaction: SignedTransactionAPI) -> Json:
    """Format a transaction that is not mined yet as `eth_getTransactionByHash` returns it."""
    return {
        "hash": encode_hex(transaction.hash),
        "blockNumber": None,
        "nonce": hex(transaction.nonce),
        "from": encode_hex(transaction.sender),
        "to": encode_hex(transaction.to) if transaction.to else None,
        "value": hex(transaction.value),
        "gas": hex(transaction.gas),
        "input": encode_hex(transaction.data),
    }


def mined_transaction_view(block: SealedBlock, index: int) -> Json:
    """Format the transaction at `index` of a block as `eth_getTransactionByHash` returns it."""
    return transaction_view(block.transactions[index]) | _position(block, index)


def receipt_view(block: SealedBlock, index: int) -> Json:
    """Format the receipt of the transaction at `index` of a block as `eth_getTransactionReceipt` returns it."""
    transaction = block.transactions[index]
    receipt = block.receipts[index]
    earlier_gas = block.receipts[index - 1].gas_used if index else 0
    offered_price = (block.header.base_fee_per_gas or 0) + transaction.max_priority_fee_per_gas
    created = generate_contract_address(transaction.sender, transaction.nonce)
    return {
        **_position(block, index),
        "from": encode_hex(transaction.sender),
        "to": encode_hex(transaction.to) if transaction.to else None,
        "contractAddress": None if transaction.to else encode_hex(created),
        "gasUsed": hex(receipt.gas_used - earlier_gas),
        "effectiveGasPrice": hex(min(transaction.max_fee_per_gas, offered_price)),
        "status": hex(int.from_bytes(receipt.state_root)),  # EIP-658 reuses that field
        "logs": log_views(block, index),
    }


def log_views(block: SealedBlock, index: int) -> list[Json]:
    """Format the logs of the transaction at `index` of a block for JSON-RPC. They are numbered within the block."""
    first = sum(len(receipt.logs) for receipt in block.receipts[:index])
    position = _position(block, index)
    return [
        {
            **position,
            "address": encode_hex(log.address),
            "topics": [f"0x{topic:064x}" for topic in log.topics],
            "data": encode_hex(log.data),
            "blockTimestamp": hex(block.header.timestamp),  # or each client asks for the block
            "logIndex": hex(number),
        }
        for number, log in enumerate(block.receipts[index].logs, first)
    ]


def _position(block: SealedBlock, index: int) -> Json:
    return {
        "blockHash": encode_hex(block.header.hash),
        "blockNumber": hex(block.header.block_number),
        "transactionHash": encode_hex(block.transactions[index].hash),
        "transactionIndex": hex(index),
    }


def execute(state: StateAPI, message: SimulatedCall, gas: int = GAS_LIMIT) -> ComputationAPI:
    """Run a contract call in the EVM with this much `gas`, undo its changes to `state`, and return the computation.

    Raises:
        RefusalError: The call failed. For a revert, the error has the revert data.
    """
    if message.value > state.get_balance(message.sender):
        raise RefusalError("insufficient funds for transfer")
    snapshot = state.snapshot()
    try:
        unsigned = PragueVM.create_unsigned_transaction(
            nonce=state.get_nonce(message.sender),
            gas_price=0,
            gas=gas,
            to=message.to or CREATE_CONTRACT_ADDRESS,
            value=message.value,
            data=message.payload,
        )
        # A simulated call has no signature, so its sender is set directly.
        transaction = cast(SignedTransactionAPI, SpoofTransaction(unsigned, from_=message.sender))
        computation = state.apply_transaction(transaction)
    except ValidationError as error:
        raise RefusalError(f"EVM error: {error}") from error
    finally:
        state.revert(snapshot)
    if computation.is_success:
        return computation
    if isinstance(computation.error, Revert):
        raise RefusalError("execution reverted", REVERTED, f"0x{computation.output.hex()}")
    raise RefusalError(f"EVM error: {computation.error!r}")


class Simulation(NamedTuple):
    """The result of simulating a contract call that succeeded.

    Attributes:
        output: The bytes that the call returned.
        gas: The gas that it used.
        is_nested: Whether it called other contracts.
    """

    output: bytes
    gas: int
    is_nested: bool


def simulate(state: StateAPI, message: SimulatedCall, max_gas: int = GAS_LIMIT) -> Simulation:
    """Run a contract call without changing `state`, and return its output and gas use. Raises RefusalError."""
    computation = execute(state, message, max_gas)
    gas = max_gas - computation.get_gas_remaining() + computation.data_floor_gas
    return Simulation(computation.output, gas, is_nested=bool(computation.children))


def estimate(state: StateAPI, message: SimulatedCall, simulation: Simulation, max_gas: int = GAS_LIMIT) -> int:
    """Return a gas limit with which a contract call succeeds, given its `simulation` with `max_gas`.

    A call can pass on only 63/64 of its gas (EIP-150), so nested calls need slightly more than they use. The search
    therefore starts at the gas used, and goes upward in doubling strides.
    """
    gas = simulation.gas
    stride = gas // 32
    if simulation.is_nested:
        gas += 2 * stride  # the exact amount would almost surely fail, and each try runs the whole call
    while gas < max_gas:
        try:
            execute(state, message, gas)
        except RefusalError:
            gas += stride
            stride *= 2
        else:
            return gas
    return max_gas


def decode_transaction(raw: bytes) -> SignedTransactionAPI:
    """Decode a raw signed Ethereum transaction, and check its signature. Raises RefusalError if it is invalid."""
    try:
        transaction = PragueVM.get_transaction_builder().decode(raw)
        transaction.validate()
        _ = transaction.sender
    except (RLPException, UnrecognizedTransactionType, ValidationError, BadSignature) as error:
        raise RefusalError(f"invalid transaction: {error}") from error
    return transaction


PRIORITY_FEE = 10**9
MAX_LOG_BYTES = 1 << 20
"""About the largest response to `eth_getLogs` for more than one block. Gas bounds the logs of a single block."""
_BYTES_PER_LOG = 700  # of JSON, besides the log's data
_BLOB_TRANSACTION = 3


def _block_tag(value: object) -> str | int:
    return str(value) if value in ("latest", "pending", "safe", "finalized") else quantity(value)


BlockTag = Annotated[str | int, _block_tag]
"""A JSON-RPC parameter that selects a block: its number, or a name such as "latest". All names mean the latest block.
"""


class _Moment(NamedTuple):
    """The number of a block, and the chain time if that block is the latest. For any other block, the time is 0."""

    block: int
    time: int


class EthApi:
    """The Ethereum JSON-RPC methods of the embedded chain: those that Hydra and wallets use, and two that tests use.

    Those two, `evm_mine` and `evm_increaseTime`, mine a block and skip time. A call or a transaction may use up to
    `max_gas`.
    """

    def __init__(self, producer: BlockProducer, max_gas: int = GAS_LIMIT) -> None:
        self._max_gas = min(max_gas, producer.chain.gas_limit)
        self._producer = producer
        self._chain = producer.chain
        # Every participant polls the same views, and py-evm takes tens of milliseconds for each.
        self._cached_simulation = lru_cache(256)(self._simulate)
        self._cached_logs = lru_cache(16)(self._logs_of)
        self._estimating = asyncio.Lock()

    def methods(self) -> dict[str, Callable[..., Any]]:
        """Return the handler of each JSON-RPC method by name, for `jsonrpc.application` or `jsonrpc.respond`."""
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
        return f"0x{self._cached_simulation(message, self._moment(tag)).output.hex()}"

    def _simulate(self, message: SimulatedCall, moment: _Moment) -> Simulation:
        return simulate(self._state(*moment), message, self._max_gas)

    async def _estimate_gas(self, message: SimulatedCall, tag: BlockTag = "latest") -> str:
        # Estimates that share the GIL all end late. While a job's settlement is late, ever more participants try to
        # send it themselves. In turn, the first one gets through.
        async with self._estimating:
            return await asyncio.to_thread(self.estimate_gas, message, tag)

    def estimate_gas(self, message: SimulatedCall, tag: BlockTag) -> str:
        """Return, in hex, a gas limit with which a call succeeds at the block `tag`. Blocking.

        Unlike the method `eth_estimateGas`, this does not queue behind other estimates.
        """
        moment = self._moment(tag)
        simulation = self._cached_simulation(message, moment)  # a sender has usually just made the same call
        return hex(estimate(self._state(*moment), message, simulation, self._max_gas))

    def _send(self, raw: Data) -> str:
        return self.submit(decode_transaction(raw))

    def submit(self, transaction: SignedTransactionAPI) -> str:
        """Check a decoded transaction, hand it to the block producer, and return its hash in hex.

        Raises:
            RefusalError: No block could include the transaction, or the pool of pending transactions refuses it.
        """
        self._check(transaction)
        self._producer.submit(transaction)
        return encode_hex(transaction.hash)

    def _check(self, transaction: SignedTransactionAPI) -> None:
        """Raise RefusalError for a transaction that no block could include."""
        state = self._state("latest")
        if transaction.type_id == _BLOB_TRANSACTION:
            raise RefusalError("blob transactions are not supported")
        if transaction.chain_id not in (None, self._chain.chain_id):
            raise RefusalError("invalid chain id for signer")
        if transaction.gas > self._max_gas:
            raise RefusalError("exceeds block gas limit")
        if transaction.gas < _min_gas(transaction):
            raise RefusalError("intrinsic gas too low")
        if transaction.max_fee_per_gas < self._base_fee():
            raise RefusalError("max fee per gas less than block base fee")
        if transaction.nonce < state.get_nonce(transaction.sender):
            raise RefusalError("nonce too low")
        if transaction.gas * transaction.max_fee_per_gas + transaction.value > state.get_balance(transaction.sender):
            raise RefusalError("insufficient funds for gas * price + value")

    def _transaction(self, transaction_hash: Hash) -> Json | None:
        waiting = self._producer.pool.get(transaction_hash)  # first, because it may be mined in between
        mined = self._chain.find_transaction(transaction_hash)
        if mined is not None:
            return mined_transaction_view(*mined)
        return None if waiting is None else transaction_view(waiting)

    def _receipt(self, transaction_hash: Hash) -> Json | None:
        mined = self._chain.find_transaction(transaction_hash)
        return None if mined is None else receipt_view(*mined)

    def _block_by_number(self, tag: BlockTag, full: bool = False) -> Json | None:
        moment = self._moment(tag)
        block = self._chain.block(moment.block)
        if block is None:
            return None
        is_outdated = moment.time > block.header.timestamp
        return block_view(block, full=full) | ({"chainTime": hex(moment.time)} if is_outdated else {})

    def _block_by_hash(self, block_hash: Hash, full: bool = False) -> Json | None:
        block = self._chain.find_block(block_hash)
        return None if block is None else block_view(block, full=full)

    def _logs(self, query: LogFilter) -> list[Json]:
        wanted = set(map(encode_hex, query.address))
        logs: list[Json] = []
        size = 0
        for count, block in enumerate(self._chain.used_blocks(query.first, query.last), 1):
            # Unwanted logs count too, since they take as long to read.
            found = self._cached_logs(block.header.block_number)
            size += sum(_BYTES_PER_LOG + len(log["data"]) for log in found)
            if size > MAX_LOG_BYTES and count > 1:
                raise RefusalError(f"query returned more than {MAX_LOG_BYTES} bytes: use a smaller block range")
            logs += [log for log in found if log["address"] in wanted]
        return logs

    def _logs_of(self, number: int) -> list[Json]:
        block = self._chain.block(number)
        assert block is not None
        return [log for index in range(len(block.receipts)) for log in log_views(block, index)]

    async def _increase_time(self, seconds: Quantity) -> int:
        """This waits for no thread, because a client that times out would ask again and skip twice."""
        return self._producer.advance(seconds)

    def _base_fee(self) -> int:
        return self._chain.head.base_fee_per_gas or 0

    def _number(self, tag: BlockTag) -> int:
        return tag if isinstance(tag, int) else self._chain.head.block_number

    def _moment(self, tag: BlockTag) -> _Moment:
        # The time is read before the latest block, so that a client never misses a block that is older than the time.
        time = 0 if isinstance(tag, int) else self._producer.chain_time()
        return _Moment(self._number(tag), time)

    def _state(self, tag: BlockTag, at_time: int = 0) -> StateAPI:
        block = self._chain.block(self._number(tag))
        if block is None:
            raise RefusalError(f"header not found: block {tag}")
        return self._chain.state(block.header, at_time)


def _min_gas(transaction: SignedTransactionAPI) -> int:
    """Return the intrinsic gas or the EIP-7623 calldata floor, whichever is higher."""
    zeros = transaction.data.count(0)
    tokens = zeros + (len(transaction.data) - zeros) * STANDARD_TOKEN_COST
    return max(transaction.intrinsic_gas, GAS_TX + TOTAL_COST_FLOOR_PER_TOKEN * tokens)
