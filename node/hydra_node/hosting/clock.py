"""The clock of a hosted chain, which stands still while an outage of the host keeps members from their deadlines.

Every window and deadline of the contracts is in chain time. So instead of extending each of them after an outage, the
host lets no time pass during one. The clock resumes from the last block, whatever the machine's own clock says.
"""

import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass

from hydra_node.devnet.embedded.evm import EvmChain
from hydra_node.devnet.embedded.producer import BlockProducer

TICK_SECONDS = 0.05
MAX_TICK_SECONDS = 2.0
"""The most that one tick counts. A longer gap means that the machine slept, or was too busy to answer anybody."""
BUSY_SECONDS = 120
"""For how long after a transaction there is a block every second. Short waits, such as for a draw, follow one."""
IDLE_BLOCK_SECONDS = 10
VALIDATOR_SILENCE_SECONDS = 20.0
LINK_SILENCE_SECONDS = 7.0
"""Longer than two of a peer's keepalives, and shorter than the time after which its connection is dropped."""
MAX_CUT_OFF_SECONDS = 24 * 3600.0


@dataclass(slots=True)
class OutageDetector:
    """Tells from the members' connections whether the host has lost its own. Times are monotonic seconds.

    A member that stops closes its connections, and homes do not all lose theirs at once. So if members are connected
    from two or more addresses, and all fall silent together, the fault is the host's, until one is heard again.
    """

    cut_off_at: float | None = None

    def is_cut_off(self, now: float, last_heard: Sequence[float]) -> bool:
        """Update the verdict, given when each other IP address with a connected member was `last_heard`."""
        if any(now - each < LINK_SILENCE_SECONDS for each in last_heard):
            self.cut_off_at = None
        elif self.cut_off_at is None and len(last_heard) >= 2:
            self.cut_off_at = now
        return self.cut_off_at is not None and now - self.cut_off_at < MAX_CUT_OFF_SECONDS


def is_block_due(*, ahead: float, since_transaction: float, since_block: float, has_transactions: bool) -> bool:
    """Return whether to mine now. An idle chain makes few blocks, since each stays on disk for good.

    Args:
        ahead: Seconds by which the clock is ahead of the latest block.
        since_transaction: Seconds on that clock since the latest transaction.
        since_block: Real seconds since the latest block. The treasury's transactions do not wait for the clock.
        has_transactions: Whether any can be mined.
    """
    if has_transactions:
        return ahead >= 0 or since_block >= 1  # the block may take the clock's next second, but no later one
    return ahead >= (1 if since_transaction < BUSY_SECONDS else IDLE_BLOCK_SECONDS)


class PausingProducer(BlockProducer):
    """Mines blocks by a clock that runs only while `is_paused` returns False, and only while this process does.

    Each block is a second later than its parent. So during a pause, only a transaction of the `treasury` makes one.
    Otherwise, any member could keep the clock running.
    """

    def __init__(self, chain: EvmChain, is_paused: Callable[[], bool], treasury: bytes) -> None:
        super().__init__(chain, block_time=1)
        self._is_paused = is_paused
        self._treasury = treasury
        self._now = float(chain.head.timestamp)

    def now(self) -> float:
        return self._now

    def advance(self, seconds: int) -> int:
        self._now += seconds
        return seconds

    def run(self) -> None:
        ticked_at = mined_at = time.monotonic()
        last_transaction = self._now
        while not self._stopped.wait(TICK_SECONDS):
            elapsed = time.monotonic() - ticked_at
            ticked_at += elapsed
            senders = set() if self.pool.is_empty() else {each.sender for each in self._candidates()}
            if self._is_paused():
                senders &= {self._treasury}
            else:
                self._now += min(elapsed, MAX_TICK_SECONDS)
            has_transactions = bool(senders)
            if has_transactions:
                last_transaction = self._now
            if is_block_due(
                ahead=self._now - self.chain.head.timestamp,
                since_transaction=self._now - last_transaction,
                since_block=ticked_at - mined_at,
                has_transactions=has_transactions,
            ):
                mined_at = ticked_at
                with self._building:
                    self._build()
                self._now = max(self._now, self.chain.head.timestamp - 1)
