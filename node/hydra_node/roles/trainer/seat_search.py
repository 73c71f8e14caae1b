"""How volunteers spread over the open jobs without talking to each other. Sans-IO.

Each applies where it is most needed. Volunteers that choose at the same instant can still crowd one job, or wait for
each other in different ones, and applicants on chain may never show up. So a volunteer that gets no seat moves on to
a job that has a free one. It waits a random time first, or two volunteers would keep swapping their jobs.
"""

import random
from collections.abc import Mapping
from dataclasses import dataclass, field

from hydra_node.protocol.jobs.certification_timing import CommitteeTiming
from hydra_node.protocol.jobs.seats import Occupancy

MAX_DOUBLINGS = 4
FULL_JOB_PATIENCE = 0.2
"""The fraction of its usual time that a volunteer waits in a job whose seats are all taken."""


@dataclass
class SeatSearch:
    """The search of one `wallet` for a seat."""

    wallet: str
    rng: random.Random = field(default_factory=random.Random)
    _moves: int = field(default=0, init=False)
    _left_in_move: dict[int, int] = field(default_factory=dict, init=False)

    def rank(self, jobs: Mapping[int, Occupancy]) -> list[int]:
        """Return the IDs of the jobs, beginning with the one to apply for."""

        def preference(job_id: int) -> tuple[float, ...]:
            job = jobs[job_id]
            others = len({*job.seated, *job.waiting} - {self.wallet})
            helps_to_begin = 0 < others < job.min_trainers
            return (
                job.is_full,
                self._left_in_move.get(job_id, 0),  # ahead of the counts, which false applicants can change
                self.wallet not in job.waiting,
                not helps_to_begin,
                others / job.seats,
                self.rng.random(),
            )

        return sorted(jobs, key=preference)

    def patience(self, clock: CommitteeTiming) -> float:
        """Draw the seconds to wait for a free seat. They double with each move, which costs gas and a model's load."""
        backoff: int = 2 ** min(self._moves, MAX_DOUBLINGS)
        return clock.seat_seconds * backoff * self.rng.uniform(1, 2)

    def move_on(self, job_id: int) -> None:
        """Note that a job gave no seat, so that all others with a free seat are tried first."""
        self._moves += 1
        self._left_in_move[job_id] = self._moves

    def reset(self) -> None:
        """Forget the moves so far, because the wallet has a seat."""
        self._moves = 0
        self._left_in_move.clear()
