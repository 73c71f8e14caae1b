"""Transaction status tracking. It needs no key and sends nothing."""

from __future__ import annotations

import contextlib
from typing import TYPE_CHECKING

from hydra_node.chain.abi.reverts import RevertedError
from hydra_node.chain.events.logs import BlockReplacedError, BlockTimes, LogDecoder
from hydra_node.chain.finality import finality_depth
from hydra_node.chain.rpc.client import Rpc
from hydra_node.chain.tx.inclusion import Inclusion
from hydra_node.chain.tx.outbox import Entry, Outbox, TxState
from hydra_node.chain.tx.simulation import Simulation
from hydra_node.chain.tx.transactions import Receipt, TransactionReplacedError

if TYPE_CHECKING:
    from web3.types import TxReceipt


class Tracker:
    """An updater of the outbox entries of `address`. See `Sender` for `decoder` and `finality`."""

    def __init__(
        self, rpc: Rpc, address: str, outbox: Outbox, *, decoder: LogDecoder | None = None, finality: int | None = None
    ) -> None:
        self.inclusion = Inclusion(rpc, address)
        self.simulation = Simulation(rpc, address)
        self._address = address
        self._outbox = outbox
        self._finality = finality_depth(rpc.chain_id) if finality is None else finality
        self._decoder = decoder
        self._times = decoder.times if decoder else BlockTimes(rpc)

    def set_decoder(self, decoder: LogDecoder) -> None:
        self._decoder, self._times = decoder, decoder.times

    def refresh_all(self) -> None:
        """Update the status of all sent transactions that are not final."""
        for entry in self._outbox.in_state(TxState.MINED, TxState.SENT):
            self.refresh(entry)

    def refresh(self, entry: Entry) -> Entry:
        """Update a sent transaction's status from the chain and return the new entry."""
        raw = self.inclusion.find_receipt(entry)
        if raw is not None:
            with contextlib.suppress(RevertedError, TransactionReplacedError, BlockReplacedError):
                self.record_receipt(entry, raw)
        elif entry.state is TxState.MINED:
            return self._outbox.mark_reorged(entry.number)
        else:
            self.detect_replacement(entry)
        return self._outbox.entry(entry.number)

    def detect_replacement(self, entry: Entry) -> None:
        """Mark the entry replaced if another transaction used its nonce."""
        if self.inclusion.is_replaced(entry):
            taken = TransactionReplacedError(
                f"another transaction used nonce {entry.nonce} of {self._address}, so {entry.call.title} "
                "will not be mined",
                remedy="check who else uses this account, then send again",
            )
            self._outbox.mark_replaced(entry.number, str(taken))

    def record_receipt(self, entry: Entry, raw: TxReceipt) -> Receipt:
        """Record a receipt. Raises `RevertedError`, `BlockReplacedError`, or `TransactionReplacedError` if canceled."""
        block, tx_hash = raw["blockNumber"], bytes(raw["transactionHash"])
        if any(attempt.cancels and attempt.tx_hash == tx_hash for attempt in entry.attempts):
            reason = f"{entry.call.title} was canceled"
            self._outbox.mark_replaced(entry.number, reason)
            raise TransactionReplacedError(reason)
        if raw["status"] != 1:
            failure = self.simulation.failure(entry.call, raw)
            self._outbox.mark_failed(entry.number, str(failure), block=block)
            raise failure
        receipt = self._receipt(raw)
        if not entry.state.is_terminal:
            final = self.inclusion.has_confirmations(raw, self._finality)
            self._outbox.mark_mined(entry.number, block, receipt.block_hash, final=final)
        return receipt

    def _receipt(self, raw: TxReceipt) -> Receipt:
        return Receipt(
            tx_hash=bytes(raw["transactionHash"]),
            block=raw["blockNumber"],
            block_hash=bytes(raw["blockHash"]),
            tx_index=raw["transactionIndex"],
            timestamp=self._times.at(raw["blockHash"]),
            gas_used=raw["gasUsed"],
            contract=raw.get("contractAddress"),
            events=tuple(self._decoder.decode(raw["logs"])) if self._decoder else (),
        )
