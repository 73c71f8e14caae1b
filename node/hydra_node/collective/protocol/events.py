"""What goes into a member and what comes out of it."""

from collections.abc import Mapping
from dataclasses import dataclass
from enum import Enum

from hydra_node.batching.telemetry import Telemetry
from hydra_node.collective.protocol.messages import Message
from hydra_node.collective.protocol.record import Ranges
from hydra_node.collective.protocol.workload import ANYTHING, CommittedStep, Contribution, Outlook
from hydra_node.collective.tensor.piece import Piece
from hydra_node.collective.tensor.vectors import Vector
from hydra_node.p2p.transport.frames import Buffer

# events


@dataclass(frozen=True, slots=True)
class Received:
    """A message came from a peer that the transport has authenticated."""

    sender: str
    message: Message


@dataclass(frozen=True, slots=True)
class Unreadable:
    """A peer sent what is no message."""

    peer: str


@dataclass(frozen=True, slots=True)
class PeerDown:
    """The connection with a peer closed."""

    peer: str


@dataclass(frozen=True, slots=True)
class Discovered:
    """Peers that are said to belong to the swarm."""

    peers: tuple[str, ...]


@dataclass(frozen=True, slots=True)
class Tick:
    """Time has passed; due at `Member.wake_at`."""


@dataclass(frozen=True, slots=True)
class Planned:
    """The answer to AskPlan."""

    step: int
    ranges: Mapping[str, Ranges]


@dataclass(frozen=True, slots=True)
class Contributed:
    """The answer to AskContribution; `measured` is the contribution's vector."""

    step: int
    ranges: Ranges
    contribution: Contribution
    measured: Piece


@dataclass(frozen=True, slots=True)
class Summed:
    """The answer to Sum."""

    work: "Sum"
    total: Piece


@dataclass(frozen=True, slots=True)
class Applied:
    """The workload took a step; `state_digest` is its state's after it, `outlook` what can follow it."""

    step: int
    state_digest: bytes
    outlook: Outlook = ANYTHING


@dataclass(frozen=True, slots=True)
class StateTaken:
    """The answer to AskState: the whole state before `step`."""

    step: int
    state: Buffer


@dataclass(frozen=True, slots=True)
class Restored:
    """The workload is at the state before `step`; `outlook` is what can follow it."""

    step: int
    state_digest: bytes
    outlook: Outlook = ANYTHING


@dataclass(frozen=True, slots=True)
class NotRestored:
    """The workload could not take a state, or was told to go on from one that it could not take."""


@dataclass(frozen=True, slots=True)
class LeaveRequested:
    """The owner of this machine wants it out of the swarm after the step."""


@dataclass(frozen=True, slots=True)
class Kept:
    """What an earlier run of this peer kept: a state with the proof of its place, as in `messages.State`."""

    payload: Buffer


Event = (
    Received
    | Unreadable
    | PeerDown
    | Discovered
    | Tick
    | Planned
    | Contributed
    | Summed
    | Applied
    | StateTaken
    | Restored
    | NotRestored
    | LeaveRequested
    | Kept
)

# actions


@dataclass(frozen=True, slots=True)
class Send:
    """Bring a message to a peer; it may get lost."""

    to: str
    message: Message


@dataclass(frozen=True, slots=True)
class AskPlan:
    """Have the workload plan a step."""

    step: int
    members: tuple[str, ...]
    telemetry: Mapping[str, Telemetry]


@dataclass(frozen=True, slots=True)
class AskContribution:
    """Have the workload compute."""

    step: int
    ranges: Ranges


@dataclass(frozen=True, slots=True)
class Place:
    """Where numbers belong: from `start` on in the result, of `size` numbers, of one attempt."""

    height: int
    view: int
    attempt: int
    size: int
    start: int


@dataclass(frozen=True, slots=True)
class Sum:
    """Have `length` numbers of each contribution to `step` added up in this order, with these weights.

    The sum goes on from `before`. A contribution is given as its chunks. An `unfinished` sum is for another owner to
    go on from. This is no work for the workload, which may be busy meanwhile. `recipe` names what is added up.
    """

    recipe: bytes
    place: Place
    step: int
    length: int
    contributions: tuple[tuple[Vector, ...], ...]
    weights: tuple[float, ...]
    before: Piece | None = None
    unfinished: bool = False


@dataclass(frozen=True, slots=True)
class Apply:
    """Have the workload take an agreed step."""

    committed: CommittedStep


@dataclass(frozen=True, slots=True)
class AskState:
    """Have the workload hand over its state: at once, also while it computes."""


@dataclass(frozen=True, slots=True)
class Restore:
    """Have the workload go to another state."""

    step: int
    state: Buffer


Action = Send | Sum | AskPlan | AskContribution | Apply | AskState | Restore


class Role(Enum):
    """What a member is doing in the large."""

    FORMING = "forming"
    LEARNING = "catching up"
    MEMBER = "member"
    WAITING = "waiting for a majority"
    BACK = "waiting for the others to come back"
    BLIND = "waiting for the chain"
    LEFT = "left"
    EJECTED = "ejected"
