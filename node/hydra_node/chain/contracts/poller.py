"""Poll the chain for new events once for all tasks of a process. Each task waits for a poll, and then reads the store.

Endpoints count requests, and a hosted network's single process answers all of its members. So no task has a timer of
its own, and the number of requests does not depend on the number of tasks or jobs. The most urgent waiter sets the
interval, and nothing is polled while nobody waits. The connection's own transactions start a poll at once.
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
    """How soon a task needs to learn of new events on the chain, which sets the interval between polls."""

    IDLE = auto()
    """The task is only watching for new work, so the chain can be polled rarely.

    Any event that it waits for leaves it at least the network's shortest voting window in which to react.
    """
    WORKING = auto()
    """The task is training, voting or checking a result, or a person is waiting for it."""


@dataclass(frozen=True, slots=True)
class Intervals:
    """The seconds between polls of the chain while all tasks are `idle`, and while any task is `working`."""

    idle: float
    working: float

    def within(self, parameters: Values) -> Self:
        """Return these polling intervals, shortened to meet the deadlines of a deployment with these `parameters`."""
        min_window = int(parameters["min_window"])
        appeal_period = int(parameters["appeal_seconds"]) + int(parameters["appeal_windows"]) * min_window
        grace = int(parameters["grace_seconds"])  # which is all that a quorum must leave to the other voters
        idle = min(self.idle, min(min_window, appeal_period) / IDLE_POLLS_PER_WINDOW)
        working = min(self.working, idle, min_window / WORKING_POLLS_PER_WINDOW, grace / POLLS_PER_GRACE)
        return type(self)(max(idle, FASTEST_SECONDS), max(working, FASTEST_SECONDS))

    def of(self, urgency: Urgency) -> float:
        """Return the seconds between polls for a task with this `urgency`."""
        return self.idle if urgency is Urgency.IDLE else self.working


DEVNET_INTERVALS = Intervals(idle=FASTEST_SECONDS, working=FASTEST_SECONDS)
HOSTED_INTERVALS = Intervals(idle=2.0, working=0.5)
PUBLIC_INTERVALS = Intervals(idle=60.0, working=10.0)


def intervals_of(deployment: Deployment, *, is_hosted: bool) -> Intervals:
    """Return how often to poll a deployment's chain: often on a devnet or hosted network, and rarely on a public chain.

    A deployment that does not state its deadlines may have the shortest, so it is polled like a devnet.
    """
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
    """Polls the chain for new events on behalf of all tasks that wait for them, as often as the most urgent one needs.

    The polls run in a thread of their own, so that no other work can delay them. The class is thread-safe, and serves
    any event loop.

    Args:
        poll: Reads the chain's new events into the event store. Blocking.
        intervals: The pauses between polls.
        count_rollbacks: Returns how often the network's host has restored an older backup, as of the last poll.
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

    def subscribe(self) -> Subscription:
        """Return a subscription with which one task waits for successive polls of the chain."""
        return Subscription(self)

    def wake(self) -> None:
        """Make the next poll of the chain due now, for example because one of this wallet's transactions was mined."""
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
    """Lets one task wait for the next poll of the chain, without missing a poll that ends while the task is busy."""

    def __init__(self, poller: Poller) -> None:
        self._poller = poller
        self._seen: _Poll | None = None
        self._rollbacks: int | None = None

    async def next(self, urgency: Urgency, *, tick: float | None = None) -> bool:
        """Wait until the chain has been polled since the previous call, and recently enough for `urgency`.

        Args:
            urgency: How soon the caller needs to learn of new events.
            tick: Seconds after which to return anyway, for a task that also watches something other than the chain. It
                sends no request, and does not apply before the first poll has ended.

        Returns:
            True after a poll, or False if `tick` has passed without one.

        Raises:
            HydraError: The poll has failed, typically with `RpcUnavailableError`. The next call waits for another.
            HostRestoredError: The host has restored a backup, which may have undone events that the caller has read.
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
