"""Interface between the all-reduce and the training code."""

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
    """One member's input to one all-reduce.

    Attributes:
        vector: Mean gradient, float32 of shape `(n,)`. Not copied: do not modify it until the step is applied.
        samples: Local batch size, which weights the vector in the mean.
        telemetry: Timings that the leader uses to plan later steps.
        attachment: At most 64 opaque bytes, which are signed with the contribution and kept in the step's record.
    """

    vector: Vector
    samples: int
    telemetry: Telemetry
    attachment: bytes = b""


@dataclass(frozen=True, slots=True)
class CommittedStep:
    """A step committed by a quorum.

    Attributes:
        record: Log record with the contributors, weights and digests.
        commit_proof: The quorum's signed votes for the record.
        result: Weighted mean of the contributions, as little-endian float32 bytes.
    """

    record: StepRecord
    commit_proof: CommitProof
    result: memoryview

    @property
    def step(self) -> int:
        """The zero-based step number."""
        return self.record.step

    @property
    def vector(self) -> Vector:
        """The result as a read-only float32 array of shape `(n,)`."""
        vector = from_bytes(self.result)
        vector.flags.writeable = False
        return vector


@dataclass(frozen=True, slots=True)
class StepConstraints:
    """Constraints that the next step must satisfy. This base class accepts any plan.

    They depend only on the log, so members can validate a proposal while the workload still applies earlier steps.

    Attributes:
        size: Required number of elements in the result; 0 accepts any size.
        extra_steps: Steps by which the run is longer than requested, because they repeated missed work.
    """

    size: int = 0
    extra_steps: int = field(default=0, kw_only=True)

    def after(self, ranges: Mapping[str, Ranges], contributors: Collection[str]) -> "StepConstraints":
        """Validate a step and return the constraints for its successor.

        Args:
            ranges: Half-open sample ranges assigned to each peer.
            contributors: Peers whose contributions are included.

        Raises:
            HydraError: If the workload could not apply this step.
        """
        return self


UNCONSTRAINED = StepConstraints()


class Workload(Protocol):
    """Training callbacks invoked by the all-reduce. Calls never overlap, except `state` with `contribute`."""

    @property
    def constraints(self) -> StepConstraints:
        """The constraints on the step that follows the current state."""

    def plan(self, step: int, members: tuple[str, ...], telemetry: Mapping[str, Telemetry]) -> Mapping[str, Ranges]:
        """Assign samples to members. Called only on the leader.

        Args:
            step: Step to plan.
            members: Peer IDs in view order.
            telemetry: Latest timings of the members that have reported any.

        Returns:
            Half-open `(start, stop)` ranges of sample positions, by peer ID.
        """

    async def contribute(self, step: int, ranges: Ranges) -> Contribution:
        """Compute this member's contribution.

        Args:
            step: Current step; all earlier steps have been applied.
            ranges: Half-open ranges of sample positions in the local batch.

        Returns:
            The mean gradient, or a zero vector with zero samples if `ranges` is empty.
        """

    async def apply(self, committed: CommittedStep) -> bytes:
        """Apply a step. Called once per step, in order.

        Args:
            committed: The step and its all-reduce result.

        Returns:
            The 32-byte digest of the new state.
        """

    async def state(self) -> tuple[int, Buffer]:
        """Snapshot the training state. Copy it off the event loop; the next `apply` waits for this call.

        Returns:
            The next step and a serialized copy of the full state before it.
        """

    async def restore(self, step: int, state: memoryview) -> bytes | None:
        """Load a snapshot.

        Args:
            step: Next step to run.
            state: Bytes from `state()`, possibly from an untrusted peer. The workload takes ownership of the buffer.

        Returns:
            The digest of the restored state, or None if unknown.
        """
