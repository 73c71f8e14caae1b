"""Evidence that an answer to `eth_getLogs` is complete.

A node that lacks the end of a range may answer for the blocks that it has, without an error. The query therefore also
asks for a *witness*: the last log of the range, from whichever contract, found through headers and receipts. An answer
that contains the witness comes from a node that has the whole range on the same fork, and was not cut short.

Two answers must also agree, since a node's index can have gaps. For an old range that is all the evidence: a witness
brings all other logs of its contract with it, which is too much for a long history.

Anyone can fill a block with more logs than an endpoint returns at once. So if no answer for a single block contains
its witness, the block is read from its receipts.
"""

import contextlib
from collections.abc import Mapping, Sequence
from functools import lru_cache
from typing import Any

from hydra_node.chain.rpc.client import Rpc
from hydra_node.chain.rpc.errors import NoResponseError, RpcError, RpcUnavailableError
from hydra_node.chain.rpc.schema import to_int

RECENT_BLOCKS = 1_024
"""How far below the head a range needs a witness."""
_CACHED_BLOCKS = 256
_QUERIES_BEFORE_RECEIPTS = 3  # which cost a request for each transaction

Log = Mapping[str, Any]


class RangeFailedError(NoResponseError):
    """A range was refused or answered in part. A shorter one may succeed."""


class RangeReader:
    """A reader of the logs of `addresses` in inclusive block ranges. Its methods raise `NoResponseError`."""

    def __init__(self, rpc: Rpc, addresses: Sequence[str]) -> None:
        self._rpc = rpc
        self._addresses = addresses
        self._summary = lru_cache(_CACHED_BLOCKS)(self._fetch_summary)

    def once(self, first: int, last: int, also: Sequence[str] = ()) -> list[Log]:
        """Return one node's answer in chain order, with the logs of the addresses in `also`."""
        query = {"address": sorted({*self._addresses, *also}), "fromBlock": hex(first), "toBlock": hex(last)}
        try:
            answer = self._rpc.request("eth_getLogs", query)
        except (RpcError, RpcUnavailableError) as error:
            if first == last:
                raise  # the connection has already retried it
            raise RangeFailedError(error.what) from None
        logs = {_identity(log): log for log in answer if not log.get("removed")}
        if len({identity[:2] for identity in logs}) < len(logs):
            raise RangeFailedError(f"the logs of blocks {first} to {last} come from two forks")
        return [logs[identity] for identity in sorted(logs)]

    def twice(self, first: int, last: int, also: Sequence[str] = ()) -> list[Log]:
        """Return the logs on which two answers agree."""
        logs = self.once(first, last, also)
        if list(map(_identity, logs)) != list(map(_identity, self.once(first, last, also))):
            raise RangeFailedError(f"nodes disagree about the logs of blocks {first} to {last}")
        return logs

    def witnessed(self, first: int, last: int) -> list[Log]:
        """Return the logs of an answer that contained the range's last log."""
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
