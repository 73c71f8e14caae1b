"""When blocks are mined, and with which timestamps."""

import threading
import time

from eth.abc import SignedTransactionAPI

from hydra_node.devnet.embedded.evm import EvmChain
from hydra_node.devnet.embedded.pool import TransactionPool

_BUILDING_SHARE = 0.8  # of the block time


class BlockProducer:
    """Builds blocks from the pool, one at a time. Thread-safe.

    With `block_time` > 0, a block is mined at that interval, even if empty, and never timestamped ahead of the clock.
    With 0, transactions are mined on arrival. Timestamps increase by at least one second per block, so a busy chain
    may then run ahead of the clock.
    """

    def __init__(self, chain: EvmChain, block_time: int) -> None:
        self.chain = chain
        self.pool = TransactionPool()
        self._block_time = block_time
        self._offset = max(0.0, chain.head.timestamp - time.time())
        self._building = threading.Lock()
        self._stopped = threading.Event()

    def now(self) -> float:
        """Return the wall clock plus the seconds that have been skipped."""
        return time.time() + self._offset

    def run(self) -> None:
        """Mine a block in every interval, until `stop` is called."""
        if not self._block_time:
            self._stopped.wait()
        while not self._stopped.wait(min(self._seconds_to_next_block(), self._block_time)):
            with self._building:
                if not self._seconds_to_next_block():
                    self._build()

    def stop(self) -> None:
        self._stopped.set()

    def submit(self, transaction: SignedTransactionAPI) -> None:
        """Add a transaction to the pool. Without a block time, return once it is mined. Raises RefusalError."""
        self.pool.add(transaction)
        if not self._block_time:
            with self._building:
                while self._candidates():
                    self._build()

    def mine(self) -> None:
        """Mine a block now."""
        with self._building:
            self._build()
            if self.chain.head.timestamp > self.now():
                self.advance(0)  # or the next interval would wait until the clock has caught up

    def advance(self, seconds: int) -> int:
        """Skip ahead from the clock or the head's timestamp, whichever is later. Return the seconds skipped in all."""
        self._offset = max(self._offset, self.chain.head.timestamp - time.time()) + seconds
        return round(self._offset)

    def _seconds_to_next_block(self) -> float:
        return max(0.0, self.chain.head.timestamp + self._block_time - self.now())

    def _candidates(self) -> list[SignedTransactionAPI]:
        return self.pool.executable(self.chain.state(self.chain.head).get_nonce)

    def _build(self) -> None:
        timestamp = max(int(self.now()), self.chain.head.timestamp + 1)
        budget = _BUILDING_SHARE * max(self._block_time, 1)
        self.pool.discard(self.chain.build(self._candidates(), timestamp, budget))
