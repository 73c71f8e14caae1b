"""The times that a member keeps in one job. They follow from the chain's clock and from the member's own speed."""

from dataclasses import dataclass
from functools import cached_property

from hydra_node.allreduce.options import HOME_LINK_SPEED
from hydra_node.chain.bindings.structs import TrainingTerms
from hydra_node.compute.spec import TrainingSpec, vector_format
from hydra_node.protocol.jobs import certification_timing, estimate
from hydra_node.protocol.jobs.registration import closing_seconds

MAX_STALL_DOUBLINGS = 2


@dataclass(frozen=True)
class AuditTiming:
    """Audit timeouts for a job of `duration` seconds with a `window`, on a member that replays `samples_per_s`."""

    spec: TrainingSpec
    terms: TrainingTerms
    clock: certification_timing.CommitteeTiming
    duration: int
    window: int
    samples_per_s: float

    @cached_property
    def segment_steps(self) -> int:
        return certification_timing.segment_steps(self.spec, self.terms)

    @property
    def longest_delay(self) -> float:
        """The most seconds for which replays may delay a certificate, which must still precede the end of work."""
        return closing_seconds(self.duration, self.window) / 2

    @property
    def application_seconds(self) -> float:
        return certification_timing.application_seconds(self.spec, self.clock, self.duration)

    @property
    def patience(self) -> float:
        """The most seconds to wait for other members to propose a move."""
        return min(self.stall_seconds() / 6, self.longest_delay / 4)

    @property
    def accusation_seconds(self) -> float:
        """The time from a member's finding until the others have its evidence."""
        return self.clock.accuse_seconds + estimate.checkpoint_bytes(self.spec) / self.clock.link_speed

    def stall_seconds(self, fruitless_launches: int = 0) -> float:
        """Return how long to wait for a step before a restart.

        An honest trainer may have to download a checkpoint at home and compute a step alone. It may also be much slower
        than this member, so the time to compute doubles with each launch in which no step was certified.
        """
        spec = self.spec
        # The all-reduce sends up to two vectors, and a validator fetches a third.
        transfer = (estimate.checkpoint_bytes(spec) + 3 * vector_format(spec).width) / HOME_LINK_SPEED
        slowdown: int = 2 ** min(fruitless_launches, MAX_STALL_DOUBLINGS)
        compute = slowdown * estimate.step_seconds(spec, self.samples_per_s, trainers=1)
        needed = transfer + compute + estimate.LATENCY_SECONDS
        return max(self.clock.min_stall_seconds, estimate.TIME_MARGIN * needed)
