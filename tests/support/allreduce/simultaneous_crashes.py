"""Simulations of correlated crashes."""

import random
from functools import partial

from hydra_node.allreduce.options import CollectiveOptions
from tests.simulators.allreduce.schedule import Crash, Schedule
from tests.simulators.allreduce.simulator import Simulator


class SimultaneousCrashes(Simulator):
    """Crashes all `victims` at once and restarts them at intervals of `restart_after` seconds, if given.

    `reached` is the highest step they had completed.
    """

    def __init__(
        self,
        schedule: Schedule,
        options: CollectiveOptions,
        victims: tuple[int, ...],
        restart_after: float | None = None,
        at: float = 1.0,
    ) -> None:
        super().__init__(schedule, options=options)
        self.reached = 0
        for index, peer in enumerate(victims):
            returns = None if restart_after is None else restart_after * (index + 1)
            crash = Crash(peer, 0, schedule.seed % 2 == 0, returns)
            self._at(at + schedule.seed / 10, partial(self._crash, peer, crash))

    def _crash(self, peer: int, crash: Crash) -> None:
        machine = self.machines[self._name(peer)]
        self.reached = max(self.reached, machine.step)
        if machine.alive:
            self._kill(machine, crash)


class CrashWaves(SimultaneousCrashes):
    """Repeatedly crashes and restarts several members, often all of them."""

    def __init__(self, schedule: Schedule, options: CollectiveOptions) -> None:
        super().__init__(schedule, options, ())
        rng = random.Random(schedule.seed)
        for _ in range(rng.randint(1, 4)):
            at, spread = rng.uniform(2, 40), rng.choice((0.0, 1.0))
            all_peers = range(schedule.peers)
            victims = all_peers if rng.random() < 0.6 else rng.sample(all_peers, rng.randint(1, schedule.peers))
            for peer in victims:
                crash = Crash(peer, 0, rng.random() < 0.5, rng.uniform(0.3, 12))
                self._at(at + rng.uniform(0, spread), partial(self._crash, peer, crash))
