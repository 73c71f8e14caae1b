"""The clock of a hosted chain, which stands still only while the host or its validator is down, or its disk is full.

Every period and deadline of the contracts is in chain time. So instead of extending each of them after downtime, the
host lets no time pass during it. The clock resumes where it stopped, whatever the machine's own clock says. Members
cannot stop the clock. It also runs while none of them can reach the host, so jobs and campaigns rely on long durations
to outlast a night in which the members are offline.

On other chains, time passes because empty blocks are mined, and every block stays on disk for good. A hosted chain
instead publishes its time beside its latest block, and answers calls as of that time. A client that sees a deadline
pass then sends the transaction that is due, and only that needs a block. Empty blocks are mined only for the random
draw of a committee of validators, whose seed is the hash of a later block.
"""

import threading
import time
from dataclasses import dataclass
from pathlib import Path

from eth.abc import SignedTransactionAPI

from hydra_node.chain.bindings.events import DrawRequested
from hydra_node.chain.embedded.evm import EvmChain
from hydra_node.chain.embedded.producer import BlockProducer
from hydra_node.chain.events.layouts import layout_of

GATHER_SECONDS = 0.05
"""How long a hosted chain waits before it mines, so that a batch of transactions shares a block."""
PAUSED_TICK_SECONDS = 0.25
MAX_TICK_SECONDS = 5.0
"""The most seconds by which one call of `PausingProducer.tick` advances a hosted chain's clock.

A longer gap between two calls means that the machine was asleep, which must not bring deadlines closer.
"""
SEED_BLOCKS = 2
"""How many blocks must be mined after a contract has requested the random draw of a committee of validators.

The hash of the first is the draw's seed. A contract can read that hash only from the second block on.
"""
_TIME_BYTES = 8


@dataclass(frozen=True, slots=True)
class SavedTime:
    """The file that holds a hosted chain's current time, from which its clock resumes after a restart.

    The latest block cannot tell that time, since it may be days older. The file is overwritten in place every second,
    which takes no free space. It is not flushed to the disk, which would keep a laptop's disk awake, so a power cut may
    set the clock back by some seconds.
    """

    path: Path

    def read(self) -> int:
        """Return the saved chain time, or 0 if the file is missing or damaged."""
        saved = self.path.read_bytes() if self.path.exists() else b""
        # The time is stored twice, because a damaged one could lie years ahead, and so end every job.
        first, second = saved[:_TIME_BYTES], saved[_TIME_BYTES:]
        return int.from_bytes(first) if first == second else 0

    def write(self, chain_time: int) -> None:
        """Overwrite the file with the chain's current time, in seconds."""
        with self.path.open("r+b" if self.path.exists() else "wb") as file:
            file.write(2 * chain_time.to_bytes(_TIME_BYTES))
            file.truncate()


def awaits_seed(chain: EvmChain) -> bool:
    """Return whether the chain needs an empty block, because a committee's draw waits for the hash of a later block."""
    draw_topic = int.from_bytes(layout_of(DrawRequested).signature)
    latest = chain.head.block_number
    recent_blocks = chain.used_blocks(latest - SEED_BLOCKS + 1, latest)
    logs = [log for block in recent_blocks for receipt in block.receipts for log in receipt.logs]
    return any(log.topics[0] == draw_topic for log in logs)


class PausingProducer(BlockProducer):
    """Mines the blocks of a hosted chain, by a clock that advances only when `tick` is called.

    The ticks come from another thread than the one that mines. Otherwise, the time that a member's expensive
    transaction takes could not be told from the machine's sleep, and the member could slow the clock down.

    Args:
        chain: The chain to extend.
        treasury: The only account whose transactions make a block during a pause. Each block is a second later than
            its parent, so any other sender could keep the clock running.
        validator: The account of the host's validator. Like the treasury, it does not wait for its turn.
        saved_time: Where the chain's time is kept across restarts.
        resume_at: The chain time that was last saved there.

    Attributes:
        is_paused: Whether the clock stands still.
    """

    def __init__(
        self, chain: EvmChain, treasury: bytes, validator: bytes, saved_time: SavedTime, resume_at: int
    ) -> None:
        super().__init__(chain, block_time=1)
        self.is_paused = True
        self._treasury = treasury
        self._own_accounts = {treasury, validator}
        self._saved_time = saved_time
        self._published = resume_at
        self._now = float(self.chain_time())
        self._mined_at = 0.0
        self._news = threading.Event()  # of a transaction, a tick or the end
        self._last_turn: dict[bytes, int] = {}  # the latest block with a transaction of each sender

    def now(self) -> float:
        """Return the reading of the chain's own clock in seconds, which lags real time by all pauses so far."""
        return self._now

    def chain_time(self) -> int:
        """Return the current time on a hosted network's chain, in Unix seconds.

        It is the latest block's timestamp, unless the host has since announced a later time without mining a block.
        """
        return max(self._published, self.chain.head.timestamp)

    def seconds_until_tick(self) -> float:
        """Return how long the next `tick` can wait. Clients see only whole seconds, so each needs one tick."""
        # A timer may fire a little early.
        return PAUSED_TICK_SECONDS if self.is_paused else 1.01 - self._now % 1

    def tick(self, seconds: float) -> None:
        """Advance the chain's clock by the `seconds` of real time since the last tick, unless the clock is paused.

        At most MAX_TICK_SECONDS count, since a longer gap means that the machine was asleep.
        """
        self.advance(0 if self.is_paused else min(seconds, MAX_TICK_SECONDS))

    def advance(self, seconds: float) -> int:
        """Move the chain's clock forward by `seconds`, even if it is paused, and return them rounded."""
        # The treasury's blocks have gone ahead during a pause, and the clock must not wait until it has caught up.
        self._now = max(self._now + seconds, self.chain.head.timestamp - 1)
        self._news.set()
        return round(seconds)

    def submit(self, transaction: SignedTransactionAPI) -> None:
        super().submit(transaction)
        self._news.set()

    def stop(self) -> None:
        super().stop()
        self._news.set()

    def _candidates(self) -> list[SignedTransactionAPI]:
        """Return the executable transactions: first the host's own, then those whose senders have waited longest.

        A block has room for about a second of work. In the order of their arrival, a member's backlog of expensive
        transactions would hold up everybody. Turns alone would still make the validator miss the deadline of its vote,
        since one person can join with many wallets, each of which gets a turn.
        """
        in_turn = sorted(super()._candidates(), key=lambda each: self._last_turn.get(each.sender, 0))
        return sorted(in_turn, key=lambda each: each.sender not in self._own_accounts)

    def run(self) -> None:
        """Mine blocks as they are needed, until `stop` is called. Blocking."""
        while self._news.wait() and not self._stopped.wait(0 if self.pool.is_empty() else GATHER_SECONDS):
            self._news.clear()
            with self._building:
                before = self.chain.head.block_number
                self.mine_if_due(time.monotonic())
            # A block may need another, and `stop` may have come just before the event was cleared.
            if self.chain.head.block_number != before or self._stopped.is_set():
                self._news.set()

    def mine_if_due(self, monotonic_time: float) -> None:
        """Mine a block if a transaction or a committee's draw needs one.

        Otherwise, only publish the chain's current time.
        """
        senders = set() if self.pool.is_empty() else {each.sender for each in self._candidates()}
        needs_block = self._treasury in senders if self.is_paused else bool(senders) or awaits_seed(self.chain)
        if needs_block:
            # A block may take the clock's next second, but no later one. Otherwise, many blocks would speed it up.
            # The treasury's blocks cannot wait for a clock that is paused, so they go by real time.
            if self._now >= self.chain_time() or monotonic_time - self._mined_at >= 1:
                self._mined_at = monotonic_time
                self._build()
                number = self.chain.head.block_number
                for block in self.chain.used_blocks(number, number):
                    self._last_turn |= {each.sender: number for each in block.transactions}
        elif int(self._now) > self.chain_time():
            now = int(self._now)
            self._saved_time.write(now)  # first, so that no member has seen a later time than a restart resumes from
            self._published = now
