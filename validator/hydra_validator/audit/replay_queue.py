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
"""The most shares into which the time is divided.

This suffices for six hostile members, one stranger and the true accuser. Many honest parties must not dilute it.
"""
MIN_SHARE_SECONDS = 10.0
"""The smallest share. An interruption costs a new sandbox, which takes about as long to start."""


class _Waiting(NamedTuple):
    party: str | None
    rank: tuple[int, ...]


class ReplayQueue:
    """Runs the replays of accusations one at a time, and divides `seconds` of each vote equally among the accusers.

    A *party* is the wallet of a committee member or of the sponsor. All other accusers together are the party None,
    which gets ahead of nobody and interrupts nobody. A party may exceed its share as long as no other is waiting for
    its own.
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
        """Divide the time equally among this many accusing `parties`. A new `vote` number resets the time that each has
        used.
        """
        self._share = max(MIN_SHARE_SECONDS, self._seconds / min(parties, MAX_SHARES))
        if vote != self._vote:
            self._vote = vote
            self._used.clear()
            self._charged_at = time.monotonic()

    @contextlib.asynccontextmanager
    async def turn(self, party: str | None, rank: tuple[int, ...]) -> AsyncIterator[None]:
        """Wait until it is the turn of one of a party's replays, and hold the turn while the context is active.

        Parties that have some of their share left come first. Among those, the lowest `rank` does.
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
        """Return once the party whose replay is running has used up its share, and another party is waiting for its
        own.

        The caller runs this beside the replay, and then interrupts it. Only time spent in this call counts as used.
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
