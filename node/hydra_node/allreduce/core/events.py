"""Inputs (events) and outputs (actions) of the member state machine."""

from collections.abc import Mapping
from dataclasses import dataclass
from enum import Enum

from hydra_node.allreduce.core.messages import Message
from hydra_node.allreduce.core.record import Ranges
from hydra_node.allreduce.core.workload import UNCONSTRAINED, CommittedStep, Contribution, StepConstraints
from hydra_node.allreduce.tensor.codec import Piece
from hydra_node.allreduce.tensor.vectors import Vector
from hydra_node.batching.telemetry import Telemetry
from hydra_node.p2p.transport.frames import Buffer

# events


@dataclass(frozen=True, slots=True)
class Received:
    """A message arrived from an authenticated peer."""

    sender: str
    message: Message


@dataclass(frozen=True, slots=True)
class Malformed:
    """A peer sent a malformed message."""

    peer: str


@dataclass(frozen=True, slots=True)
class ReceivingEntries:
    """A large `Committed` message of `size` bytes has started to arrive from `peer`."""

    peer: str
    size: int


@dataclass(frozen=True, slots=True)
class PeerDown:
    """The connection with a peer closed."""

    peer: str


@dataclass(frozen=True, slots=True)
class Discovered:
    """A lookup of the swarm's candidate members has finished. It may have found none."""

    peers: tuple[str, ...]


@dataclass(frozen=True, slots=True)
class Tick:
    """The timer set for `Member.wake_at` fired."""


@dataclass(frozen=True, slots=True)
class Planned:
    """Response to `RequestPlan`."""

    step: int
    ranges: Mapping[str, Ranges]


@dataclass(frozen=True, slots=True)
class Contributed:
    """Response to `RequestContribution`; `measured` is the quantized and hashed vector.

    `state_digest` is that of the state from which the workload computed it, and is what the member signs.
    """

    step: int
    ranges: Ranges
    contribution: Contribution
    measured: Piece
    state_digest: bytes


@dataclass(frozen=True, slots=True)
class Summed:
    """Response to `Sum`."""

    work: "Sum"
    total: Piece


@dataclass(frozen=True, slots=True)
class Applied:
    """Response to `Apply`, with the new state's digest and the next step's constraints."""

    step: int
    state_digest: bytes
    constraints: StepConstraints = UNCONSTRAINED


@dataclass(frozen=True, slots=True)
class SnapshotTaken:
    """Response to `RequestSnapshot`: the full state before `step`."""

    step: int
    state: Buffer


@dataclass(frozen=True, slots=True)
class Restored:
    """Response to `Restore`: the workload is at the state before `step`."""

    step: int
    state_digest: bytes
    constraints: StepConstraints = UNCONSTRAINED


@dataclass(frozen=True, slots=True)
class RestoreFailed:
    """The workload failed to restore a state, or was asked to apply a step after such a failure."""


@dataclass(frozen=True, slots=True)
class LeaveRequested:
    """The operator asked this member to leave. From now on it only votes, until a view has removed it."""


@dataclass(frozen=True, slots=True)
class CheckpointLoaded:
    """A previous incarnation's checkpoint was loaded, in the format of `messages.pack_state`."""

    payload: Buffer


Event = (
    Received
    | Malformed
    | ReceivingEntries
    | PeerDown
    | Discovered
    | Tick
    | Planned
    | Contributed
    | Summed
    | Applied
    | SnapshotTaken
    | Restored
    | RestoreFailed
    | LeaveRequested
    | CheckpointLoaded
)

# actions


@dataclass(frozen=True, slots=True)
class Send:
    """Send a message to a peer, best effort."""

    to: str
    message: Message


@dataclass(frozen=True, slots=True)
class RequestPlan:
    """Call `Workload.plan`."""

    step: int
    members: tuple[str, ...]
    telemetry: Mapping[str, Telemetry]


@dataclass(frozen=True, slots=True)
class RequestContribution:
    """Call `Workload.contribute`."""

    step: int
    ranges: Ranges


@dataclass(frozen=True, slots=True)
class ResultPosition:
    """Offset `start` in the `size`-element result of one attempt."""

    height: int
    view: int
    attempt: int
    size: int
    start: int


@dataclass(frozen=True, slots=True)
class Sum:
    """Compute the ordered, weighted sum of `length` elements of each contribution, concurrently with the workload.

    Contributions are given as chunks. `spec_id` identifies the `ReduceSpec`.
    """

    spec_id: bytes
    position: ResultPosition
    step: int
    length: int
    contributions: tuple[tuple[Vector, ...], ...]
    weights: tuple[float, ...]


@dataclass(frozen=True, slots=True)
class Apply:
    """Call `Workload.apply`."""

    committed: CommittedStep


@dataclass(frozen=True, slots=True)
class RequestSnapshot:
    """Call `Workload.state` immediately, even while a contribution is being computed."""


@dataclass(frozen=True, slots=True)
class Restore:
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
