"""How volunteers spread over the open jobs without talking to each other. This module does no I/O.

Each applies for a *seat*, a place as a trainer, where it is most needed. Volunteers that choose at the same instant can
still crowd one job, or wait for each other in different ones, and applicants on chain may never show up. So a volunteer
that gets no seat moves on to a job that has a free one. It waits a random time first, or two volunteers would keep
swapping their jobs.
"""

import random
from collections.abc import Mapping
from dataclasses import dataclass, field

from hydra_node.protocol.jobs.certification_timing import CommitteeTiming
from hydra_node.protocol.jobs.seats import Occupancy

MAX_DOUBLINGS = 4
FULL_JOB_PATIENCE = 0.2
"""How soon a trainer that waits for a place in a job looks for another job, if all places in this one are taken.

It is a fraction of `SeatSearch.patience`, the time that the trainer would wait if the job had a free place.
"""


@dataclass
class SeatSearch:
    """Decides in which open job a volunteer's `wallet` applies for a place as a trainer, and how long it waits."""

    wallet: str
    rng: random.Random = field(default_factory=random.Random)
    _moves: int = field(default=0, init=False)
    _left_in_move: dict[int, int] = field(default_factory=dict, init=False)

    def rank(self, jobs: Mapping[int, Occupancy]) -> list[int]:
        """Return the IDs of `jobs` in the order in which to apply for them, those that most need a trainer first."""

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
        """Return a random number of seconds to wait for a place in a job before moving to another job.

        The time doubles with each move, because a move costs gas and loading a model.
        """
        backoff: int = 2 ** min(self._moves, MAX_DOUBLINGS)
        return clock.seat_seconds * backoff * self.rng.uniform(1, 2)

    def move_on(self, job_id: int) -> None:
        """Note that a job has given this trainer no place, so that all other jobs with a free place are tried first."""
        self._moves += 1
        self._left_in_move[job_id] = self._moves

    def reset(self) -> None:
        """Forget which jobs gave no place and how often the trainer has moved, because it now has a place."""
        self._moves = 0
        self._left_in_move.clear()
