"""Share the time of a vote fairly among the parties whose accusations a validator must check by recomputing them.

A forged state can make such a replay arbitrarily slow, at no cost to its accuser. In a plain queue, that would keep a
true accusation from ever being heard.
"""

import asyncio
import contextlib
import time
from collections import defaultdict
from collections.abc import AsyncIterator
from typing import NamedTuple

MAX_SHARES = 8
"""The most equal shares into which a `ReplayQueue` divides a vote's time for recomputing accused work.

With more accusers, each may still use a share of this size, so that a share stays long enough to be useful. Eight
shares suffice for six hostile committee members, one outside accuser and the accuser who is right.
"""
MIN_SHARE_SECONDS = 10.0
"""The least time that a `ReplayQueue` grants each accuser in a vote for the recomputation of its accusations.

Interrupting a recomputation kills its sandbox, and a new sandbox takes about this long to start.
"""


class _Waiting(NamedTuple):
    party: str | None
    rank: tuple[int, ...]


class ReplayQueue:
    """Lets a validator recompute accused work one accusation at a time, and shares the time fairly among the accusers.

    Each such recomputation is a *replay*. In each vote, `seconds` are divided equally among the accusing *parties*. A
    party is the wallet of a committee member or of the sponsor. All other accusers together are the party None, which
    is guaranteed no time. A party may exceed its share as long as no party with unused time is waiting.
    """

    def __init__(self, seconds: float) -> None:
        self._seconds = self._share = seconds
        self._vote = 0
        self._used = defaultdict[str | None, float](float)
        self._charged_at = 0.0
        self._lock = asyncio.Lock()
        self._waiting: list[_Waiting] = []
        self._arrived = asyncio.Event()

    def divide(self, vote: int, parties: int) -> None:
        """Set each accuser's share of the time for recomputing accused work.

        Args:
            vote: A number that identifies the current vote. When it changes, the time that each accuser has used is
                reset.
            parties: The number of accusers among which the time is divided equally.
        """
        self._share = max(MIN_SHARE_SECONDS, self._seconds / min(parties, MAX_SHARES))
        if vote != self._vote:
            self._vote = vote
            self._used.clear()
            self._charged_at = time.monotonic()

    @contextlib.asynccontextmanager
    async def turn(self, party: str | None, rank: tuple[int, ...]) -> AsyncIterator[None]:
        """Wait until an accusation may be recomputed, and keep all others waiting while the context is active.

        Accusers that have not used up their share of the time come first. Otherwise, the lowest `rank` does.

        Args:
            party: The accuser's wallet, or None if it is neither a committee member nor the sponsor.
            rank: The accusation's sort key.
        """
        own = _Waiting(party, rank)
        self._waiting.append(own)
        self._arrived.set()
        try:
            while True:
                # `asyncio.Lock` is fair, so each task passes it on until it reaches the one that comes first.
                async with self._lock:
                    await asyncio.sleep(0)  # lets those that became ready together with this one line up
                    if own == min(self._waiting, key=lambda each: (not self._is_owed_time(each.party), each.rank)):
                        yield
                        return
        finally:
            self._waiting.remove(own)

    async def until_displaced(self, party: str | None) -> None:
        """Wait until the running recomputation of an accusation by `party` must give way to another accuser's.

        That is when `party` has used up its share of the time, and an accuser with unused time is waiting. Await this
        concurrently with the recomputation, and cancel the recomputation if this returns first. The time spent in this
        call is what counts against the share.
        """
        self._charged_at = time.monotonic()
        while True:
            left = self._share - self._used[party]
            if left <= 0 and any(self._is_owed_time(each.party) for each in self._waiting):
                return
            self._arrived.clear()
            try:
                with contextlib.suppress(TimeoutError):
                    async with asyncio.timeout(left if left > 0 else None):
                        await self._arrived.wait()
            finally:
                now = time.monotonic()
                self._used[party] += now - self._charged_at
                self._charged_at = now

    def _is_owed_time(self, party: str | None) -> bool:
        return party is not None and self._used[party] < self._share
