"""The timeouts of one committee member in one training job.

They follow from the chain's timing and the member's speed.
"""

import math
from dataclasses import dataclass, field
from functools import cached_property

from hydra_node.allreduce.options import HOME_LINK_SPEED
from hydra_node.chain.bindings.structs import TrainingTerms
from hydra_node.compute.spec import TrainingSpec, vector_format
from hydra_node.protocol.jobs import certification_timing, estimate
from hydra_node.protocol.jobs.registration import closing_seconds

MAX_STALL_DOUBLINGS = 2
"""How many times the committee may double the time that it gives trainers to compute a step before a restart.

The time doubles with each restart that brings no certified step, in case the trainers are merely slow.
"""


@dataclass(frozen=True)
class AuditTiming:
    """The intervals and timeouts with which one validator audits one training job.

    Attributes:
        spec: The job's spec.
        terms: The job's stake, pay and number of places for trainers.
        clock: The intervals that all jobs on this kind of chain share.
        duration: The job's duration in seconds.
        window: The job's voting window: the seconds for each phase of a vote.
        samples_per_s: How many samples per second this validator recomputes.
        cpu_samples_per_s: The same on its CPU, if `samples_per_s` is that of a graphics card.
    """

    spec: TrainingSpec
    terms: TrainingTerms
    clock: certification_timing.CommitteeTiming
    duration: int
    window: int
    samples_per_s: float
    cpu_samples_per_s: float = field(default=math.inf, kw_only=True)

    @cached_property
    def segment_steps(self) -> int:
        """The number of steps that one full certificate covers."""
        return certification_timing.segment_steps(self.spec, self.terms)

    @property
    def longest_delay(self) -> float:
        """The most seconds for which a validator plans to delay certifying a step while gradients are recomputed.

        It is half of the time between the trainers' stop and the job's deadline, so that the last steps can still be
        certified and paid.
        """
        return closing_seconds(self.duration, self.window) / 2

    @property
    def application_seconds(self) -> float:
        """How long after the job's start trainers may apply before the committee gives out the first places."""
        return certification_timing.application_seconds(self.spec, self.clock, self.duration)

    @property
    def patience(self) -> float:
        """The most seconds that this validator leaves to other committee members to propose a decision that is due.

        Members take turns to propose a certificate, a restart or a change of trainers, so that usually only one pays
        the gas. After this time, the validator makes the proposal itself.
        """
        return min(self.stall_seconds() / 6, self.longest_delay / 4)

    @property
    def accusation_seconds(self) -> float:
        """The expected time from one validator's finding a false step until the others have downloaded its evidence."""
        return self.clock.accuse_seconds + estimate.checkpoint_bytes(self.spec) / self.clock.link_speed

    def stall_seconds(self, fruitless_launches: int = 0) -> float:
        """Return how long to wait for the trainers' next step before the committee restarts them.

        An honest trainer may have to download a checkpoint at home and compute a step alone. It may also be much slower
        than this validator, so the time to compute doubles with each of the `fruitless_launches`, which are the runs of
        the swarm since a step was last certified.
        """
        spec = self.spec
        # The all-reduce sends up to two vectors, and a validator fetches a third.
        transfer = (estimate.checkpoint_bytes(spec) + 3 * vector_format(spec).width) / HOME_LINK_SPEED
        slowdown: int = 2 ** min(fruitless_launches, MAX_STALL_DOUBLINGS)
        speed = min(self.samples_per_s, self.cpu_samples_per_s)  # the trainers may have no card
        compute = slowdown * estimate.step_seconds(spec, speed, trainers=1)
        needed = transfer + compute + estimate.LATENCY_SECONDS
        return max(self.clock.min_stall_seconds, estimate.TIME_MARGIN * needed)
