"""Validate the results of Ethereum JSON-RPC requests, and keep only the fields that Hydra reads.

web3.py converts every field of a result and raises built-in exceptions for any that it cannot, long after the provider
could have failed over. Results are therefore validated on arrival, and web3.py sees only the validated fields.
"""

from collections.abc import Mapping
from typing import Annotated, Any, NotRequired, TypedDict

import msgspec

_Quantity = Annotated[str, msgspec.Meta(pattern=r"\A0x[0-9a-fA-F]{1,64}\Z")]
# Whole words come first, which is several times faster. No other thread runs while a pattern is matched.
_Data = Annotated[str, msgspec.Meta(pattern=r"\A0x(?:[0-9a-fA-F]{64})*+(?:[0-9a-fA-F]{2})*+\Z")]
_Hash = Annotated[str, msgspec.Meta(pattern=r"\A0x[0-9a-fA-F]{64}\Z")]
_Address = Annotated[str, msgspec.Meta(pattern=r"\A0x[0-9a-fA-F]{40}\Z")]


class _Block(TypedDict):
    number: _Quantity
    hash: _Hash
    parentHash: NotRequired[_Hash]
    timestamp: _Quantity
    chainTime: NotRequired[_Quantity]
    gasLimit: NotRequired[_Quantity]
    baseFeePerGas: NotRequired[_Quantity]


class _Contents(TypedDict):
    transactions: NotRequired[list[_Hash]]


class _Known(TypedDict):
    hash: _Hash


class _Mined(TypedDict):
    blockHash: _Hash
    blockNumber: _Quantity
    transactionHash: _Hash
    transactionIndex: _Quantity


class _Log(_Mined):
    address: _Address
    topics: list[_Hash]
    data: _Data
    logIndex: _Quantity
    removed: NotRequired[bool | None]
    blockTimestamp: NotRequired[_Quantity | int | None]


class _Receipt(_Mined):
    status: _Quantity
    gasUsed: _Quantity
    logs: list[_Log]
    contractAddress: NotRequired[_Address]


class _Transaction(msgspec.Struct, frozen=True):
    hash: _Hash
    sender: _Address = msgspec.field(name="from")
    nonce: _Quantity | None = None  # absent from the system transactions of some rollups


class FullBlock(msgspec.Struct, frozen=True):
    """An Ethereum block with the hash, sender and nonce of each of its transactions, to find who used a nonce."""

    hash: _Hash
    transactions: list[_Transaction]

    @property
    def block_hash(self) -> bytes:
        return bytes.fromhex(self.hash[2:])

    def find(self, sender: str, nonce: int) -> bytes | None:
        """Return the hash of the transaction with this sender and nonce, or None if the block has none."""
        for each in self.transactions:
            if each.sender.lower() == sender.lower() and each.nonce is not None and to_int(each.nonce) == nonce:
                return bytes.fromhex(each.hash[2:])
        return None


LOG_FIELDS = _Log.__required_keys__
STATE_READS = frozenset({"eth_call", "eth_estimateGas", "eth_getBalance", "eth_getCode", "eth_getTransactionCount"})
RESULTS: dict[str, Any] = {
    **dict.fromkeys(("eth_blockNumber", "eth_chainId", "eth_getBalance", "eth_getTransactionCount"), _Quantity),
    **dict.fromkeys(("eth_estimateGas", "eth_gasPrice", "eth_maxPriorityFeePerGas"), _Quantity),
    **dict.fromkeys(("eth_call", "eth_getCode"), _Data),
    **dict.fromkeys(("eth_getBlockByHash", "eth_getBlockByNumber"), _Block | None),
    "eth_getLogs": list[_Log],
    "eth_getTransactionByHash": _Known | None,
    "eth_getTransactionReceipt": _Receipt | None,
    "eth_sendRawTransaction": _Hash,
}


def parse_result(method: str, params: Any, result: Any) -> Any:
    """Validate a node's `result` for a JSON-RPC `method` with `params`, and return only the fields that Hydra reads.

    Raises:
        msgspec.ValidationError: A field is malformed, or the result is about another block or transaction.
    """
    if method not in RESULTS:
        return result
    if isinstance(result, dict):
        # Nodes spell an absent field as null or "", and some return blocks and receipts that are still pending.
        result = {name: value for name, value in result.items() if value not in (None, "")}
        result = result if result.keys() & {"hash", "blockHash"} else None
    always_exists = method == "eth_getBlockByNumber" and "latest" in params
    parsed = msgspec.convert(result, _Block if always_exists else RESULTS[method])
    if parsed and params:
        if not _is_about(method, params[0], parsed):
            raise msgspec.ValidationError("it answers another question")
        if method.startswith("eth_getBlockBy"):
            msgspec.convert(result, FullBlock if params[1] else _Contents)
    return parsed


def _is_about(method: str, subject: Any, result: Any) -> bool:
    """Return whether a result concerns the block, transaction or range that was asked for."""
    match method, subject:
        case "eth_getBlockByNumber", str() if subject.startswith("0x"):
            return to_int(result["number"]) == to_int(subject)
        case "eth_getBlockByHash" | "eth_getTransactionByHash", str():
            return to_int(result["hash"]) == to_int(subject)
        case "eth_getTransactionReceipt", str():
            return to_int(result["transactionHash"]) == to_int(subject)
        case "eth_getLogs", {"fromBlock": first, "toBlock": last} if first[:2] == last[:2] == "0x":
            return all(to_int(first) <= to_int(log["blockNumber"]) <= to_int(last) for log in result)
    return True


def parse_full_block(result: Any) -> FullBlock | None:
    """Parse the JSON of a block that was requested with its full transactions. Return None if it does not exist."""
    return msgspec.convert(result, FullBlock) if result and result.get("hash") else None


def time_at(latest_block: Mapping[str, Any]) -> int:
    """Return the current chain time in seconds, given the latest block as raw JSON.

    A hosted network mines only when it needs to, so it publishes the time in an extra field of that block.
    """
    return to_int(latest_block.get("chainTime") or latest_block["timestamp"])


def to_int(quantity: str | int) -> int:
    """Convert a JSON-RPC quantity, which is either a hex string or already an integer, to an integer."""
    return int(quantity, 16) if isinstance(quantity, str) else quantity
