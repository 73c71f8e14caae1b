"""The inputs (events) and outputs (actions) of `Member`, the state machine of one peer in the all-reduce."""

from collections.abc import Mapping, Sequence
from enum import Enum

from msgspec import Struct

from hydra_node.allreduce.core.messages import Message
from hydra_node.allreduce.core.record import Ranges
from hydra_node.allreduce.core.workload import UNCONSTRAINED, CommittedStep, Contribution, StepConstraints
from hydra_node.allreduce.tensor.codec import VectorSlice
from hydra_node.allreduce.tensor.vectors import Vector
from hydra_node.batching.telemetry import Telemetry
from hydra_node.p2p.transport.frames import Buffer

# events


class MemberEvent(Struct, frozen=True):
    """Base class of the inputs of `Member.handle`, the all-reduce's state machine."""


class Received(MemberEvent, frozen=True):
    """Event: a protocol message has arrived from the authenticated peer `sender`."""

    sender: str
    message: Message


class Malformed(MemberEvent, frozen=True):
    """Event: `peer` has sent bytes that do not decode to a protocol message."""

    peer: str


class ReceivingEntries(MemberEvent, frozen=True):
    """Event: a large batch of log entries, of `size` bytes, has started to arrive from `peer`."""

    peer: str
    size: int


class PeerDown(MemberEvent, frozen=True):
    """Event: the connection with `peer` has closed, or cannot be opened."""

    peer: str


class Discovered(MemberEvent, frozen=True):
    """Event: a search of the network for the swarm's members has finished with these `peers`, which may be none."""

    peers: tuple[str, ...]


class Tick(MemberEvent, frozen=True):
    """Event: time has passed. It is sent when the timer for `Member.wake_at` fires."""


class Planned(MemberEvent, frozen=True):
    """Event: the workload has assigned sample `ranges` to each member for `step`, in response to `RequestPlan`."""

    step: int
    ranges: Mapping[str, Ranges]


class Contributed(MemberEvent, frozen=True):
    """Event: the workload has computed this member's gradient, in response to `RequestContribution`.

    Attributes:
        step: The training step.
        ranges: The sample positions that the gradient covers.
        contribution: What the workload returned.
        measured: The gradient after quantization, with its chunk digests and norms.
        state_digest: The digest of the training state from which it was computed. The member signs it.
    """

    step: int
    ranges: Ranges
    contribution: Contribution
    measured: VectorSlice
    state_digest: bytes


class Summed(MemberEvent, frozen=True):
    """Event: the slice of the averaged gradient that the action `work` asked for has been computed as `total`."""

    work: Sum
    total: VectorSlice


class Applied(MemberEvent, frozen=True):
    """Event: the workload has applied `step`. It gives the new state's digest and the next step's constraints."""

    step: int
    state_digest: bytes
    constraints: StepConstraints = UNCONSTRAINED


class SnapshotTaken(MemberEvent, frozen=True):
    """Event: the workload has serialized its whole training `state` before `step`, in response to `RequestSnapshot`."""

    step: int
    state: Buffer


class Restored(MemberEvent, frozen=True):
    """Event: the workload has loaded a snapshot in response to `Restore`, and is now at the state before `step`."""

    step: int
    state_digest: bytes
    constraints: StepConstraints = UNCONSTRAINED


class RestoreFailed(MemberEvent, frozen=True):
    """Event: the workload failed to load a snapshot, or was asked to apply a step after such a failure."""


class LeaveRequested(MemberEvent, frozen=True):
    """Event: the caller wants this member to leave the swarm. It then only votes, until the others have removed it."""


class CheckpointLoaded(MemberEvent, frozen=True):
    """Event: a checkpoint from before a restart has been read.

    The `payload` has the format of `messages.pack_state`.
    """

    payload: Buffer


# actions


class Send(Struct, frozen=True):
    """Action: send a protocol message to the peer `to`. Delivery may fail, since the protocol retransmits."""

    to: str
    message: Message


class RequestPlan(Struct, frozen=True):
    """Action: have the workload divide the samples of `step` among the `members`, given their latest timings."""

    step: int
    members: tuple[str, ...]
    telemetry: Mapping[str, Telemetry]


class RequestContribution(Struct, frozen=True):
    """Action: have the workload compute this member's gradient for `step`, over the sample positions in `ranges`."""

    step: int
    ranges: Ranges


class Sum(Struct, frozen=True):
    """Action: compute the weighted sum of one slice of the members' gradients, in the given order.

    The sum may run concurrently with the workload.

    Attributes:
        spec_id: The `ReduceSpec.id` of the inputs.
        height: The log position of the step.
        attempt: The Paxos ballot for which the sum is needed.
        step: The training step, which seeds the quantization of the sum.
        size: The number of elements in a whole gradient.
        start: The slice's first element.
        length: The number of elements in the slice.
        contributions: The slice of each gradient, as a tuple of chunks.
        weights: The factor of each gradient.
    """

    spec_id: bytes
    height: int
    attempt: int
    step: int
    size: int
    start: int
    length: int
    contributions: Sequence[tuple[Vector, ...]]
    weights: tuple[float, ...]


class Apply(Struct, frozen=True):
    """Action: have the workload apply the averaged gradient of a committed step."""

    committed: CommittedStep


class RequestSnapshot(Struct, frozen=True):
    """Action: have the workload serialize its training state at once, even while it computes a gradient."""


class Restore(Struct, frozen=True):
    """Action: have the workload replace its training state with the serialized `state` from before `step`."""

    step: int
    state: Buffer


Action = Send | Sum | RequestPlan | RequestContribution | Apply | RequestSnapshot | Restore


class MemberRole(Enum):
    """Where a peer stands in a swarm. The values are shown in log messages.

    Attributes:
        FORMING: It has neither founded nor found a swarm yet.
        LEARNING: It is downloading the log or the training state, and has no vote yet.
        MEMBER: It takes part in training.
        WAITING: It is a member, but too many others are down for a majority.
        RESTARTED: It has resumed from a checkpoint, and hears from no running swarm.
        LEFT: It has left at its caller's request.
        EJECTED: It is banned from the job.
    """

    FORMING = "forming"
    LEARNING = "catching up"
    MEMBER = "member"
    WAITING = "waiting for a majority"
    RESTARTED = "waiting for other members to restart"
    LEFT = "left"
    EJECTED = "ejected"
