"""Fetching and decoding of a deployment's event logs."""

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import cache, lru_cache, partial
from typing import Any

from eth_abi.exceptions import DecodingError
from eth_typing import Hash32
from eth_utils.abi import event_abi_to_log_topic

from hydra_node.chain.abi.artifacts import field_name, load
from hydra_node.chain.abi.codec import from_abi, offline_web3
from hydra_node.chain.bindings import events
from hydra_node.chain.deployment import Deployment
from hydra_node.chain.events.base import Event
from hydra_node.chain.events.ranges import RECENT_BLOCKS, Log, RangeFailedError, RangeReader
from hydra_node.chain.rpc.client import Rpc
from hydra_node.chain.rpc.errors import NoResponseError
from hydra_node.chain.rpc.schema import to_int
from hydra_node.errors import HydraError

CHUNK_BLOCKS = 2_000
_TIMESTAMP_CACHE_SIZE = 4_096
_ERC20 = "HydraToken"


class BlockReplacedError(NoResponseError):
    """A reorg removed a block while it was being read, or the node that was asked does not have it yet."""


@dataclass(frozen=True, slots=True)
class LogRecord:
    """An undecoded log, as raw JSON or from a web3.py receipt, with its block's timestamp."""

    raw: Mapping[str, Any]
    timestamp: int


@dataclass(frozen=True, slots=True)
class LogRange:
    """All logs of blocks `first` to `last` inclusive, in chain order."""

    first: int
    last: int
    records: Sequence[LogRecord]


class LogDecoder:
    """Turns raw logs into the bindings' events, given the contracts' addresses by name."""

    def __init__(self, rpc: Rpc, addresses: Mapping[str, str]) -> None:
        self._rpc = rpc
        self._contracts = {address.lower(): load(name) for name, address in addresses.items()}
        self.time_of = lru_cache(_TIMESTAMP_CACHE_SIZE)(self._fetch_time)

    def _fetch_time(self, block_hash: bytes) -> int:
        block = self._rpc.find_block(Hash32(block_hash))
        if block is None:
            raise BlockReplacedError(f"block 0x{block_hash.hex()} is unknown to the node")
        return block["timestamp"]

    def records(self, logs: Iterable[Mapping[str, Any]]) -> list[LogRecord]:
        """Keep only the deployment's logs and add their timestamps. Raises `BlockReplacedError`."""
        ours = (log for log in logs if str(log["address"]).lower() in self._contracts and not log.get("removed"))
        return [LogRecord(log, self.time_of(_to_bytes(log["blockHash"]))) for log in ours]

    def decode(self, logs: Iterable[Mapping[str, Any]]) -> list[Event]:
        """Return the deployment's events in `logs`. Raises `HydraError`, `BlockReplacedError`."""
        return list(filter(None, map(self.event, self.records(logs))))

    def event(self, record: LogRecord) -> Event | None:
        """Decode one log, or return None for an event that has no binding. Raises `HydraError`."""
        from web3.exceptions import LogTopicError

        log = record.raw
        contract = self._contracts[str(log["address"]).lower()]
        topics = [_to_bytes(topic) for topic in log["topics"]]
        try:
            event = _events_by_topic(contract.name)[topics[0]]
            args = event.process_log({**log, "topics": topics})["args"]
        except (LookupError, LogTopicError, DecodingError):
            if contract.name == _ERC20:  # any ERC-20, which may have events of its own
                return None
            raise HydraError(
                f"{contract.name} emitted a log that is not in its ABI (block {to_int(log['blockNumber'])})",
                remedy="use the release that deployed the contracts",
            ) from None
        kind: type[Event] | None = getattr(events, event.abi["name"], None)
        if kind is None:
            return None
        fields = {field_name(param["name"]): from_abi(param, args[param["name"]]) for param in event.abi["inputs"]}
        return kind(
            **fields,
            block=to_int(log["blockNumber"]),
            block_hash=_to_bytes(log["blockHash"]),
            tx_hash=_to_bytes(log["transactionHash"]),
            tx_index=to_int(log["transactionIndex"]),
            log_index=to_int(log["logIndex"]),
            timestamp=record.timestamp,
        )


class EventLog:
    """A paginated `eth_getLogs` reader. The range shrinks after any failure, and grows back to `chunk`."""

    def __init__(
        self, rpc: Rpc, deployment: Deployment, *, chunk: int = CHUNK_BLOCKS, with_transfers: bool = False
    ) -> None:
        self._rpc = rpc
        self.first = deployment.block
        self._decoder = LogDecoder(rpc, deployment.addresses)
        addresses = [
            address.lower() for name, address in deployment.addresses.items() if with_transfers or name != _ERC20
        ]
        self._ranges = RangeReader(rpc, addresses)
        self._max_chunk = self._chunk = chunk

    def tip(self) -> tuple[int, str]:
        """Return the latest block's number and hex hash."""
        block = self._rpc.w3.eth.get_block("latest")
        return block["number"], block["hash"].to_0x_hex()

    def block_hash(self, number: int) -> str | None:
        """Return a block's hex hash, or None if it is beyond the head."""
        block = self._rpc.find_block(number)
        return None if block is None else block["hash"].to_0x_hex()

    def event(self, record: LogRecord) -> Event | None:
        return self._decoder.event(record)

    def observe(self, block: int) -> None:
        """Make later reads at least as new as a block that another process has stored."""
        self._rpc.observe(block)

    def batches(self, from_block: int, head: int) -> Iterator[LogRange]:
        """Yield all logs from a block up to and including `head`, in batches. Raises `RpcUnavailableError`."""
        start = max(from_block, self.first)
        while start <= head:
            batch = self._rpc.outages.retry(partial(self._longest_batch, start, head))
            yield batch
            start = batch.last + 1

    def _longest_batch(self, start: int, head: int) -> LogRange:
        last_old = head - RECENT_BLOCKS
        limit = head
        read: Callable[[int, int], list[Log]] = self._ranges.witnessed
        if self._rpc.is_local:
            read = self._ranges.once
        elif start <= last_old:
            read = self._ranges.twice
            limit = last_old
        while True:
            end = min(limit, start + self._chunk - 1)
            try:
                logs = read(start, end)
            except RangeFailedError:
                if start == end:
                    raise
                self._chunk = (end - start + 1) // 2
            else:
                longer = (end - start + 1) * 5 // 4 + 1
                self._chunk = min(self._max_chunk, max(self._chunk, longer))
                return LogRange(start, end, self._decoder.records(logs))


@cache
def _events_by_topic(contract: str) -> dict[bytes, Any]:
    events = offline_web3().eth.contract(abi=load(contract).entries("event")).all_events()
    return {event_abi_to_log_topic(event.abi): event for event in events}


def _to_bytes(value: str | bytes) -> bytes:
    return bytes.fromhex(value[2:]) if isinstance(value, str) else bytes(value)
