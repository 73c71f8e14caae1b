"""The clock of a hosted chain, which stands still only while the host's process or its validator is down.

Every window and deadline of the contracts is in chain time. So instead of extending each of them after downtime, the
host lets no time pass during it. The clock resumes where it stopped, whatever the machine's own clock says. Nothing
that members do, or fail to do, enters into it: a host that nobody can reach keeps running, and long durations see its
jobs and campaigns through the night.

On other chains, time passes because empty blocks are mined, and every block stays on disk for good. A hosted chain
instead publishes its time beside its latest block, and answers calls as of that time. A client that sees a deadline
pass then sends the transaction that is due, and only that needs a block. The one exception is the draw of a committee,
whose seed is the hash of a later block.
"""

import time
from dataclasses import dataclass
from pathlib import Path

from eth.abc import SignedTransactionAPI

from hydra_node.chain.bindings.events import DrawRequested
from hydra_node.chain.events.layouts import layout_of
from hydra_node.devnet.embedded.evm import EvmChain
from hydra_node.devnet.embedded.producer import BlockProducer

TICK_SECONDS = 0.05
MAX_TICK_SECONDS = 5.0
"""The most that one tick counts. A longer gap between two ticks means that the machine was asleep."""
SEED_BLOCKS = 2
"""The blocks that must follow a request for a draw: one whose hash is the seed, and one from which it can be read."""
_TIME_BYTES = 8


@dataclass(frozen=True, slots=True)
class SavedTime:
    """The file at `path`, from which the clock resumes after a restart. The latest block may be days older.

    The file is overwritten in place every second, which takes no free space. It is not flushed to the disk, which would
    keep a laptop's disk awake, so a power cut may set the clock back by some seconds.
    """

    path: Path

    def read(self) -> int:
        """Return the saved chain time, or 0 if the file is missing or damaged."""
        saved = self.path.read_bytes() if self.path.exists() else b""
        # The time is stored twice, because a damaged one could lie years ahead, and so end every job.
        first, second = saved[:_TIME_BYTES], saved[_TIME_BYTES:]
        return int.from_bytes(first) if first == second else 0

    def write(self, chain_time: int) -> None:
        with self.path.open("r+b" if self.path.exists() else "wb") as file:
            file.write(2 * chain_time.to_bytes(_TIME_BYTES))
            file.truncate()


def awaits_seed(chain: EvmChain) -> bool:
    """Return whether one of the latest blocks has requested a draw whose seed needs another block."""
    draw_topic = int.from_bytes(layout_of(DrawRequested).signature)
    head = chain.head.block_number
    recent_blocks = chain.used_blocks(head - SEED_BLOCKS + 1, head)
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
        self._last_turn: dict[bytes, int] = {}  # the latest block with a transaction of each sender

    def now(self) -> float:
        return self._now

    def chain_time(self) -> int:
        return max(self._published, self.chain.head.timestamp)

    def tick(self, seconds: float) -> None:
        """Let `seconds` pass, unless the clock is paused."""
        self.advance(0 if self.is_paused else min(seconds, MAX_TICK_SECONDS))

    def advance(self, seconds: float) -> int:
        # The treasury's blocks have gone ahead during a pause, and the clock must not wait until it has caught up.
        self._now = max(self._now + seconds, self.chain.head.timestamp - 1)
        return round(seconds)

    def _candidates(self) -> list[SignedTransactionAPI]:
        """Return the executable transactions: first the host's own, then those whose senders have waited longest.

        A block has room for about a second of work. In the order of their arrival, a member's backlog of expensive
        transactions would hold up everybody. Turns alone would still make the validator miss the deadline of its vote,
        since one person can join with many wallets, each of which gets a turn.
        """
        in_turn = sorted(super()._candidates(), key=lambda each: self._last_turn.get(each.sender, 0))
        return sorted(in_turn, key=lambda each: each.sender not in self._own_accounts)

    def run(self) -> None:
        while not self._stopped.wait(TICK_SECONDS):
            with self._building:
                self.mine_if_due(time.monotonic())

    def mine_if_due(self, monotonic_time: float) -> None:
        """Mine a block if a transaction or a draw needs one, and otherwise only publish the time."""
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
