"""What the chain knows of an account's transactions: which it has, which it has mined, how deep below its head."""

from __future__ import annotations

import contextlib
import time
from dataclasses import dataclass
from typing import TYPE_CHECKING

from eth_typing import Hash32
from eth_utils.address import to_checksum_address

from hydra_node.chain.rpc.client import Rpc
from hydra_node.chain.tx.outbox import Entry

if TYPE_CHECKING:
    from web3.types import TxReceipt

POLL_SECONDS = 0.1
_SAVING_SECONDS = 10.0


@dataclass(frozen=True, slots=True)
class Inclusion:
    """Asks the node behind `rpc` about the transactions of `address`."""

    rpc: Rpc
    address: str

    def head(self) -> int:
        """The number of the newest block."""
        return self.rpc.w3.eth.block_number

    def mined_count(self) -> int:
        """How many of the account's transactions are mined: the nonce of the next to be."""
        return self.rpc.w3.eth.get_transaction_count(to_checksum_address(self.address), "latest")

    def knows(self, tx_hash: bytes) -> bool:
        """Whether the node has the transaction, waiting or mined."""
        return bool(self.rpc.request("eth_getTransactionByHash", f"0x{tx_hash.hex()}"))

    def mined(self, entry: Entry) -> TxReceipt | None:
        """The raw receipt of whichever offer was mined, the newest first; None while none is."""
        from web3.exceptions import TransactionNotFound

        for offer in reversed(entry.offers):
            with contextlib.suppress(TransactionNotFound):
                receipt = self.rpc.w3.eth.get_transaction_receipt(Hash32(offer.tx_hash))
                if receipt.get("blockHash"):
                    return receipt
        return None

    def is_taken(self, entry: Entry) -> bool:
        """Whether the nonce is used, and by none of the offers."""
        return entry.nonce is not None and self.mined_count() > entry.nonce and self.mined(entry) is None

    def is_deep(self, mined: TxReceipt, blocks: int) -> bool:
        """Whether a raw receipt's block has at least `blocks` above it."""
        return not blocks or self.head() - mined["blockNumber"] >= blocks

    def finds(self, tx_hash: bytes, nonce: int) -> bool:
        """Whether the node has the transaction, or shows it once it has saved the block that used its nonce.

        A repeated request can meet its own first copy, waiting or mined, and then some nodes say that the nonce is too
        low although they show no such transaction yet.
        """
        deadline = time.monotonic() + _SAVING_SECONDS
        while True:
            used = self.mined_count() > nonce
            if self.knows(tx_hash):
                return True
            if used or time.monotonic() >= deadline:
                return False
            # JSON-RPC over HTTP tells of nothing by itself: it has to be asked.
            time.sleep(POLL_SECONDS)
