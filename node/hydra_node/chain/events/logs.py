"""Download and decode the contracts' event logs, with evidence that none is missing.

A node that lacks the end of a range of blocks may answer for the blocks that it has, without an error. The query
therefore also asks for a *witness*: the last log of the range, from whichever contract, found through headers and
receipts. An answer that contains the witness comes from a node that has the whole range on the same fork, and was not
cut short.

Two answers must also agree, since a node's index can have gaps. For an old range that is all the evidence: a witness
brings all other logs of its contract with it, which is too much for a long history.

Anyone can fill a block with more logs than an endpoint returns at once. So if no answer for a single block contains its
witness, the block is read from its receipts.
"""

import contextlib
import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import cache, lru_cache, partial
from typing import Any, NamedTuple

from eth_abi.exceptions import DecodingError
from eth_typing import Hash32

from hydra_node.chain import frozen_abi
from hydra_node.chain.abi import artifacts
from hydra_node.chain.bindings.base import ContractEvent
from hydra_node.chain.deployment import Deployment
from hydra_node.chain.events.layouts import layouts_in
from hydra_node.chain.rpc.client import Rpc
from hydra_node.chain.rpc.errors import NoResponseError, RpcError, RpcUnavailableError
from hydra_node.chain.rpc.schema import time_at, to_int
from hydra_node.errors import HydraError

RECENT_BLOCKS = 1_024
"""The number of latest blocks whose logs get the stricter check for completeness, since a node may still lack them.

Their logs are read with `RangeReader.witnessed`, and those of older blocks with `RangeReader.twice`.
"""
_CACHED_BLOCKS = 256
_QUERIES_BEFORE_RECEIPTS = 3  # which cost a request for each transaction

Log = Mapping[str, Any]


class RangeFailedError(NoResponseError):
    """A node refused a request for the logs of a range of blocks, or answered in part. A shorter range may work."""


class RangeReader:
    """Downloads the raw logs of the contracts at `addresses` in a range of blocks, with three levels of assurance.

    Ranges include both ends. Every method may raise `NoResponseError`.
    """

    def __init__(self, rpc: Rpc, addresses: Sequence[str]) -> None:
        self._rpc = rpc
        self._addresses = addresses
        self._summary = lru_cache(_CACHED_BLOCKS)(self._fetch_summary)

    def once(self, first: int, last: int, also: Sequence[str] = ()) -> list[Log]:
        """Return the logs of the blocks `first` to `last` from one request, which a faulty node may answer in part.

        The logs are in chain order, and include those of the further contract addresses in `also`.
        """
        query = {"address": sorted({*self._addresses, *also}), "fromBlock": hex(first), "toBlock": hex(last)}
        try:
            answer = self._rpc.request("eth_getLogs", query)
        except (RpcError, RpcUnavailableError) as error:
            if first == last:
                raise  # the connection has already retried it
            raise RangeFailedError(error.what) from None
        logs = {_identity(log): log for log in answer if not log.get("removed")}
        # Two logs at one position with different block hashes mean that the node answered during a reorganization.
        if len({identity[:2] for identity in logs}) < len(logs):
            raise RangeFailedError(f"the logs of blocks {first} to {last} come from two forks")
        return [logs[identity] for identity in sorted(logs)]

    def twice(self, first: int, last: int, also: Sequence[str] = ()) -> list[Log]:
        """Request the logs of the blocks `first` to `last` twice, to detect an incomplete answer, and return them.

        The logs include those of the further contract addresses in `also`.

        Raises:
            RangeFailedError: The two answers differ.
        """
        logs = self.once(first, last, also)
        if list(map(_identity, logs)) != list(map(_identity, self.once(first, last, also))):
            raise RangeFailedError(f"nodes disagree about the logs of blocks {first} to {last}")
        return logs

    def witnessed(self, first: int, last: int) -> list[Log]:
        """Return the logs of the blocks `first` to `last`, after checking that a lagging node has not cut them short.

        The answer must contain the range's very last log, which is found independently through transaction receipts.
        """
        witness = self._find_witness(first, last)
        if witness is None:
            return self.once(first, last)
        logs = self._containing(witness, first, last) if first < last else self._block_of(witness)
        return [log for log in logs if log["address"].lower() in self._addresses]

    def _containing(self, witness: Log, first: int, last: int) -> list[Log]:
        logs = self.twice(first, last, also=[witness["address"].lower()])
        if _content(witness) not in map(_content, logs):
            raise RangeFailedError(f"a node left out logs of blocks {first} to {last}")
        return logs

    def _block_of(self, witness: Log) -> list[Log]:
        number = to_int(witness["blockNumber"])
        for _ in range(_QUERIES_BEFORE_RECEIPTS):
            with contextlib.suppress(RangeFailedError):
                # Two blocks, because the connection takes the refusal of a single one for an outage.
                logs = self._containing(witness, number - 1, number)
                return [log for log in logs if to_int(log["blockNumber"]) == number]
        block = _complete(self._rpc.request("eth_getBlockByHash", witness["blockHash"], False))
        logs = [log for transaction in block["transactions"] for log in self._logs_of(transaction, block)]
        return [{**log, "logIndex": hex(index)} for index, log in enumerate(logs)]

    def _find_witness(self, first: int, last: int) -> Log | None:
        witness, parent = self._summarize(self._rpc.request("eth_getBlockByNumber", hex(last), False))
        for _ in range(last - first):
            if witness is not None:
                break
            witness, parent = self._summary(parent)
        return witness

    def _fetch_summary(self, block_hash: str) -> tuple[Log | None, str]:
        return self._summarize(self._rpc.request("eth_getBlockByHash", block_hash, False))

    def _summarize(self, block: Any) -> tuple[Log | None, str]:
        """Return a block's last log, if it has any, and its parent's hash."""
        block = _complete(block)
        for transaction in reversed(block["transactions"] if _may_have_logs(block) else []):
            logs = self._logs_of(transaction, block)
            if logs:
                return logs[-1], block["parentHash"]
        return None, block["parentHash"]

    def _logs_of(self, transaction: str, block: Any) -> list[Log]:
        receipt = self._rpc.request("eth_getTransactionReceipt", transaction)
        if not receipt or receipt.get("blockHash") != block["hash"]:
            raise NoResponseError(f"a node lacks the receipts of block {to_int(block['number'])}")
        return list(receipt["logs"])


def _complete(block: Any) -> Any:
    if not block or not block.get("parentHash") or block.get("transactions") is None:
        raise NoResponseError("a node lacks a recent block")
    return block


def _content(log: Log) -> tuple[object, ...]:
    """Describe a log without its index, which Ganache counts from zero in each receipt."""
    return log["blockHash"], log["transactionHash"], log["address"].lower(), log["topics"], log["data"]


def _may_have_logs(block: Mapping[str, Any]) -> bool:
    return block.get("logsBloom") != "0x" + "00" * 256


def _identity(log: Log) -> tuple[int, int, str]:
    return to_int(log["blockNumber"]), to_int(log["logIndex"]), log["blockHash"]


CHUNK_BLOCKS = 2_000
SILENT_SECONDS = 10.0  # after which a catch-up shows its progress
_TIMESTAMP_CACHE_SIZE = 4_096
_ERC20 = "HydraToken"


class BlockReplacedError(NoResponseError):
    """A block could not be read, because a reorganization removed it or the node does not have it yet."""


@dataclass(frozen=True, slots=True)
class LogRecord:
    """An undecoded contract log, as `raw` JSON or from a web3.py receipt, with the `timestamp` of its block."""

    raw: Mapping[str, Any]
    timestamp: int


@dataclass(frozen=True, slots=True)
class LogRange:
    """All of the contracts' undecoded logs in the blocks `first` to `last` inclusive, in chain order."""

    first: int
    last: int
    records: Sequence[LogRecord]


class LatestBlock(NamedTuple):
    """The header of a chain's latest block, as far as the event store needs it.

    Attributes:
        number: The block's number.
        hash: Its hash, in hex.
        timestamp: The current chain time. On a hosted network, that can be later than the block itself.
        parent: The hash of its parent, in hex.
        may_have_logs: False only if the block's Bloom filter shows that it has no logs.
    """

    number: int
    hash: str
    timestamp: int
    parent: str = ""
    may_have_logs: bool = True


class LogDecoder:
    """Turns the raw logs of a network's contracts into the event classes of `chain.bindings.events`.

    Args:
        rpc: The connection from which the timestamps of blocks are read.
        addresses: The contracts' addresses, by name. Logs of other addresses are ignored.
        only_frozen: Whether to skip all events but those in `chain.frozen_abi`. An older release may mean something
            else by the others.
    """

    def __init__(self, rpc: Rpc, addresses: Mapping[str, str], *, only_frozen: bool = False) -> None:
        self._only_frozen = only_frozen
        self._rpc = rpc
        self._contracts = {address.lower(): name for name, address in addresses.items()}
        self.time_of = lru_cache(_TIMESTAMP_CACHE_SIZE)(self._fetch_time)

    def _fetch_time(self, block_hash: bytes) -> int:
        block = self._rpc.find_block(Hash32(block_hash))
        if block is None:
            raise BlockReplacedError(f"block 0x{block_hash.hex()} is unknown to the node")
        return block["timestamp"]

    def records(self, logs: Iterable[Mapping[str, Any]]) -> list[LogRecord]:
        """Return the raw `logs` of Hydra's contracts, each with its timestamp. Raises `BlockReplacedError`."""
        ours = (log for log in logs if str(log["address"]).lower() in self._contracts and not log.get("removed"))
        return [LogRecord(log, self._timestamp(log)) for log in ours]

    def _timestamp(self, log: Log) -> int:
        stated = to_int(log.get("blockTimestamp") or 0)  # by newer nodes, which saves a request for each block
        return stated or self.time_of(_to_bytes(log["blockHash"]))

    def decode(self, logs: Iterable[Mapping[str, Any]]) -> list[ContractEvent]:
        """Decode the raw `logs` of Hydra's contracts into events. Raises `HydraError`, `BlockReplacedError`."""
        return list(filter(None, map(self.event, self.records(logs))))

    def event(self, record: LogRecord) -> ContractEvent | None:
        """Decode one raw log into its event, or return None if Hydra has no class for that event.

        Raises:
            HydraError: The log does not match its contract's ABI.
        """
        log = record.raw
        contract = self._contracts[str(log["address"]).lower()]
        topics = [_to_bytes(topic) for topic in log["topics"]]
        if self._only_frozen and not _is_frozen(contract, topics):
            return None
        try:
            layout = layouts_in(contract)[topics[0]]
            fields = layout.decode(topics[1:], _to_bytes(log["data"]))
        except LookupError, ValueError, DecodingError:
            if contract == _ERC20:  # any ERC-20, which may have events of its own
                return None
            raise HydraError(
                f"{contract} emitted a log that is not in its ABI (block {to_int(log['blockNumber'])})",
                remedy="use the release that deployed the contracts",
            ) from None
        if layout.kind is None:
            return None
        return layout.kind(
            **fields,
            block=to_int(log["blockNumber"]),
            block_hash=_to_bytes(log["blockHash"]),
            tx_hash=_to_bytes(log["transactionHash"]),
            tx_index=to_int(log["transactionIndex"]),
            log_index=to_int(log["logIndex"]),
            timestamp=record.timestamp,
        )


class EventLog:
    """Downloads the logs of a network's contracts with `eth_getLogs`, in ranges of blocks that the endpoint can serve.

    The range is halved after any failure, and grows back to `chunk` blocks. The token's own logs are included only
    `with_transfers`.
    """

    def __init__(
        self, rpc: Rpc, deployment: Deployment, *, chunk: int = CHUNK_BLOCKS, with_transfers: bool = False
    ) -> None:
        self._rpc = rpc
        self.first = deployment.block
        self._decoder = LogDecoder(rpc, deployment.addresses, only_frozen=deployment.is_older)
        addresses = [
            address.lower() for name, address in deployment.addresses.items() if with_transfers or name != _ERC20
        ]
        self._ranges = RangeReader(rpc, addresses)
        self._max_chunk = self._chunk = chunk

    def tip(self) -> LatestBlock:
        """Request the header of the chain's latest block, with the current chain time."""
        block = self._rpc.request("eth_getBlockByNumber", "latest", False)
        number, timestamp = to_int(block["number"]), time_at(block)
        return LatestBlock(
            number, block["hash"].lower(), timestamp, block.get("parentHash") or "", _may_have_logs(block)
        )

    def glance(self, first: int, last: int) -> list[LogRecord] | None:
        """Return the logs of the blocks `first` to `last` from one request, without checking that they are complete.

        The result is None if the request fails, or if the range is too long for one request.
        """
        if last - first >= self._chunk:
            return None
        try:
            return self._decoder.records(self._ranges.once(first, last))
        except NoResponseError:
            return None

    def block_hash(self, number: int) -> str | None:
        """Request the hash of the block with this `number`, in hex. Return None if the chain has no such block yet."""
        return self._rpc.block_hash(number)

    def event(self, record: LogRecord) -> ContractEvent | None:
        """Decode one raw log into its event, or return None if Hydra has no class for that event."""
        return self._decoder.event(record)

    def observe(self, block: int) -> None:
        """Note that the chain has reached the block number `block`, so that answers from nodes behind it are refused.

        Use it for a block that this connection has not seen itself, such as one that another process has stored.
        """
        self._rpc.observe(block)

    def batches(self, from_block: int, head: int) -> Iterator[LogRange]:
        """Download all logs from the block `from_block` up to and including the block `head`, and yield them in ranges.

        Raises:
            RpcUnavailableError: No endpoint gave a complete answer in time.
        """
        start = max(from_block, self.first)
        began = time.monotonic()
        while start <= head:
            if time.monotonic() - began >= SILENT_SECONDS:  # some endpoints serve only ten blocks at a time
                self._rpc.outages.report(f"catching up with the chain: at block {start:,} of {head:,}")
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
                # Each provider has its own limit on a range, and its own error for it. So the limit is found by trial:
                # halve after a failure, and grow by a quarter after a success.
                longer = (end - start + 1) * 5 // 4 + 1
                self._chunk = min(self._max_chunk, max(self._chunk, longer))
                return LogRange(start, end, self._decoder.records(logs))


def _is_frozen(contract: str, topics: Sequence[bytes]) -> bool:
    layout = layouts_in(contract).get(topics[0]) if topics and contract in _contract_names() else None
    return layout is not None and layout.kind is not None and layout.kind.__name__ in frozen_abi.EVENTS


_contract_names = cache(artifacts.names)


def _to_bytes(value: str | bytes) -> bytes:
    return bytes.fromhex(value[2:]) if isinstance(value, str) else bytes(value)
