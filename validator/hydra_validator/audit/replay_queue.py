"""Share a vote's time among accusers. A forged state can make a replay arbitrarily slow, at no cost to its accuser."""

import asyncio
import contextlib
import time
from collections import defaultdict
from collections.abc import AsyncIterator
from typing import NamedTuple

MAX_SHARES = 8  # for six hostile members, one stranger and the true accuser; many honest ones must not dilute them
MIN_SHARE_SECONDS = 10.0  # an interruption costs a new sandbox, which takes about as long


class _Waiting(NamedTuple):
    party: str | None
    rank: tuple[int, ...]


class ReplayQueue:
    """Runs replays one at a time, and divides `seconds` of each vote equally among the parties that have accused.

    A *party* is the wallet of a member or of the sponsor. All strangers together are the party None, which gets ahead
    of nobody and interrupts nobody. A party may exceed its share as long as no other is waiting for its own.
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
        """Set the number of `parties`. A new `vote` renews their shares."""
        self._share = max(MIN_SHARE_SECONDS, self._seconds / min(parties, MAX_SHARES))
        if vote != self._vote:
            self._vote = vote
            self._used.clear()
            self._charged_at = time.monotonic()

    @contextlib.asynccontextmanager
    async def turn(self, party: str | None, rank: tuple[int, ...]) -> AsyncIterator[None]:
        """Wait for a turn. Parties that have some of their share left come first, and then the lowest rank."""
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
        """Charge the passing time to the party that has the turn, and return when it must make way for another."""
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
