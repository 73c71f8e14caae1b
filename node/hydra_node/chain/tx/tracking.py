"""What became of an account's transactions, as the chain tells it. Nothing here sends anything or needs a key."""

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
    """Follows the transactions of `address` in `outbox`.

    `finality` is the number of blocks above a transaction that make it final, by default the chain's; `decoder` turns
    the logs of receipts into events, without one receipts have none.
    """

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

    def decode_with(self, decoder: LogDecoder) -> None:
        """From now on receipts carry events."""
        self._decoder, self._times = decoder, decoder.times

    def note_all(self) -> None:
        """Write down what the chain says of every transaction that has not ended."""
        for entry in self._outbox.in_state(TxState.MINED, TxState.SENT):
            self.note(entry)

    def note(self, entry: Entry) -> Entry:
        """Write down what the chain says of a transaction that was sent; the entry as it is now."""
        raw = self.inclusion.mined(entry)
        if raw is not None:
            with contextlib.suppress(RevertedError, TransactionReplacedError, BlockReplacedError):
                self.conclude(entry, raw)
        elif entry.state is TxState.MINED:
            return self._outbox.unmined(entry.number)
        else:
            self.note_replacement(entry)
        return self._outbox.entry(entry.number)

    def note_replacement(self, entry: Entry) -> None:
        """Write down that another transaction took the nonce, if one did."""
        if self.inclusion.is_taken(entry):
            taken = TransactionReplacedError(
                f"another transaction took the nonce {entry.nonce} of {self._address}, so {entry.call.title} "
                "will not be mined",
                remedy="check who else uses this account, then send again",
            )
            self._outbox.replaced(entry.number, str(taken))

    def conclude(self, entry: Entry, raw: TxReceipt) -> Receipt:
        """Write down what the receipt `raw` says. Raises `RevertedError`, `TransactionReplacedError` for one that was cancelled,
        `BlockReplacedError`."""
        block, tx_hash = raw["blockNumber"], bytes(raw["transactionHash"])
        if any(offer.cancels and offer.tx_hash == tx_hash for offer in entry.offers):
            reason = f"{entry.call.title} was cancelled"
            self._outbox.replaced(entry.number, reason)
            raise TransactionReplacedError(reason)
        if raw["status"] != 1:
            failure = self.simulation.failure(entry.call, raw)
            self._outbox.failed(entry.number, str(failure), block=block)
            raise failure
        receipt = self._receipt(raw)
        if not entry.state.ended:
            final = self.inclusion.is_deep(raw, self._finality)
            self._outbox.mined(entry.number, block, receipt.block_hash, final=final)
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
