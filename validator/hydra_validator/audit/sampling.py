"""Which parts of a step a member replays. Pure functions of the signed record and of the member's secret.

Sampling serves two purposes. For *deterrence*, each contribution is drawn with a probability that follows its pay, and
one honest member suffices. For *coverage*, whole steps with their sums are drawn, and the members share that work.
"""

import hmac
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import NamedTuple

from hydra_node.chain.bindings.structs import TrainingTerms
from hydra_node.compute.spec import TrainingSpec
from hydra_node.protocol.jobs import deterrence


class StepWork(NamedTuple):
    """The zero-based `step` whose record has the digest `record`, and the `samples` of each contributor's peer."""

    step: int
    record: bytes
    samples: Mapping[str, int]


class Replay(NamedTuple):
    """One contribution of a step, or the whole step if `peer` is None. The first two fields are as in `StepWork`."""

    step: int
    record: bytes
    peer: str | None
    samples: int


@dataclass(frozen=True, slots=True)
class Sampling:
    """One member's draws in one job.

    Attributes:
        tickets_share: The member's part of the committee's tickets.
        secret: Determines all draws. A false step thus gets no second chance by crashing its replay, or the member.
    """

    spec: TrainingSpec
    terms: TrainingTerms
    tickets_share: float
    secret: bytes = field(repr=False)

    def draw(self, work: StepWork) -> list[Replay]:
        """Return what to replay of a step. It depends neither on the member's backlog nor on the head."""
        drawn = [
            Replay(work.step, work.record, peer, samples)
            for peer, samples in work.samples.items()
            if self._uniform(b"contribution" + work.record + peer.encode()) < self._contribution_rate(samples)
        ]
        if self._is_covered(work):
            drawn.append(Replay(work.step, work.record, None, sum(work.samples.values())))
        return drawn

    def expected_samples(self, work: StepWork) -> float:
        """Return how many samples `draw` selects in expectation. This reveals nothing about the secret."""
        deterring = sum(samples * self._contribution_rate(samples) for samples in work.samples.values())
        step_rate = deterrence.covered_steps(self.spec, self.tickets_share) / self.spec.steps
        return deterring + step_rate * sum(work.samples.values())

    def _contribution_rate(self, samples: int) -> float:
        if self.spec.audit_rate in {0, 1}:  # nothing is replayed, or everything is anyway
            return 0.0
        return deterrence.replay_probability(self.terms, samples)

    def _is_covered(self, work: StepWork) -> bool:
        """Draw one step of the job for certain, and each of the others independently."""
        steps = self.spec.steps
        covered = deterrence.covered_steps(self.spec, self.tickets_share)
        if not covered:
            return False
        if work.step == int(steps * self._uniform(b"certain step")):
            return True
        return self._uniform(b"step" + work.record) * (steps - 1) < covered - 1

    def _uniform(self, subject: bytes) -> float:
        """Return a number in [0, 1) that nobody can predict without the secret."""
        return int.from_bytes(hmac.digest(self.secret, subject, "sha256")[:6]) / 2**48
