"""The embedded chain's pool of pending transactions, and the producer that decides when to mine them into a block."""

import threading
import time
from collections.abc import Callable, Collection

from eth.abc import SignedTransactionAPI
from eth_typing import Address

from hydra_node.chain.embedded.evm import EvmChain
from hydra_node.chain.embedded.jsonrpc import RefusalError

MAX_TRANSACTIONS = 8192
MAX_PER_SENDER = 1024
REPLACEMENT_PERCENT = 110


class TransactionPool:
    """The transactions that wait to be mined, at most one for each sender and nonce. It is bounded and thread-safe."""

    def __init__(self) -> None:
        self._waiting: dict[tuple[Address, int], SignedTransactionAPI] = {}  # in order of arrival
        self._lock = threading.Lock()

    def get(self, transaction_hash: bytes) -> SignedTransactionAPI | None:
        """Return the pending transaction with this hash, or None if the pool has none."""
        with self._lock:
            return next((each for each in self._waiting.values() if each.hash == transaction_hash), None)

    def add(self, transaction: SignedTransactionAPI) -> None:
        """Add a pending transaction. It replaces one with the same sender and nonce if it raises both fees by 10%.

        Raises:
            RefusalError: The pool is full, or the transaction is known or an underpriced replacement.
        """
        slot = (transaction.sender, transaction.nonce)
        with self._lock:
            if slot in self._waiting:
                _check_replacement(transaction, self._waiting[slot])
            elif len(self._waiting) >= MAX_TRANSACTIONS:
                raise RefusalError("txpool is full")
            elif [sender for sender, _ in self._waiting].count(transaction.sender) >= MAX_PER_SENDER:
                raise RefusalError("txpool is full for this account")
            self._waiting[slot] = transaction

    def is_empty(self) -> bool:
        return not self._waiting

    def next_nonce(self, sender: Address, nonce: int) -> int:
        """Return the first nonce of `sender`, from `nonce` on, that no pending transaction has."""
        with self._lock:
            while (sender, nonce) in self._waiting:
                nonce += 1
        return nonce

    def executable(self, nonce_of: Callable[[Address], int]) -> list[SignedTransactionAPI]:
        """Return the pending transactions that can be mined now, because no gap in their sender's nonces precedes them.

        They are in the order in which they became minable. `nonce_of` returns an account's next nonce on the chain.
        Transactions with a lower nonce are dropped from the pool.
        """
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
        """Remove the transactions with these `hashes` from the pool, once they are mined or have proved invalid."""
        with self._lock:
            self._waiting = {slot: each for slot, each in self._waiting.items() if each.hash not in hashes}


def _check_replacement(new: SignedTransactionAPI, old: SignedTransactionAPI) -> None:
    """Raise RefusalError unless `new` raises both fees of `old` by 10%, as geth requires of a replacement."""
    if new.hash == old.hash:
        raise RefusalError("already known")
    raises_fee = 100 * new.max_fee_per_gas >= REPLACEMENT_PERCENT * old.max_fee_per_gas
    raises_tip = 100 * new.max_priority_fee_per_gas >= REPLACEMENT_PERCENT * old.max_priority_fee_per_gas
    if not (raises_fee and raises_tip):
        raise RefusalError("replacement transaction underpriced")


_BUILDING_SHARE = 0.8  # of the block time


class BlockProducer:
    """Mines the embedded chain's pending transactions into blocks, one block at a time. Thread-safe.

    If `block_time` is positive, a block is mined at that interval, even if it is empty, and is never timestamped ahead
    of the clock. With 0, transactions are mined on arrival. Timestamps increase by at least one second for each block,
    so a busy chain may then run ahead of the clock.
    """

    _MIN_GAP_SECONDS = 1  # between the timestamps of two blocks

    def __init__(self, chain: EvmChain, block_time: int) -> None:
        self.chain = chain
        self.pool = TransactionPool()
        self._block_time = block_time
        self._offset = max(0.0, chain.head.timestamp - time.time())
        self._building = threading.Lock()
        self._stopped = threading.Event()

    def now(self) -> float:
        """Return the time that a block mined now would get: the wall clock, plus the seconds skipped by `advance`."""
        return time.time() + self._offset

    def chain_time(self) -> int:
        """Return the time that clients see as the chain's clock. No future block will have an earlier timestamp."""
        return self.chain.head.timestamp

    def run(self) -> None:
        """Mine a block every `block_time` seconds, and block the calling thread until `stop` is called."""
        if not self._block_time:
            self._stopped.wait()
        while not self._stopped.wait(min(self._seconds_to_next_block(), self._block_time)):
            with self._building:
                if not self._seconds_to_next_block():
                    self._build()

    def stop(self) -> None:
        """Make `run` return after any block that it is mining."""
        self._stopped.set()

    def submit(self, transaction: SignedTransactionAPI) -> None:
        """Add a transaction to those that wait to be mined. If `block_time` is 0, mine it before returning.

        Raises:
            RefusalError: The pool of pending transactions refuses it.
        """
        self.pool.add(transaction)
        if not self._block_time:
            with self._building:
                while self._candidates():
                    self._build()

    def mine(self) -> None:
        """Mine a block now with the pending transactions, even if there are none."""
        with self._building:
            self._build()
            if self.chain.head.timestamp > self.now():
                self.advance(0)  # or the next interval would wait until the clock has caught up

    def advance(self, seconds: int) -> int:
        """Move the chain's clock `seconds` ahead, as tests do to pass a deadline. Return the total seconds skipped.

        The skip starts from the clock or from the latest block's timestamp, whichever is later.
        """
        self._offset = max(self._offset, self.chain.head.timestamp - time.time()) + seconds
        return round(self._offset)

    def _seconds_to_next_block(self) -> float:
        return max(0.0, self.chain.head.timestamp + self._block_time - self.now())

    def _candidates(self) -> list[SignedTransactionAPI]:
        return self.pool.executable(self.chain.state(self.chain.head).get_nonce)

    def _build(self) -> None:
        timestamp = max(int(self.now()), self.chain_time() + self._MIN_GAP_SECONDS)
        budget = _BUILDING_SHARE * max(self._block_time, 1)
        self.pool.discard(self.chain.build(self._candidates(), timestamp, budget))


class EagerProducer(BlockProducer):
    """A block producer that also mines as soon as a transaction is pending, which makes the demo faster.

    Its chain must allow blocks to share a timestamp, so that the extra blocks bring no deadline closer.
    """

    _MIN_GAP_SECONDS = 0
    _GATHER_SECONDS = 0.05  # so that a batch of transactions shares a block

    def run(self) -> None:
        while not self._stopped.wait(self._GATHER_SECONDS):
            with self._building:
                is_due = self._block_time and not self._seconds_to_next_block()
                if is_due or (not self.pool.is_empty() and self._candidates()):
                    self._build()
