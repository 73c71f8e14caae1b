"""The interface between the all-reduce and the training code, which supplies gradients and applies their average."""

from collections.abc import Collection, Mapping
from dataclasses import dataclass, field
from typing import Protocol

from hydra_node.allreduce.core.commit_proof import CommitProof
from hydra_node.allreduce.core.record import Ranges, StepRecord
from hydra_node.allreduce.tensor.vectors import Vector, from_bytes
from hydra_node.batching.telemetry import Telemetry
from hydra_node.p2p.transport.frames import Buffer


@dataclass(frozen=True, slots=True)
class Contribution:
    """One member's input to one all-reduce: its gradient, and the number of samples behind it.

    Attributes:
        vector: The mean gradient, float32 of shape `(n,)`. It is not copied: do not modify it until the step is
            applied.
        samples: The local batch size, which weights the vector in the mean.
        telemetry: The timings that the leader uses to plan later steps.
        attachment: At most 64 opaque bytes, which are signed with the gradient and kept in the step's record.
        is_quantized: Whether the vector has been rounded for the swarm's codec already.
    """

    vector: Vector
    samples: int
    telemetry: Telemetry
    attachment: bytes = b""
    is_quantized: bool = False


@dataclass(frozen=True, slots=True)
class CommittedStep:
    """A training step on which a majority of the swarm has agreed, as the training code receives it.

    Attributes:
        record: The log record with the contributors, weights and digests.
        commit_proof: The majority's signed votes for the record.
        result: The weighted mean of the members' gradients, as little-endian float32 bytes.
    """

    record: StepRecord
    commit_proof: CommitProof
    result: memoryview

    @property
    def step(self) -> int:
        """The number of the training step, counted from 0."""
        return self.record.step

    @property
    def vector(self) -> Vector:
        """The step's averaged gradient, as a read-only float32 array of shape `(n,)`."""
        vector = from_bytes(self.result)
        vector.flags.writeable = False
        return vector


@dataclass(frozen=True, slots=True)
class StepConstraints:
    """What the training code requires of the next step, so that members can refuse a leader's invalid plan.

    This base class accepts any assignment of samples. The constraints depend only on the log, so members can validate a
    proposal while the training code still applies earlier steps.

    Attributes:
        size: The required number of elements in the averaged gradient; 0 accepts any size.
        extra_steps: The steps by which the run is longer than requested, because they repeated missed work.
    """

    size: int = 0
    extra_steps: int = field(default=0, kw_only=True)

    def after(self, ranges: Mapping[str, Ranges], contributors: Collection[str]) -> StepConstraints:
        """Check that a step's assignment of samples is valid, and return the constraints on the step after it.

        Args:
            ranges: The half-open sample ranges that are assigned to each peer.
            contributors: The peers whose gradients count in the step.

        Raises:
            HydraError: The training code could not apply this step.
        """
        return self


UNCONSTRAINED = StepConstraints()


class Workload(Protocol):
    """The training code behind the all-reduce: it plans steps, computes gradients and applies their average.

    Calls never overlap, except that `state` may run during `contribute`.
    """

    @property
    def constraints(self) -> StepConstraints:
        """The requirements that the next training step must meet, given the current training state."""

    def plan(self, step: int, members: tuple[str, ...], telemetry: Mapping[str, Telemetry]) -> Mapping[str, Ranges]:
        """Divide the samples of a training step among the members. It is called only on the leader.

        Args:
            step: The step to plan.
            members: The members' peer IDs, beginning with the leader's.
            telemetry: The latest timings of the members that have reported any.

        Returns:
            Half-open `(start, stop)` ranges of sample positions, by peer ID.
        """

    async def contribute(self, step: int, ranges: Ranges) -> Contribution:
        """Compute this member's gradient for a training step.

        Args:
            step: The current step. All earlier steps have been applied.
            ranges: The half-open ranges of sample positions in the local batch.

        Returns:
            The mean gradient, or a zero vector with zero samples if `ranges` is empty.
        """

    async def apply(self, committed: CommittedStep) -> bytes:
        """Update the model with the averaged gradient of a committed step. It is called once per step, in order.

        Returns:
            The 32-byte digest of the new training state.
        """

    async def state(self) -> tuple[int, Buffer]:
        """Serialize the whole training state, for a checkpoint or for a peer that joins.

        Copy it off the event loop. The next `apply` waits for this call.

        Returns:
            The number of the next step, and a copy of the state before it.
        """

    async def restore(self, step: int, state: memoryview) -> bytes | None:
        """Replace the training state with one that `state()` has serialized.

        Args:
            step: The next step to run.
            state: The bytes, which may come from an untrusted peer. The workload takes ownership of the buffer.

        Returns:
            The digest of the restored state, or None if it is unknown.
        """
