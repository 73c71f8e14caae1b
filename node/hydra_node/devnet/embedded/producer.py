"""Block production and timestamps."""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from typing import TypeVar

from eth.abc import SignedTransactionAPI
from eth_typing import Address

from hydra_node.devnet.embedded.evm import BuildResult, EvmChain
from hydra_node.devnet.embedded.pool import TransactionPool

log = logging.getLogger(__name__)

Result = TypeVar("Result")

_INSTANT_BUDGET = 1.0
_INTERVAL_BUDGET_FRACTION = 0.8


class ChainClock:
    """The wall clock plus an adjustable offset, in seconds."""

    def __init__(self, now: Callable[[], float] = time.time) -> None:
        self._now = now
        self.offset = 0.0

    def now(self) -> float:
        return self._now() + self.offset

    def set(self, timestamp: float) -> None:
        self.offset = timestamp - self._now()


@dataclass(frozen=True, slots=True)
class _Snapshot:
    head: bytes
    offset: float


class BlockProducer:
    """Builds blocks from the pool, one at a time, off the event loop.

    With `block_time` > 0, a block is mined at that interval, even if empty, and never timestamped ahead of the clock.
    With 0, executable transactions are mined immediately. Timestamps increase by at least one second per block, so a
    busy chain may then run ahead of the clock.
    """

    def __init__(
        self, chain: EvmChain, pool: TransactionPool[SignedTransactionAPI], clock: ChainClock, block_time: int
    ) -> None:
        self.chain = chain
        self.pool = pool
        self.clock = clock
        self.block_time = block_time
        self._snapshots: dict[int, _Snapshot] = {}
        self._snapshots_taken = 0
        self._lock = asyncio.Lock()
        self._arrived = asyncio.Event()
        self._builder = ThreadPoolExecutor(max_workers=1, thread_name_prefix="block-builder")
        if chain.head.timestamp > clock.now():
            clock.set(chain.head.timestamp)

    def transaction_arrived(self) -> None:
        self._arrived.set()

    async def run(self) -> None:
        """Produce blocks until canceled. A block in progress is completed and persisted."""
        try:
            while True:
                if self.block_time:
                    await self._next_interval()
                else:
                    await self._next_arrival()
        finally:
            await asyncio.to_thread(self._builder.shutdown)

    async def mine(self, timestamp: int | None = None) -> None:
        """Mine a block now, at `timestamp` if given. Raises ValueError unless that is after the head."""
        async with self._lock:
            latest = self.chain.head.timestamp
            if timestamp is not None and timestamp <= latest:
                raise ValueError(f"timestamp {timestamp} is not after the latest block's {latest}")
            await self._build(timestamp)
            if timestamp is not None or self.chain.head.timestamp > self.clock.now():
                self.clock.set(self.chain.head.timestamp)

    async def mine_waiting(self) -> bool:
        """Mine a block if any transaction is executable, and return whether one was."""
        async with self._lock:
            return await self._build(only_with_transactions=True) is not None

    def advance(self, seconds: int) -> None:
        """Advance time from the clock or the head's timestamp, whichever is later."""
        self.clock.set(max(self.clock.now(), self.chain.head.timestamp) + seconds)

    def next_timestamp(self) -> int:
        return max(int(self.clock.now()), self.chain.head.timestamp + 1)

    def snapshot(self) -> int:
        """Take a snapshot and return its ID, which is valid until the process exits."""
        self._snapshots_taken += 1
        self._snapshots[self._snapshots_taken] = _Snapshot(self.chain.head.hash, self.clock.offset)
        return self._snapshots_taken

    async def revert(self, number: int) -> bool:
        """Revert to a snapshot, invalidating it and all later ones. Return False if it does not exist."""
        async with self._lock:
            snapshot = self._snapshots.get(number)
            if snapshot is None:
                return False
            self._snapshots = {key: value for key, value in self._snapshots.items() if key < number}
            self.pool.clear()
            await self._in_builder(lambda: self.chain.rewind(snapshot.head))
            self.clock.offset = snapshot.offset
            return True

    async def _next_interval(self) -> None:
        due = self.chain.head.timestamp + self.block_time
        delay = due - self.clock.now()
        if delay > 0:
            await asyncio.sleep(min(delay, self.block_time))
        async with self._lock:
            if self.clock.now() >= self.chain.head.timestamp + self.block_time:
                await self._build()

    async def _next_arrival(self) -> None:
        await self._arrived.wait()
        self._arrived.clear()
        if await self.mine_waiting():
            self._arrived.set()

    async def _build(self, timestamp: int | None = None, *, only_with_transactions: bool = False) -> BuildResult | None:
        return await self._in_builder(lambda: self._build_in_thread(timestamp, only_with_transactions))

    def _build_in_thread(self, timestamp: int | None, only_with_transactions: bool) -> BuildResult | None:
        state = self.chain.state(self.chain.head)
        candidates = self.pool.executable(lambda sender: state.get_nonce(Address(sender)))
        if only_with_transactions and not candidates:
            return None
        budget = self.block_time * _INTERVAL_BUDGET_FRACTION if self.block_time else _INSTANT_BUDGET
        built = self.chain.build(candidates, timestamp or self.next_timestamp(), budget)
        mined = {transaction.hash for transaction in built.block.transactions}
        self.pool.discard([transaction for transaction in candidates if transaction.hash in mined])
        for transaction, reason in built.rejected:
            log.warning("dropped transaction 0x%s: %s", transaction.hash.hex(), reason)
        self.pool.discard([transaction for transaction, _ in built.rejected])
        return built

    async def _in_builder(self, work: Callable[[], Result]) -> Result:
        return await asyncio.shield(asyncio.get_running_loop().run_in_executor(self._builder, work))
