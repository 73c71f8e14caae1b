"""Several members die in the same moment."""

import random
from functools import partial

from hydra_node.collective.options import Options
from hydra_node.testing.collective.schedule import Death, Schedule
from hydra_node.testing.collective.simulator import World


class AtOnce(World):
    """Those of `dying` do; with `back`, each returns so many seconds later than the one before.

    `reached` is how many steps they had taken.
    """

    def __init__(
        self, schedule: Schedule, options: Options, dying: tuple[int, ...], back: float | None = None, at: float = 1.0
    ) -> None:
        super().__init__(schedule, options=options)
        self.reached = 0
        for place, peer in enumerate(dying):
            returns = None if back is None else back * (place + 1)
            death = Death(peer, 0, schedule.seed % 2 == 0, returns)
            self._at(at + schedule.seed / 10, partial(self._die, peer, death))

    def _die(self, peer: int, death: Death) -> None:
        machine = self.machines[self._name(peer)]
        self.reached = max(self.reached, machine.step)
        if machine.alive:
            self._kill(machine, death)


class Waves(AtOnce):
    """Again and again several of them die, often all, and come back after a while."""

    def __init__(self, schedule: Schedule, options: Options) -> None:
        super().__init__(schedule, options, ())
        rng = random.Random(schedule.seed)
        for _ in range(rng.randint(1, 4)):
            at, spread = rng.uniform(2, 40), rng.choice((0.0, 1.0))
            everybody = range(schedule.peers)
            dying = everybody if rng.random() < 0.6 else rng.sample(everybody, rng.randint(1, schedule.peers))
            for peer in dying:
                death = Death(peer, 0, rng.random() < 0.5, rng.uniform(0.3, 12))
                self._at(at + rng.uniform(0, spread), partial(self._die, peer, death))
