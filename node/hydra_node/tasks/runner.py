"""Run tasks in the background, and try those that fail again."""

import asyncio
import logging
from collections.abc import Awaitable, Callable, Mapping

from hydra_node.errors import HydraError
from hydra_node.p2p.tasks import TaskOwner
from hydra_node.tasks.retries import Retries, RetryRule

Work = Callable[[], Awaitable[object]]

_log = logging.getLogger(__name__)


def _log_delay(key: object, error: Exception) -> None:
    _log.warning("%s is delayed: %s", key, error)


class Runner[K](TaskOwner):
    """Runs tasks, which are named by keys, and retries them by a `rule`. Each failure is given to `report`.

    A task fails by raising HydraError, OSError or MemoryError. Any other error is a bug, which `attempt` and `repeat`
    raise, and which `submit` logs. Use `submit` within `async with`, whose end cancels the tasks that still run.
    """

    def __init__(self, rule: RetryRule, report: Callable[[K, Exception], None] = _log_delay) -> None:
        super().__init__()
        self.retries = Retries[K](rule)
        self._report = report
        self._running: set[K] = set()

    async def attempt(self, key: K, work: Work) -> None:
        """Do a task's work once, unless the task pauses after a failure."""
        if not self.retries.is_due(key):
            return
        try:
            await work()
        except (HydraError, OSError, MemoryError) as error:
            self.retries.record_failure(key)
            self._report(key, error)
        else:
            self.retries.forget(key)

    def submit(self, key: K, work: Work) -> None:
        """Attempt a task beside the others, unless it is running."""
        if key not in self._running:
            self._running.add(key)
            self.start(self.attempt(key, work)).add_done_callback(lambda _: self._running.remove(key))

    async def repeat(
        self, steps: Mapping[K, Work], seconds: float, until: Callable[[], object] = lambda: False
    ) -> None:
        """Attempt some tasks in order, wait `seconds`, and begin again, until canceled or `until` returns true."""
        while not until():
            for key, work in steps.items():
                await self.attempt(key, work)
            await asyncio.sleep(seconds)
