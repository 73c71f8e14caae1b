"""What happened on the chain: logs of all contracts in one request, decoded, each with its block's hash and time."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import cache, lru_cache
from typing import Any

from eth_abi.exceptions import DecodingError
from eth_typing import Hash32
from eth_utils.abi import event_abi_to_log_topic

from hydra_node.chain.abi.artifacts import load
from hydra_node.chain.abi.codec import from_abi, offline_web3
from hydra_node.chain.deployment import Deployment
from hydra_node.chain.rpc.client import Rpc
from hydra_node.chain.rpc.errors import RpcError
from hydra_node.errors import HydraError

CHUNK_BLOCKS = 2_000
_TIMESTAMPS = 4_096
_REORG_RETRIES = 5


class UndecodableLogError(HydraError):
    """A contract of the deployment wrote a log that its ABI does not know: another version lives there."""


class ChainUnsettledError(HydraError):
    """The chain replaced blocks again and again while they were read."""


@dataclass(frozen=True, slots=True)
class Event:
    """One event. `args` has the names of the Solidity declaration; `timestamp` is chain time; `block_hash` tells
    apart the same height before and after a reorganisation; (`block_hash`, `log_index`) is unique."""

    contract: str
    name: str
    args: Mapping[str, Any]
    block: int
    block_hash: bytes
    tx_hash: bytes
    tx_index: int
    log_index: int
    timestamp: int


class BlockReplacedError(HydraError):
    """A block is no longer on the chain: it was replaced while it was read."""


@dataclass(frozen=True, slots=True)
class LogRecord:
    """A log as the node gave it, and the time of its block: what an `Event` is decoded from."""

    raw: Mapping[str, Any]
    timestamp: int


@dataclass(frozen=True, slots=True)
class Batch:
    """All logs of the blocks `first` to `last`, both included, in the order of the chain."""

    first: int
    last: int
    records: Sequence[LogRecord]


class BlockTimes:
    """The timestamps of blocks by their hashes; the recent ones are remembered."""

    def __init__(self, rpc: Rpc) -> None:
        self._rpc = rpc
        self.at = lru_cache(_TIMESTAMPS)(self._fetch)

    def _fetch(self, block_hash: bytes) -> int:
        block = self._rpc.find_block(Hash32(block_hash))
        if block is None:
            raise BlockReplacedError(f"block 0x{block_hash.hex()} is no longer on the chain")
        return block["timestamp"]


class LogDecoder:
    """Turns the raw logs of a deployment's contracts into events."""

    def __init__(self, rpc: Rpc, deployment: Deployment) -> None:
        self.times = BlockTimes(rpc)
        self._contracts = {address.lower(): load(name) for name, address in deployment.addresses.items()}

    @property
    def addresses(self) -> list[str]:
        return list(self._contracts)

    def records(self, logs: Iterable[Mapping[str, Any]]) -> list[LogRecord]:
        """The raw JSON-RPC logs of the deployment's contracts, each with its time; those of others are left out.

        Raises `BlockReplacedError` when a log's block is no longer on the chain.
        """
        ours = (log for log in logs if str(log["address"]).lower() in self._contracts and not log.get("removed"))
        return [LogRecord(log, self.times.at(_to_bytes(log["blockHash"]))) for log in ours]

    def decode(self, logs: Iterable[Mapping[str, Any]]) -> list[Event]:
        """The events in raw JSON-RPC logs. Raises `UndecodableLogError`, `BlockReplacedError`."""
        return [self.event(record) for record in self.records(logs)]

    def event(self, record: LogRecord) -> Event:
        """Raises `UndecodableLogError`."""
        from web3.exceptions import LogTopicError

        log = record.raw
        contract = self._contracts[str(log["address"]).lower()]
        topics = [_to_bytes(topic) for topic in log["topics"]]
        try:
            event = _events_by_topic(contract.name)[topics[0]]
            args = event.process_log({**log, "topics": topics})["args"]
        except (LookupError, LogTopicError, DecodingError):
            raise UndecodableLogError(
                f"{contract.name} emitted a log that is not in its ABI (block {_to_int(log['blockNumber'])})",
                remedy="use the release that deployed the contracts",
            ) from None
        return Event(
            contract=contract.name,
            name=event.abi["name"],
            args={param["name"]: from_abi(param, args[param["name"]]) for param in event.abi["inputs"]},
            block=_to_int(log["blockNumber"]),
            block_hash=_to_bytes(log["blockHash"]),
            tx_hash=_to_bytes(log["transactionHash"]),
            tx_index=_to_int(log["transactionIndex"]),
            log_index=_to_int(log["logIndex"]),
            timestamp=record.timestamp,
        )


class EventLog:
    """All events of a deployment, in the order of the chain, asked for in chunks of blocks.

    A chunk that the node finds too large is asked for again in smaller ones, which then grow back; `chunk` is the
    largest.
    """

    def __init__(self, rpc: Rpc, deployment: Deployment, *, chunk: int = CHUNK_BLOCKS) -> None:
        self._rpc = rpc
        self.first = deployment.block
        self._decoder = LogDecoder(rpc, deployment)
        self._largest = self._chunk = chunk

    def head(self) -> int:
        """The newest block's number."""
        return self._rpc.w3.eth.block_number

    def tip(self) -> tuple[int, str]:
        """The newest block's number, and its hash in hex."""
        block = self._rpc.w3.eth.get_block("latest")
        return block["number"], block["hash"].to_0x_hex()

    def block_hash(self, number: int) -> str | None:
        """The hash of a block in hex, None where the chain is shorter."""
        block = self._rpc.find_block(number)
        return None if block is None else block["hash"].to_0x_hex()

    def event(self, record: LogRecord) -> Event:
        """Raises `UndecodableLogError`."""
        return self._decoder.event(record)

    def poll(self, from_block: int, to_block: int | None = None) -> list[Event]:
        """The events of the blocks `from_block` to `to_block` (default: the newest), both included.

        Raises `RpcError`, `UndecodableLogError`, `ChainUnsettledError`.
        """
        last = self.head() if to_block is None else to_block
        return [self.event(record) for batch in self.batches(from_block, last) for record in batch.records]

    def batches(self, from_block: int, to_block: int) -> Iterator[Batch]:
        """The logs of the blocks `from_block` to `to_block`, chunk by chunk. Raises `RpcError`, `ChainUnsettledError`."""
        start = max(from_block, self.first)
        while start <= to_block:
            end = min(to_block, start + self._chunk - 1)
            try:
                records = self._records(start, end)
            except RpcError:
                if self._chunk == 1:
                    raise
                self._chunk = max(1, self._chunk // 4)
                continue
            yield Batch(start, end, records)
            start = end + 1
            self._chunk = min(self._largest, self._chunk * 2)

    def _records(self, start: int, end: int) -> list[LogRecord]:
        # Not `eth.get_logs`: the store keeps raw JSON and rereads recent blocks, so formatting would be wasted.
        query = {"address": self._decoder.addresses, "fromBlock": hex(start), "toBlock": hex(end)}
        for _ in range(_REORG_RETRIES):
            try:
                return self._decoder.records(self._rpc.request("eth_getLogs", query))
            except BlockReplacedError:
                continue
        raise ChainUnsettledError(f"blocks {start} to {end} were replaced {_REORG_RETRIES} times while they were read")


@cache
def _events_by_topic(contract: str) -> dict[bytes, Any]:
    events = offline_web3().eth.contract(abi=load(contract).entries("event")).all_events()
    return {event_abi_to_log_topic(event.abi): event for event in events}


def _to_bytes(value: str | bytes) -> bytes:
    return bytes.fromhex(value[2:]) if isinstance(value, str) else bytes(value)


def _to_int(value: str | int) -> int:
    return int(value, 16) if isinstance(value, str) else value
