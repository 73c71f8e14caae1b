"""Keep a running trainer within its owner's limits, and tell the owner what it is doing."""

import asyncio
import contextlib
import datetime
import logging
import threading
from collections.abc import AsyncIterator, Callable
from typing import NoReturn

from cachetools import TTLCache
from msgspec.structs import replace

from hydra_node.daemon import pause
from hydra_node.daemon.activity import NOT_RUNNING, Activity, TrainerState, publish
from hydra_node.daemon.limits import LimitSource
from hydra_node.daemon.owner_load import LoadMeter, OwnerDemand
from hydra_node.events import Event
from hydra_node.ipfs.blockstore.store import BlockStore
from hydra_node.p2p.tasks import in_background
from hydra_node.runner.disk import trainer_quota
from hydra_node.session.config import InvalidConfigError
from hydra_node.session.limits import Limits
from hydra_node.system import power

CHECK_SECONDS = 2.0
DISK_SECONDS = 600.0  # for which the reported disk limit may be old, since the default takes a walk over the files

_log = logging.getLogger(__name__)


def restriction(limits: Limits, now: datetime.time, *, is_on_battery: bool) -> str:
    """Return why the hours or the power supply forbid training, or an empty string."""
    if limits.hours is not None and now not in limits.hours:
        return f"it is outside the hours {limits.hours}"
    if is_on_battery and not limits.on_battery:
        return "the computer is on battery power"
    return ""


class Governor:
    """Follows the settings, the pause and the state of the computer for one trainer.

    Args:
        source: Where the limits are read at every check.
        store: The node's block store, whose quota is reported.
        activity: The trainer's first report.
    """

    def __init__(self, source: LimitSource, store: BlockStore, activity: Activity) -> None:
        self._store = store
        self._disk_limits = TTLCache[int | None, float](1, DISK_SECONDS)
        self._source = source
        self._limits = source.defaults
        self._pause_reason = ""
        self._settings_error = ""
        self._meter = LoadMeter()
        self._demand = OwnerDemand()
        self._activity = activity
        self._published = activity
        self._publishing = threading.Lock()
        self._observing = threading.Lock()

    def current_pause_reason(self) -> str:
        return self._pause_reason

    def observe(self, event: Event) -> None:
        """Take note of one of the trainer's events, in any thread."""
        with self._observing:
            self._activity = self._activity.after(event)

    @contextlib.asynccontextmanager
    async def governing(self, apply: Callable[[Limits], None]) -> AsyncIterator[None]:
        """Check before the context begins and regularly during it, and pass the limits to `apply` each time.

        Raises:
            InvalidConfigError: A limit is invalid at the start. Later, the last valid limits stay in force.
        """

        async def keep_checking() -> NoReturn:
            while True:
                await asyncio.sleep(CHECK_SECONDS)
                apply(await asyncio.to_thread(self._check))

        self._limits = self._source.read()
        ending = NOT_RUNNING
        try:
            apply(await asyncio.to_thread(self._check))
            async with in_background(keep_checking()):
                yield
        except Exception as error:
            ending = str(error)
            raise
        finally:
            self._publish(replace(self._activity, state=TrainerState.STOPPED, detail=ending))

    def _check(self) -> Limits:
        try:
            self._limits = self._source.read()
        except (InvalidConfigError, OSError) as error:  # a typing error must neither end a job nor lift a limit
            if str(error) != self._settings_error:
                _log.warning("keeping the earlier limits: %s", error)
            self._settings_error = str(error)

        asked = pause.current(self._source.home)
        restricted = restriction(self._limits, datetime.datetime.now().time(), is_on_battery=power.is_on_battery())
        self._pause_reason = str(asked or restricted or self._owner_demand())

        report = replace(self._activity, limits=self._limits.describe(), disk_limit=self._disk_limit())
        if self._pause_reason and report.state is TrainerState.TRAINING:
            report = replace(report, detail=f"about to pause, because {self._pause_reason}")
        elif self._pause_reason:
            report = replace(report, state=TrainerState.PAUSED, detail=self._pause_reason)
        self._publish(report)
        return self._limits

    def _disk_limit(self) -> float:
        quota = self._store.quota
        gigabytes = self._disk_limits.get(quota)
        if gigabytes is None:
            gigabytes = self._disk_limits[quota] = trainer_quota(self._store) / 1e9
        return gigabytes

    def _owner_demand(self) -> str:
        if self._limits.busy_limit == 1:
            return ""
        return self._demand.observe(self._meter.measure(), self._limits.busy_limit)

    def _publish(self, report: Activity) -> None:
        with self._publishing:
            # The thread of a canceled check may get here after the last report.
            if report != self._published and self._published.state is not TrainerState.STOPPED:
                publish(self._source.home, report)
                self._published = report
