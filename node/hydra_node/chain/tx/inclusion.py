"""Queries for the inclusion and confirmation depth of transactions."""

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
_INDEXING_TIMEOUT = 10.0


@dataclass(frozen=True, slots=True)
class Inclusion:
    """The node's view of the transactions of `address`."""

    rpc: Rpc
    address: str

    def head(self) -> int:
        return self.rpc.w3.eth.block_number

    def mined_count(self) -> int:
        """Return the account's transaction count at the latest block."""
        return self.rpc.w3.eth.get_transaction_count(to_checksum_address(self.address), "latest")

    def has_transaction(self, tx_hash: bytes) -> bool:
        """Return whether the node has the transaction, pending or mined."""
        return bool(self.rpc.request("eth_getTransactionByHash", f"0x{tx_hash.hex()}"))

    def find_receipt(self, entry: Entry) -> TxReceipt | None:
        """Return the receipt of whichever attempt was mined, or None."""
        from web3.exceptions import TransactionNotFound

        for attempt in reversed(entry.attempts):
            with contextlib.suppress(TransactionNotFound):
                receipt = self.rpc.w3.eth.get_transaction_receipt(Hash32(attempt.tx_hash))
                if receipt.get("blockHash"):
                    return receipt
        return None

    def is_replaced(self, entry: Entry) -> bool:
        """Return whether an unrelated transaction has used the entry's nonce."""
        return entry.nonce is not None and self.mined_count() > entry.nonce and self.find_receipt(entry) is None

    def has_confirmations(self, mined: TxReceipt, blocks: int) -> bool:
        return not blocks or self.head() - mined["blockNumber"] >= blocks

    def wait_until_indexed(self, tx_hash: bytes, nonce: int) -> bool:
        """Return whether the node has the transaction, waiting briefly for the block that used its nonce.

        When a resend races with the original, some nodes report "nonce too low" before they return the transaction.
        """
        deadline = time.monotonic() + _INDEXING_TIMEOUT
        while True:
            used = self.mined_count() > nonce
            if self.has_transaction(tx_hash):
                return True
            if used or time.monotonic() >= deadline:
                return False
            time.sleep(POLL_SECONDS)
