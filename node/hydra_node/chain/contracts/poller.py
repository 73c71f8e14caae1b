"""The one poller of a connection. Every task that follows the chain waits for it, and then reads the event store.

Endpoints count requests, and a hosted network's single process answers all of its members. So no task has a timer of
its own, and the requests do not depend on the number of tasks or jobs. The most urgent waiter sets the interval, and
nothing is polled while nobody waits. The connection's own transactions start a poll at once.
"""

import asyncio
import contextlib
import math
import threading
import time
from collections.abc import Callable
from concurrent.futures import Future
from dataclasses import dataclass
from enum import Enum, auto
from typing import Self

from hydra_node.chain.contracts.plan import Values
from hydra_node.chain.deployment import Deployment
from hydra_node.chain.events.rollbacks import HostRestoredError
from hydra_node.chain.finality import LOCAL_CHAINS

FASTEST_SECONDS = 0.4
IDLE_POLLS_PER_WINDOW = 5
POLLS_PER_GRACE = 10
WORKING_POLLS_PER_WINDOW = 30  # validators leave a tenth of a phase for their transaction, and this takes a third of it


class Urgency(Enum):
    """How soon a task needs news."""

    IDLE = auto()
    """Whatever it waits for leaves at least one of the deployment's shortest windows to act."""
    WORKING = auto()
    """It has a seat, a vote or an unchecked result, or a person waits for it."""


@dataclass(frozen=True, slots=True)
class Intervals:
    """The seconds between polls at each urgency."""

    idle: float
    working: float

    def within(self, parameters: Values) -> Self:
        """Return these intervals, shortened as far as the windows of a deployment with these parameters require."""
        min_window = int(parameters["min_window"])
        appeal_period = int(parameters["appeal_seconds"]) + int(parameters["appeal_windows"]) * min_window
        grace = int(parameters["grace_seconds"])  # which is all that a quorum must leave to the other voters
        idle = min(self.idle, min(min_window, appeal_period) / IDLE_POLLS_PER_WINDOW)
        working = min(self.working, idle, min_window / WORKING_POLLS_PER_WINDOW, grace / POLLS_PER_GRACE)
        return type(self)(max(idle, FASTEST_SECONDS), max(working, FASTEST_SECONDS))

    def of(self, urgency: Urgency) -> float:
        return self.idle if urgency is Urgency.IDLE else self.working


DEVNET_INTERVALS = Intervals(idle=FASTEST_SECONDS, working=FASTEST_SECONDS)
HOSTED_INTERVALS = Intervals(idle=2.0, working=0.5)
PUBLIC_INTERVALS = Intervals(idle=60.0, working=10.0)


def intervals_of(deployment: Deployment, *, is_hosted: bool) -> Intervals:
    """Return the intervals for a deployment. One that does not state its windows may have the shortest."""
    is_devnet = deployment.chain_id in LOCAL_CHAINS and not is_hosted
    if is_devnet or deployment.origin is None:
        return DEVNET_INTERVALS
    longest = HOSTED_INTERVALS if is_hosted else PUBLIC_INTERVALS
    return longest.within(deployment.origin.parameters)


@dataclass(frozen=True, slots=True)
class _Poll:
    """A finished poll, and the monotonic times at which it began and ended."""

    began: float = -math.inf
    ended: float = -math.inf
    error: Exception | None = None


@dataclass(frozen=True, slots=True)
class _Demand:
    """What a waiter asks for: a poll that began after the monotonic time of the last transaction that it knows of."""

    urgency: Urgency
    after: float

    def is_met_by(self, poll: _Poll) -> bool:
        # A poll that was already under way lacks the waiter's own transaction, which would seem not to have happened.
        return poll.began > self.after or poll.error is not None


class Poller:
    """Calls `poll` in a thread of its own, so that no other work can delay it. Thread-safe, and for any event loop.

    Args:
        poll: Reads the chain's news. Blocking.
        intervals: The pauses between polls.
        count_rollbacks: Returns how often a host has restored an older backup, as of the last poll.
    """

    def __init__(
        self, poll: Callable[[], None], intervals: Intervals, count_rollbacks: Callable[[], int] = lambda: 0
    ) -> None:
        self.count_rollbacks = count_rollbacks
        self._poll = poll
        self._changed = threading.Condition()
        self._intervals = intervals
        self._last = _Poll()
        self._woken_at = -math.inf
        self._waiters: dict[Future[_Poll], _Demand] = {}
        self._is_running = False

    def subscribe(self) -> "Subscription":
        """Return a reader of the polls for one task."""
        return Subscription(self)

    def wake(self) -> None:
        """Make the next poll due now, because the chain has changed."""
        with self._changed:
            self._woken_at = time.monotonic()
            self._changed.notify()

    async def _after(self, seen: _Poll | None, urgency: Urgency) -> _Poll:
        """Return the last poll if it is neither `seen` nor too old for the urgency, and otherwise the next one."""
        waiter = Future[_Poll]()
        with self._changed:
            if self._last is not seen and self._seconds_until_due(urgency) > 0:
                return self._last
            self._waiters[waiter] = _Demand(urgency, after=self._woken_at)
            self._changed.notify()
            if not self._is_running:
                # A daemon, because a request waits for as long as an outage lasts.
                threading.Thread(target=self._run, name="poller", daemon=True).start()
                self._is_running = True
        try:
            return await asyncio.wrap_future(waiter)
        finally:
            with self._changed:
                self._waiters.pop(waiter, None)
                self._changed.notify()

    def _seconds_until_due(self, urgency: Urgency) -> float:
        if self._woken_at >= self._last.began:
            return 0.0
        # One failure must not cost a second interval, which a window has no room for.
        interval = self._intervals.of(Urgency.WORKING if self._last.error else urgency)
        return self._last.ended + interval - time.monotonic()

    def _run(self) -> None:
        while self._wait_until_due():
            began = time.monotonic()
            try:
                self._poll()
                finished = _Poll(began, time.monotonic())
            except Exception as error:  # noqa: BLE001  every waiter raises it
                finished = _Poll(began, time.monotonic(), error)
            with self._changed:
                self._last = finished
                served = [waiter for waiter, demand in self._waiters.items() if demand.is_met_by(finished)]
                for waiter in served:
                    del self._waiters[waiter]
            for waiter in served:
                if waiter.set_running_or_notify_cancel():
                    waiter.set_result(finished)

    def _wait_until_due(self) -> bool:
        """Return True once a waiter needs a poll, or False if none is left and the thread must end."""
        with self._changed:
            while self._waiters:
                seconds = min(self._seconds_until_due(demand.urgency) for demand in self._waiters.values())
                if seconds <= 0:
                    return True
                self._changed.wait(seconds)
            self._is_running = False
            return False


class Subscription:
    """One task's place in the sequence of polls, so that it misses none that ends while it is busy."""

    def __init__(self, poller: Poller) -> None:
        self._poller = poller
        self._seen: _Poll | None = None
        self._rollbacks: int | None = None

    async def next(self, urgency: Urgency, *, tick: float | None = None) -> bool:
        """Wait until the event store is newer than at the last call, and no older than the urgency allows.

        Args:
            urgency: How soon the caller needs news.
            tick: Seconds after which to return anyway, for a task that also watches something other than the chain.
                It sends no request, and does not apply before the first poll has ended.

        Returns:
            Whether there was a poll.

        Raises:
            HydraError: The poll has failed, typically with `RpcUnavailableError`. The next call waits for another.
            HostRestoredError: What the caller has read from the event store since its first call may be undone.
        """
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(tick if self._seen else None) as timeout:
                self._seen = await self._poller._after(self._seen, urgency)
        if timeout.expired():
            return False
        assert self._seen is not None
        if self._seen.error:
            raise self._seen.error.with_traceback(None)
        earlier, self._rollbacks = self._rollbacks, self._poller.count_rollbacks()
        if earlier not in (None, self._rollbacks):
            raise HostRestoredError
        return True
