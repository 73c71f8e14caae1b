"""The order of a job's trainers, drawn by lot. The first that are online get the seats, and the very first leads.

A leader chooses who works and who sums, so neither a chosen key nor a fast script must win that place. A trainer's
*lot* is a hash of its wallet and of the beacon's first seed after it joined, which needed the job's stake. It keeps
that lot for the whole job: neither joining again nor forcing a restart draws another.
"""

import hashlib
from collections.abc import Awaitable, Callable

from hydra_node.chain.bindings.events import TrainerJoined
from hydra_node.protocol.jobs.registration import JoinedTrainers


class Lottery:
    """The random order of a job's trainers. Every committee member computes the same one."""

    def __init__(self) -> None:
        # By event and not by wallet, because a reorganization of the chain can move a join to another seed.
        self._lots: dict[TrainerJoined, bytes] = {}

    async def draw(self, enrollment: JoinedTrainers, seed_after: Callable[[TrainerJoined], Awaitable[bytes]]) -> None:
        """Draw the lots that are missing, waiting for each seed. Raises whatever `seed_after` does."""
        # In the chain's order, and also for those who have left. One that returns would otherwise wait behind a
        # latecomer's seed, and hold up the first roster until honest trainers give up.
        for joined in enrollment.first_joins.values():
            if joined not in self._lots:
                seed = await seed_after(joined)
                self._lots[joined] = hashlib.sha256(seed + f"lot:{joined.job_id}:{joined.trainer}".encode()).digest()

    def order(self, enrollment: JoinedTrainers) -> list[str]:
        """Return the wallets of the seated and waiting trainers whose lot is drawn, beginning with the winner."""
        drawn = [joined for joined in _applications(enrollment) if joined in self._lots]
        return [joined.trainer for joined in sorted(drawn, key=self._lots.__getitem__)]

    def is_drawing(self, enrollment: JoinedTrainers, closes_at: float, now: int) -> bool:
        """Return whether a trainer may still apply in time, or has done so and lacks its lot. Times are the chain's."""
        in_time = (joined for joined in _applications(enrollment) if joined.timestamp <= closes_at)
        return now < closes_at or any(joined not in self._lots for joined in in_time)


def _applications(enrollment: JoinedTrainers) -> list[TrainerJoined]:
    return [enrollment.first_joins[wallet] for wallet in (enrollment.active() | enrollment.waiting()).values()]
