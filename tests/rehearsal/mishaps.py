"""What happens to everyday machines: they sleep, lose their connection, and crash."""

import asyncio
import random
import signal
from collections.abc import Callable, Collection, Sequence
from enum import StrEnum

from harness.homes import Home
from tests.rehearsal.machines import MACHINES, VOLUNTEER, Friends, Machine

CALM_SECONDS = (20, 80)
AWAY_SECONDS = (10, 45)


class Mishap(StrEnum):
    SLEEP = "sleeps"
    OFFLINE = "is offline"
    CRASH = "crashes and is down"


class Mishaps:
    """Strikes one machine at a time, and each of them once before any is struck again."""

    def __init__(self, friends: Friends, seed: int, say: Callable[[str], None]) -> None:
        self.happened: list[Mishap] = []
        self._friends = friends
        self._chance = random.Random(seed)
        self._say = say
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
            self._say(f"{machine.name} {mishap} for {seconds:.0f} s")
            self.happened.append(mishap)
            strike = {Mishap.SLEEP: self._sleep, Mishap.OFFLINE: self._disconnect, Mishap.CRASH: self._crash}[mishap]
            async with self._friends.keyboards[machine]:
                await strike(machine, seconds)
            if machine is VOLUNTEER and mishap is Mishap.CRASH:  # its trainer ran in the background
                await self._friends.run(machine, "hydra-node volunteer start", "--yes")

    async def _sleep(self, machine: Machine, seconds: float) -> None:
        self._friends.send_signal(machine, signal.SIGSTOP)
        with self._friends.unplugged(machine):
            await asyncio.sleep(seconds)
        self._friends.send_signal(machine, signal.SIGCONT)

    async def _disconnect(self, machine: Machine, seconds: float) -> None:
        with self._friends.unplugged(machine):
            await asyncio.sleep(seconds)
            if isinstance(machine.site, Home):
                self._friends.network.renumber(MACHINES.index(machine))

    async def _crash(self, machine: Machine, seconds: float) -> None:
        """Cut the power. Afterward, the owner repeats the commands that were interrupted."""
        friends = self._friends
        with friends.unplugged(machine):
            interrupted = friends.power_off(machine)
            await asyncio.sleep(seconds)
        for command in interrupted:
            await friends.kill_and_restart(command.name)
            friends.may_fail.remove(command.name)
