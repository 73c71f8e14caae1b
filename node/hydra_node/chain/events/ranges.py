"""Evidence that an answer to `eth_getLogs` is complete.

A node that lacks the end of a range may answer for the blocks that it has, without an error. The query therefore also
asks for a *witness*: the last log of the range, from whichever contract, found through headers and receipts. An answer
that contains the witness comes from a node that has the whole range on the same fork, and was not cut short.

Two answers must also agree, since a node's index can have gaps. For an old range that is all the evidence: a witness
brings all other logs of its contract with it, which is too much for a long history.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from functools import lru_cache
from typing import Any

from hydra_node.chain.rpc.client import Rpc
from hydra_node.chain.rpc.errors import NoResponseError, RpcError, RpcUnavailableError
from hydra_node.chain.rpc.schema import to_int

RECENT_BLOCKS = 1_024
"""How far below the head a range needs a witness."""
_CACHED_BLOCKS = 256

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
        logs = self.twice(first, last, also=[witness["address"].lower()])
        if _identity(witness) not in map(_identity, logs):
            raise RangeFailedError(f"a node left out logs of blocks {first} to {last}")
        return [log for log in logs if log["address"].lower() in self._addresses]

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
        if not block or not block.get("parentHash") or block.get("transactions") is None:
            raise NoResponseError("a node lacks a recent block")
        for transaction in reversed(block["transactions"] if _may_have_logs(block) else []):
            receipt = self._rpc.request("eth_getTransactionReceipt", transaction)
            if not receipt or receipt.get("blockHash") != block["hash"]:
                raise NoResponseError(f"a node lacks the receipts of block {to_int(block['number'])}")
            if receipt["logs"]:
                return receipt["logs"][-1], block["parentHash"]
        return None, block["parentHash"]


def _may_have_logs(block: Mapping[str, Any]) -> bool:
    return block.get("logsBloom") != "0x" + "00" * 256


def _identity(log: Log) -> tuple[int, int, str]:
    return to_int(log["blockNumber"]), to_int(log["logIndex"]), log["blockHash"]
