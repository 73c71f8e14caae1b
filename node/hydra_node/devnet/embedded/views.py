"""Blocks, transactions, receipts and logs as JSON, with the fields that Hydra and wallets read."""

from typing import Any

from eth._utils.address import generate_contract_address
from eth.abc import SignedTransactionAPI
from eth_utils.hexadecimal import encode_hex

from hydra_node.devnet.embedded.evm import SealedBlock

Json = dict[str, Any]


def block_view(block: SealedBlock, *, full: bool) -> Json:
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
    return transaction_view(block.transactions[index]) | _position(block, index)


def receipt_view(block: SealedBlock, index: int) -> Json:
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
    """Format the logs of one transaction. They are numbered through the whole block."""
    first = sum(len(receipt.logs) for receipt in block.receipts[:index])
    position = _position(block, index)
    return [
        {
            **position,
            "address": encode_hex(log.address),
            "topics": [f"0x{topic:064x}" for topic in log.topics],
            "data": encode_hex(log.data),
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
