"""The transactions that wait for a block."""

import threading
from collections.abc import Callable, Collection

from eth.abc import SignedTransactionAPI
from eth_typing import Address

from hydra_node.devnet.jsonrpc import RefusalError

MAX_TRANSACTIONS = 8192
MAX_PER_SENDER = 1024
REPLACEMENT_PERCENT = 110


class TransactionPool:
    """A bounded, thread-safe pool with one transaction for each sender and nonce."""

    def __init__(self) -> None:
        self._waiting: dict[tuple[Address, int], SignedTransactionAPI] = {}  # in order of arrival
        self._lock = threading.Lock()

    def get(self, transaction_hash: bytes) -> SignedTransactionAPI | None:
        with self._lock:
            return next((each for each in self._waiting.values() if each.hash == transaction_hash), None)

    def add(self, transaction: SignedTransactionAPI) -> None:
        """Add a transaction. It replaces one with its nonce if it raises both fees by 10%. Raises RefusalError."""
        slot = (transaction.sender, transaction.nonce)
        with self._lock:
            if slot in self._waiting:
                _check_replacement(transaction, self._waiting[slot])
            elif len(self._waiting) >= MAX_TRANSACTIONS:
                raise RefusalError("txpool is full")
            elif [sender for sender, _ in self._waiting].count(transaction.sender) >= MAX_PER_SENDER:
                raise RefusalError("txpool is full for this account")
            self._waiting[slot] = transaction

    def next_nonce(self, sender: Address, nonce: int) -> int:
        """Return the sender's first nonce from `nonce` on that no waiting transaction has."""
        with self._lock:
            while (sender, nonce) in self._waiting:
                nonce += 1
        return nonce

    def executable(self, nonce_of: Callable[[Address], int]) -> list[SignedTransactionAPI]:
        """Return the transactions that follow no gap in their sender's nonces, in the order in which they became so."""
        ready = []
        arrived = {}
        with self._lock:
            due = {sender: nonce_of(sender) for sender, _ in self._waiting}
            self._waiting = {slot: each for slot, each in self._waiting.items() if each.nonce >= due[each.sender]}
            for (sender, nonce), transaction in self._waiting.items():
                arrived[sender, nonce] = transaction
                while (sender, due[sender]) in arrived:
                    ready.append(arrived[sender, due[sender]])
                    due[sender] += 1
        return ready

    def discard(self, hashes: Collection[bytes]) -> None:
        with self._lock:
            self._waiting = {slot: each for slot, each in self._waiting.items() if each.hash not in hashes}


def _check_replacement(new: SignedTransactionAPI, old: SignedTransactionAPI) -> None:
    if new.hash == old.hash:
        raise RefusalError("already known")
    raises_fee = 100 * new.max_fee_per_gas >= REPLACEMENT_PERCENT * old.max_fee_per_gas
    raises_tip = 100 * new.max_priority_fee_per_gas >= REPLACEMENT_PERCENT * old.max_priority_fee_per_gas
    if not (raises_fee and raises_tip):
        raise RefusalError("replacement transaction underpriced")
