"""Inputs (events) and outputs (actions) of the member state machine."""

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


class Event(Struct, frozen=True):
    """Base class of the inputs of `Member.handle`."""


class Received(Event, frozen=True):
    """A message arrived from an authenticated peer."""

    sender: str
    message: Message


class Malformed(Event, frozen=True):
    """A peer sent a malformed message."""

    peer: str


class ReceivingEntries(Event, frozen=True):
    """A large `Committed` message of `size` bytes has started to arrive from `peer`."""

    peer: str
    size: int


class PeerDown(Event, frozen=True):
    """The connection with a peer closed."""

    peer: str


class Discovered(Event, frozen=True):
    """A lookup of the swarm's candidate members has finished. It may have found none."""

    peers: tuple[str, ...]


class Tick(Event, frozen=True):
    """The timer set for `Member.wake_at` fired."""


class Planned(Event, frozen=True):
    """Response to `RequestPlan`."""

    step: int
    ranges: Mapping[str, Ranges]


class Contributed(Event, frozen=True):
    """Response to `RequestContribution`; `measured` is the quantized and hashed vector.

    `state_digest` is that of the state from which the workload computed it, and is what the member signs.
    """

    step: int
    ranges: Ranges
    contribution: Contribution
    measured: VectorSlice
    state_digest: bytes


class Summed(Event, frozen=True):
    """Response to `Sum`."""

    work: "Sum"
    total: VectorSlice


class Applied(Event, frozen=True):
    """Response to `Apply`, with the new state's digest and the next step's constraints."""

    step: int
    state_digest: bytes
    constraints: StepConstraints = UNCONSTRAINED


class SnapshotTaken(Event, frozen=True):
    """Response to `RequestSnapshot`: the full state before `step`."""

    step: int
    state: Buffer


class Restored(Event, frozen=True):
    """Response to `Restore`: the workload is at the state before `step`."""

    step: int
    state_digest: bytes
    constraints: StepConstraints = UNCONSTRAINED


class RestoreFailed(Event, frozen=True):
    """The workload failed to restore a state, or was asked to apply a step after such a failure."""


class LeaveRequested(Event, frozen=True):
    """The operator asked this member to leave. From now on it only votes, until a view has removed it."""


class CheckpointLoaded(Event, frozen=True):
    """A previous incarnation's checkpoint was loaded, in the format of `messages.pack_state`."""

    payload: Buffer


# actions


class Send(Struct, frozen=True):
    """Send a message to a peer, best effort."""

    to: str
    message: Message


class RequestPlan(Struct, frozen=True):
    """Call `Workload.plan`."""

    step: int
    members: tuple[str, ...]
    telemetry: Mapping[str, Telemetry]


class RequestContribution(Struct, frozen=True):
    """Call `Workload.contribute`."""

    step: int
    ranges: Ranges


class Sum(Struct, frozen=True):
    """Compute the ordered, weighted sum of `length` elements of each contribution, concurrently with the workload.

    Contributions are given as chunks. `spec_id` identifies the `ReduceSpec`.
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
    """Call `Workload.apply`."""

    committed: CommittedStep


class RequestSnapshot(Struct, frozen=True):
    """Call `Workload.state` immediately, even while a contribution is being computed."""


class Restore(Struct, frozen=True):
    """Call `Workload.restore`."""

    step: int
    state: Buffer


Action = Send | Sum | RequestPlan | RequestContribution | Apply | RequestSnapshot | Restore


class MemberRole(Enum):
    """Lifecycle state of a member."""

    FORMING = "forming"
    LEARNING = "catching up"
    MEMBER = "member"
    WAITING = "waiting for a majority"
    RESTARTED = "waiting for other members to restart"
    LEFT = "left"
    EJECTED = "ejected"
