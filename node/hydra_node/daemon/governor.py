"""Keep a running trainer within its owner's limits, and tell the owner what it is doing."""

import asyncio
import contextlib
import dataclasses
import datetime
import logging
import threading
from collections.abc import AsyncIterator, Callable
from typing import NoReturn

import psutil
from msgspec.structs import replace

from hydra_node.daemon import pause
from hydra_node.daemon.activity import NOT_RUNNING, Activity, TrainerState, publish
from hydra_node.daemon.card_watch import CardWatch
from hydra_node.daemon.owner_load import LoadMeter, OwnerDemand
from hydra_node.events import Event, Joined, Notice, Step, Topic
from hydra_node.machine.graphics_cards import busy_reason
from hydra_node.networks.computers import MAX_TEXT_LENGTH, Computer, ComputerState
from hydra_node.p2p.tasks import in_background
from hydra_node.protocol.access import AWAITING_CONFIRMATION
from hydra_node.session.config import InvalidConfigError, LimitSource
from hydra_node.session.limits import Limits
from hydra_node.system import power

CHECK_SECONDS = 2.0
ON_BATTERY = "the computer is on battery power"
_FOR_THE_HOST = {pause.Pause().reason: "paused by its owner", ON_BATTERY: "on battery", " (the setting busy_limit)": ""}
"""The words of a pause's reason that address the computer's owner, and what a host is told in their place."""
_STAGES: dict[str, str] = {
    Topic.FETCHING: "downloading the model",
    Topic.AWAITING_SEAT: "waiting for its turn in a job",
    Topic.SEATED: "downloading the data and checking the model",
    Topic.BENCHMARK: "waiting for the training to begin",
    Topic.DISK_FULL: "its disk is full",
    Topic.TRAINED: "",
    Topic.WAITING: "",
}
"""What a host is told after a trainer's notice. The notices themselves are too long, and speak of pay."""
_BEGINS_WORK = (Topic.FETCHING, Topic.AWAITING_COMMITTEE, Topic.AWAITING_SEAT, Topic.SEATED)
_ENDS_WORK = (Topic.WAITING, Topic.PASSED_OVER, Topic.AWAITING_SETTLEMENT, Topic.DISK_FULL)

_log = logging.getLogger(__name__)


def restriction(limits: Limits, now: datetime.time, *, is_on_battery: bool) -> str:
    """Return why the owner's limits forbid training at the local time `now` or on battery, or "" if they allow it."""
    if limits.hours is not None and now not in limits.hours:
        return f"it is outside the hours {limits.hours}"
    if is_on_battery and not limits.on_battery:
        return ON_BATTERY
    return ""


class Governor:
    """Keeps one running trainer within its owner's limits, decides when it must pause, and publishes its status.

    A trainer pauses if the owner has asked for that, outside the allowed hours, on battery, and while other programs
    need the computer or all of its graphics cards. While it has a job and may work on it, the computer does not fall
    asleep on mains power.

    Args:
        source: Where the limits are read at every check.
        activity: The trainer's first status report.
        uses_cards: Whether the trainer follows the setting `device`. Otherwise the limits say "cpu".
        is_waiting: Returns whether the organizer of a hosted network has yet to confirm this computer, which is a
            further reason to pause.
    """

    def __init__(
        self,
        source: LimitSource,
        activity: Activity,
        *,
        uses_cards: bool = True,
        is_waiting: Callable[[], bool] = lambda: False,
    ) -> None:
        self._is_waiting = is_waiting
        self._source = source
        self._uses_cards = uses_cards
        self._cards = CardWatch()
        self._limits = source.defaults
        self.pause_reason = ""
        """Why the trainer should pause, as of the latest check, or "" if it may work."""
        self.core_speed = 0.0
        """The multiply-adds per second of one of this computer's cores, or 0 until they have been measured."""
        self._memory = psutil.virtual_memory().total // 10**9
        self._stage = ""
        self._has_job = False
        self._is_forbidden = False
        self._settings_error = ""
        self._meter = LoadMeter()
        self._demand = OwnerDemand()
        self._activity = activity
        self._published = activity
        self._publishing = threading.Lock()
        self._observing = threading.Lock()

    def observe(self, event: Event) -> None:
        """Update the trainer's status report with one of its events. It is safe to call from any thread."""
        with self._observing:
            self._activity = self._activity.after(event)
            topic = event.topic if isinstance(event, Notice) else None
            if isinstance(event, Joined | Step) or topic in _BEGINS_WORK:
                self._has_job = True
            elif topic in _ENDS_WORK:
                self._has_job = False
            if topic is Topic.FETCHING:
                self._cards.begin_job()
            if isinstance(event, Step):
                self._stage = f"job {event.job}"
            elif isinstance(event, Notice) and event.topic in (Topic.PASSED_OVER, Topic.JOB_FAILED):
                self._stage = event.message.partition(";")[0]  # the rest is a remedy for the computer's owner
            elif isinstance(event, Notice):
                self._stage = _STAGES.get(event.topic, self._stage)

    def describe(self) -> list[Computer]:
        """Return this computer's state, such as training or paused and why, for the organizer of a hosted network.

        The list has one entry. Its name is empty, since the network's host fills that in.
        """
        state = ComputerState.TRAINING if self._activity.state is TrainerState.TRAINING else ComputerState.READY
        reason = self._stage
        if self.pause_reason:
            state = ComputerState.PAUSED
            reason = self.pause_reason
            for own_words, plain_words in _FOR_THE_HOST.items():
                reason = reason.replace(own_words, plain_words)
        cores, speed = self._limits.usable_threads, self.core_speed * self._limits.cpu_limit
        computer = Computer("", is_tab=False, state=state, reason=reason[:MAX_TEXT_LENGTH], cores=cores, speed=speed)
        card, card_speed = self._cards.capacity(self._limits.device)
        return [
            dataclasses.replace(
                computer, memory=self._memory, card=card, card_speed=card_speed * self._limits.cpu_limit
            )
        ]

    @contextlib.asynccontextmanager
    async def enforce_limits(self, apply: Callable[[Limits], None]) -> AsyncIterator[None]:
        """During an `async with` block, reread the owner's limits every two seconds and pass them to `apply`.

        The first check precedes the block. Each check also updates the reason to pause and the status report. The
        `device` that is passed on leaves out the cards that other programs need.

        Raises:
            InvalidConfigError: A limit is invalid at the start. Later, the last valid limits stay in force.
        """

        async def keep_checking() -> NoReturn:
            while True:
                await asyncio.sleep(CHECK_SECONDS)
                apply(await asyncio.to_thread(self._check))

        async def keep_cards_tested() -> NoReturn:
            while True:
                if self._uses_cards and not self.pause_reason:
                    await self._cards.keep_tested(self._limits.device)
                await asyncio.sleep(CHECK_SECONDS)

        self._limits = self._source.read()
        ending = NOT_RUNNING
        try:
            apply(await asyncio.to_thread(self._check))
            # A pause for other programs does not count: the computer would fall asleep before the trainer could resume.
            with power.stay_awake(lambda: self._has_job and not self._is_forbidden), self._cards.recording_faults():
                async with in_background(keep_checking(), keep_cards_tested()):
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
        unconfirmed = AWAITING_CONFIRMATION if self._is_waiting() else ""
        self._is_forbidden = bool(asked or unconfirmed or restricted)
        device, busy_limit = self._limits.device if self._uses_cards else "cpu", self._limits.busy_limit
        allowed = self._cards.check(device, busy_limit, is_training=self._has_job and not self.pause_reason)
        card_demand = busy_reason(busy_limit) if allowed.must_pause else ""
        self.pause_reason = str(asked or unconfirmed or restricted or self._owner_demand() or card_demand)

        cards = self._cards.describe(device, busy_limit) if self._uses_cards else ()
        report = replace(self._activity, limits=self._limits.describe(), cards=cards)
        if self.pause_reason and report.state is TrainerState.TRAINING:
            report = replace(report, detail=f"about to pause, because {self.pause_reason}")
        elif self.pause_reason:
            report = replace(report, state=TrainerState.PAUSED, detail=self.pause_reason)
        self._publish(report)
        return dataclasses.replace(self._limits, device=allowed.device)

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
