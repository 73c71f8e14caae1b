"""What each trainer on this computer is doing, and what it has earned.

A trainer keeps its status in a file, which `volunteer status` and the dashboard read.
"""

from __future__ import annotations

import contextlib
import logging
import os
import time
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from enum import StrEnum, auto
from pathlib import Path
from typing import TYPE_CHECKING, Self

import msgspec
from msgspec.structs import replace

from hydra_node import events
from hydra_node.chain.bindings.events import Claimed, JobEnded, TrainerBanned, TrainerJoined
from hydra_node.daemon import volunteer_folder
from hydra_node.errors import HydraError
from hydra_node.events import Event, Notice, Topic
from hydra_node.session.registry import processes
from hydra_node.system.filesystem import private_directory, read_shared, write_private

if TYPE_CHECKING:
    from hydra_node.chain.events.store import EventStore

NOT_RUNNING = "the trainer is not running"
KEPT_MESSAGES = 8
MAX_MESSAGE_LENGTH = 500  # it may quote a stranger

_log = logging.getLogger(__name__)


class TrainerState(StrEnum):
    """What a trainer is doing, as `volunteer status` shows it."""

    STOPPED = auto()
    WAITING = auto()
    PREPARING = auto()
    TRAINING = auto()
    PAUSED = auto()


class JobActivity(msgspec.Struct, frozen=True):
    """A trainer's progress in one unfinished job.

    Attributes:
        steps: The job's total steps.
        rate_wei: The pay for each sample.
        step: The steps that the job has completed.
        samples: The samples that this trainer has been credited with.
    """

    steps: int
    rate_wei: int
    step: int = 0
    samples: int = 0


class Activity(msgspec.Struct, frozen=True, kw_only=True):
    """What the trainer of one wallet last reported.

    Attributes:
        state: "stopped", "waiting", "preparing", "training" or "paused".
        detail: What exactly it is doing, or why it is not training.
        limits: The limits in force, in words and by subject.
        cards: A line for each graphics card, with its speed, and why it is not used if it is not.
        jobs: Its unfinished jobs, by number.
        messages: Its latest messages with their Unix times, oldest first.
        pid: Its process, which is registered in `folder` while it runs.
    """

    wallet: str
    pid: int
    folder: str
    state: TrainerState = TrainerState.PREPARING
    detail: str = "starting"
    limits: dict[str, str] | None = None
    cards: tuple[str, ...] = ()
    jobs: dict[int, JobActivity] = {}
    messages: tuple[tuple[int, str], ...] = ()

    @classmethod
    def starting(cls, home: Path, wallet: str, folder: Path) -> Self:
        """Return the first status report of a trainer that is starting in this process.

        The report includes the unfinished jobs from the wallet's previous report, because their pay is still pending.

        Args:
            home: Hydra's home directory, which holds the previous report.
            wallet: The name of the trainer's wallet.
            folder: The directory in which this process is registered, where readers check whether it is still running.
        """
        jobs = next((each.jobs for each in read_all(home) if each.wallet == wallet), {})
        return cls(wallet=wallet, pid=os.getpid(), folder=str(folder), jobs=jobs)

    def after(self, event: Event) -> Self:
        """Return a copy of this status report that is updated with one of the trainer's events."""
        if isinstance(event, events.Step):
            return self._after_step(event)
        text = str(event)[:MAX_MESSAGE_LENGTH]
        jobs = dict(self.jobs)
        if isinstance(event, events.Joined) and event.job:
            samples = jobs[event.job].samples if event.job in jobs else 0
            jobs[event.job] = JobActivity(event.steps, event.rate_wei, samples=samples)
        if isinstance(event, events.Done) and event.job:
            jobs.pop(event.job, None)
        if isinstance(event, Notice) and event.topic is Topic.MOVED_ON:
            jobs = {number: job for number, job in jobs.items() if number != event.job or job.samples}
        changed = replace(self, jobs=jobs)
        if text:
            # A message that repeats, as during an outage, must not displace the others.
            others = [each for each in self.messages if each[1] != text]
            changed = replace(changed, messages=(*others, (int(time.time()), text))[-KEPT_MESSAGES:])
        if state := _state_after(event):
            changed = replace(changed, state=state, detail=text)
        return changed

    def _after_step(self, step: events.Step) -> Self:
        if step.job not in self.jobs:
            return self
        job = self.jobs[step.job]
        job = replace(job, step=step.step + 1, samples=step.credited)
        share = step.share / max(step.samples, 1)
        # The time shows whether the swarm has stalled since.
        detail = f"job {step.job} reached step {job.step:,} of {job.steps:,} at {time.strftime('%H:%M')}"
        detail += f", with {share:.0%} of the samples from this machine"
        return replace(self, state=TrainerState.TRAINING, detail=detail, jobs=self.jobs | {step.job: job})


def _state_after(event: Event) -> TrainerState | None:
    """Return the state that an event begins. Most begin none, such as those about the pay of an earlier job."""
    match event:
        case Notice(topic=Topic.FETCHING | Topic.FETCHING_CHECKPOINT | Topic.BENCHMARK | Topic.RESUMED | Topic.SEATED):
            return TrainerState.PREPARING
        case events.Joined() | Notice(topic=Topic.TRAINED | Topic.WORK_OMITTED | Topic.AWAITING_SEAT):
            return TrainerState.WAITING
        case Notice(topic=Topic.WAITING | Topic.PASSED_OVER | Topic.AWAITING_COMMITTEE | Topic.AWAITING_SETTLEMENT):
            return TrainerState.WAITING
        case Notice(topic=Topic.DISK_FULL):
            return TrainerState.WAITING
        case Notice(topic=Topic.PAUSED):
            return TrainerState.PAUSED
    return None


def publish(home: Path, activity: Activity) -> None:
    """Write a trainer's status report to its file in `home`.

    A failure is only logged, since training needs no report.
    """
    try:
        folder = private_directory(volunteer_folder(home) / "trainers")
        write_private(folder / f"{activity.wallet}.json", msgspec.json.encode(activity))
    except (HydraError, OSError) as error:
        _log.info("cannot publish the trainer's activity: %s", error)


def read_all(home: Path) -> list[Activity]:
    """Return the latest status report of each wallet that has trained in `home`, ordered by the wallet's name.

    A trainer whose process has died is reported as stopped.
    """
    found = []
    for file in sorted(volunteer_folder(home).glob("trainers/*.json")):
        with contextlib.suppress(ValueError, RecursionError):  # damaged, or of another release; a start replaces it
            found.append(_verified(msgspec.json.decode(read_shared(file), type=Activity)))
    return found


def _verified(activity: Activity) -> Activity:
    """Correct the report of a trainer that had no time to say that it stopped."""
    is_alive = any(each.pid == activity.pid for each in processes(Path(activity.folder)).values())
    if is_alive or activity.state is TrainerState.STOPPED:
        return activity
    return replace(activity, state=TrainerState.STOPPED, detail="the trainer was killed, or the computer was shut down")


@dataclass(frozen=True)
class Earning:
    """The pay of one wallet for training in one job.

    Attributes:
        job: The job's number.
        wallet: The wallet's name.
        paid_wei: What has reached the wallet, according to the chain.
        pending_wei: The trainer's own count of what it is still owed, if validators confirm its work.
    """

    job: int
    wallet: str
    paid_wei: int
    pending_wei: int


def earnings_of(history: EventStore, wallets: Mapping[str, str], trainers: Iterable[Activity]) -> list[Earning]:
    """Return the paid and the pending pay in each training job that the wallets have joined, newest job first.

    Args:
        history: The chain's events.
        wallets: The names of the wallets, by address.
        trainers: The status reports of their trainers, which count the samples that are not paid yet.
    """
    worked = {
        (each.wallet, number): job.samples * job.rate_wei for each in trainers for number, job in each.jobs.items()
    }
    found = []
    for address, wallet in wallets.items():
        for job in {event.job_id for event in history.find(TrainerJoined, trainer=address)}:
            paid = sum(event.amount for event in history.find(Claimed, job_id=job, account=address))
            has_ended = bool(history.find(JobEnded, job_id=job))
            is_banned = bool(history.find(TrainerBanned, job_id=job, trainer=address))
            pending = 0 if has_ended or is_banned else max(0, worked.get((wallet, job), 0) - paid)
            found.append(Earning(job, wallet, paid, pending))
    return sorted(found, key=lambda each: each.job, reverse=True)
