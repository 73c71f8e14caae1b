"""What happens to everyday machines: they sleep, lose their connection, and crash."""

import asyncio
import contextlib
import random
import signal
from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Sequence
from enum import StrEnum

from harness.homes import Home
from hydra_node.chain.rpc.retry import WAIT_FOR_THE_HOST
from tests.rehearsal.machines import Friends, Machine, has_failed_with

CALM_SECONDS = (0, 50)
AWAY_SECONDS = (10, 45)
AFTERMATH_SECONDS = 25  # in which a request that was sent during a mishap can still time out
EVENTS_OF_PAYMENT = ("job_created", "campaign_created", "committed")


class Mishap(StrEnum):
    SLEEP = "sleeps"
    OFFLINE = "is offline"
    CRASH = "crashes and is down"


class Mishaps:
    """Strikes one machine at a time, and each of them once before any is struck again.

    Args:
        friends: The machines.
        seed: Random seed for the sequence of mishaps.
        boot: Does what a machine, or its owner, does first after a crash.

    Attributes:
        turn: Held during a random mishap. Whoever else holds it postpones the next one.
    """

    def __init__(self, friends: Friends, seed: int, boot: Callable[[Machine], Awaitable[None]]) -> None:
        self.happened: list[Mishap] = []
        self.turn = asyncio.Lock()
        self._friends = friends
        self._chance = random.Random(seed)
        self._boot = boot
        self._queue: list[Machine] = []

    async def strike_until(
        self, end: asyncio.Task[None], victims: Sequence[Machine], fragile: Collection[Machine]
    ) -> None:
        """Strike `victims` until the task has ended, and leave them all running. The `fragile` crash, but once."""
        will_crash = set(fragile)
        while True:
            await asyncio.wait([end], timeout=self._chance.uniform(*CALM_SECONDS))
            if end.done():
                return
            if not self._queue:
                self._queue = self._chance.sample(victims, len(victims))
            machine = self._queue.pop()
            mishap = Mishap.CRASH if machine in will_crash else self._chance.choice([Mishap.SLEEP, Mishap.OFFLINE])
            will_crash.discard(machine)
            seconds = self._chance.uniform(*AWAY_SECONDS)
            strike = {Mishap.SLEEP: self._sleep, Mishap.OFFLINE: self._disconnect, Mishap.CRASH: self._crash}[mishap]
            async with self.turn, self._repeating_what_gives_up():
                self._friends.say(f"{machine.name} {mishap} for {seconds:.0f} s")
                self.happened.append(mishap)
                await strike(machine, seconds)

    async def _sleep(self, machine: Machine, seconds: float) -> None:
        async with self._friends.keyboard:
            self._friends.send_signal(machine, signal.SIGSTOP)
            with self._friends.unplugged(machine):
                await asyncio.sleep(seconds)
            self._friends.send_signal(machine, signal.SIGCONT)

    async def _disconnect(self, machine: Machine, seconds: float) -> None:
        friends = self._friends
        async with friends.keyboard:
            with friends.unplugged(machine):
                await asyncio.sleep(seconds)
                if isinstance(machine.site, Home) and not machine.keeps_address:
                    friends.network.renumber(friends.machines.index(machine))

    async def _crash(self, machine: Machine, seconds: float) -> None:
        """Cut the power. Afterward, the owner repeats the commands that were interrupted."""
        friends = self._friends
        async with friends.keyboard:
            with friends.unplugged(machine):
                interrupted = friends.power_off(machine)
                await asyncio.sleep(seconds)
        await self._boot(machine)
        for command in interrupted:
            await friends.kill_and_restart(command.name)
            friends.may_fail.discard(command.name)

    @contextlib.asynccontextmanager
    async def _repeating_what_gives_up(self) -> AsyncIterator[None]:
        """Repeat the commands that say to try again when the host is back. One that has paid must wait instead."""
        friends = self._friends
        excused = [
            command
            for name, command in friends.participants.items()
            if command.running and name not in friends.may_fail and not any(map(command.last, EVENTS_OF_PAYMENT))
        ]
        friends.may_fail.update(command.name for command in excused)
        yield
        await asyncio.sleep(AFTERMATH_SECONDS)
        for command in excused:
            if has_failed_with(command, WAIT_FOR_THE_HOST):
                friends.say(f"{command.name} has given up on the host, and is repeated")
                await friends.kill_and_restart(command.name)
            friends.may_fail.discard(command.name)
