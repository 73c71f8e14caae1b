"""Which computers of a hosted network are ready, training, paused or away, and why.

A connection does not tell whether a laptop will train: one that runs on its battery stays connected all day. So each
trainer describes itself to the host every few seconds, and the host's page does so for the tabs that people lend it.
A report is only a member's word. It enters the plans that sponsors confirm, and decides no share of work or pay.
"""

import asyncio
import logging
import time
import timeit
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from enum import StrEnum, auto
from functools import partial
from typing import Annotated

import msgspec
from msgspec import Meta

from hydra_node.chain.rpc import greeting
from hydra_node.chain.rpc.client import Rpc
from hydra_node.errors import HydraError

REPORT_SECONDS = 3.0
"""The interval at which a trainer tells the host its state, and at which a sponsor asks for all states again."""
MAX_TEXT_LENGTH = 160
MAX_CORES = 1024
MAX_NAMED = 6  # in one line, which must stay readable for a whole class
UNCONFIRMED = "waits for the organizer to confirm it"
"""The reason that a host gives for a computer which may not train yet."""
_PROBE_BYTES, _PROBES, _MEASURE_SECONDS = 128 << 10, 3, 6 * 3600

log = logging.getLogger(__name__)


class ComputerState(StrEnum):
    """What a computer of a hosted network is doing: waiting for work, training, paused, or offline."""

    READY = auto()
    TRAINING = auto()
    PAUSED = auto()
    AWAY = auto()


@dataclass(frozen=True, slots=True)
class Computer:
    """A member's computer on a hosted network, or a browser tab that a person lends to the host's page.

    Attributes:
        name: What the host calls the member or the person. Only the host's owner learns the names of people.
        is_tab: Whether it is a person's browser tab.
        state: "ready", "training", "paused" or "away". A computer that still prepares for a job is ready.
        reason: A short phrase such as "on battery", or "" if there is nothing to add. The member can choose this text.
        cores: The number of threads with which it would compute, or 0 if it has never said so.
        speed: The multiply-adds per second of each thread within its CPU limit, or 0 if it has not measured them.
        round_trip: The seconds in which the host answers it, or 0 if it has not measured them.
        uplink: The bytes per second that it can send to the host, or 0 if it has not measured them.
        memory: Its main memory in GB, or 0 if it has not said so.
        card: The memory in GB of the smallest graphics card on which it would train, or 0 if it has none.
        card_speed: The multiply-adds per second of all those cards together.
    """

    name: Annotated[str, Meta(max_length=MAX_TEXT_LENGTH)]
    is_tab: bool
    state: ComputerState
    reason: Annotated[str, Meta(max_length=MAX_TEXT_LENGTH)]
    cores: Annotated[int, Meta(ge=0, le=MAX_CORES)]
    speed: Annotated[float, Meta(ge=0, le=1e15)] = 0.0
    round_trip: Annotated[float, Meta(ge=0, le=1e6)] = 0.0
    uplink: Annotated[float, Meta(ge=0, le=1e15)] = 0.0
    memory: Annotated[float, Meta(ge=0, le=1e6)] = 0.0
    card: Annotated[float, Meta(ge=0, le=1024)] = 0.0
    card_speed: Annotated[float, Meta(ge=0, le=1e17)] = 0.0

    def __str__(self) -> str:
        subject = f"{self.name}'s tab" if self.is_tab else self.name
        return f"{subject} is {self.state} ({self.reason})" if self.reason else f"{subject} is {self.state}"


def fetch_computers(rpc: Rpc) -> list[Computer]:
    """Ask the host for the state of every computer and browser tab that could train on its network.

    The list is empty on a network without a host, and for a member whom the host does not allow to open jobs.
    """
    if rpc.host_key is None:
        return []
    try:
        return msgspec.convert(rpc.request(greeting.COMPUTERS), list[Computer])
    except msgspec.ValidationError:
        raise HydraError("the host has sent an invalid list of computers", remedy="tell the host") from None


def core_speed() -> float:
    """Measure how many multiply-adds one core of this machine computes in a second of its own. Blocking."""
    from hydra_node.compute.exact import devices  # imports the kernels

    return devices.speed("cpu", time.thread_time)


def measure_link(rpc: Rpc) -> tuple[float, float]:
    """Return the seconds of a round trip to the host, and the bytes per second that can be sent to it. Blocking."""

    def fastest(padding: str) -> float:
        return min(timeit.repeat(partial(rpc.request, greeting.PROBE, padding), number=1, repeat=_PROBES))

    round_trip = fastest("")
    return round_trip, _PROBE_BYTES / max(fastest("0" * _PROBE_BYTES) - round_trip, 1e-3)


async def keep_host_informed(url: str, describe: Callable[[], Sequence[Computer]]) -> None:
    """Send the host at `url` the states that `describe` returns, every few seconds, until the task is canceled.

    On a network without a host, this returns at once.
    """
    # The trainer's own connection waits out an outage, after which it would deliver a report that is hours old.
    rpc = Rpc(url, retry_timeout=0)
    round_trip = uplink = 0.0
    measure_at = 0.0
    while rpc.host_key is not None:
        try:
            for computer in describe():
                report = replace(computer, round_trip=round_trip, uplink=uplink)
                await asyncio.to_thread(rpc.request, greeting.REPORT, msgspec.to_builtins(report))
                # A laptop moves between networks. While it trains, a probe would disturb the job, and be too slow.
                if computer.state is ComputerState.READY and not computer.is_tab and time.monotonic() >= measure_at:
                    round_trip, uplink = await asyncio.to_thread(measure_link, rpc)
                    measure_at = time.monotonic() + _MEASURE_SECONDS
        except HydraError as error:  # the trainer meets the same outage, and tells its owner
            measure_at = 0.0
            log.debug("the host has not taken a report: %s", error)
        await asyncio.sleep(REPORT_SECONDS)


def count_trainers(computers: Sequence[Computer], *, takes_tabs: bool) -> int:
    """Count the `computers` that are ready or training, which is how many trainers a job could have now.

    Browser tabs count only if the job `takes_tabs`. All of them then count as one, because the host's page combines
    their work, and joins the job as a single trainer.
    """
    able = [each for each in computers if each.state in (ComputerState.READY, ComputerState.TRAINING)]
    members = [each for each in able if not each.is_tab]
    has_tabs = takes_tabs and len(members) < len(able)
    return len(members) + has_tabs


def describe_computers(computers: Sequence[Computer]) -> str:
    """Format the states of computers as one line, such as "Ann is paused (on battery); Bob is away".

    Only the first few are named, and those that are away come last.
    """
    ordered = sorted(computers, key=lambda each: each.state is ComputerState.AWAY)
    text = "; ".join(map(str, ordered[:MAX_NAMED]))
    return f"{text}; and {len(ordered) - MAX_NAMED} more" if len(ordered) > MAX_NAMED else text
