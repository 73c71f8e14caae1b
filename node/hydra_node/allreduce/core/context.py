"""State shared by the state machines of one member."""

from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field

from hydra_node.allreduce.core.contribution_buffer import ContributionBuffer
from hydra_node.allreduce.core.events import Action, Send
from hydra_node.allreduce.core.flow_control import FlowControl
from hydra_node.allreduce.core.keys import SigningKeys
from hydra_node.allreduce.core.log import Entry, Log
from hydra_node.allreduce.core.messages import Message
from hydra_node.allreduce.core.policy import MembershipPolicy
from hydra_node.allreduce.core.record import Commitment, Ranges
from hydra_node.allreduce.core.stopwatch import Stopwatch
from hydra_node.allreduce.core.upload import Upload
from hydra_node.allreduce.core.workload import UNCONSTRAINED, StepConstraints
from hydra_node.allreduce.options import CollectiveOptions
from hydra_node.allreduce.tensor.codec import CODECS, Piece, VectorFormat
from hydra_node.allreduce.tensor.sharding import LinkSpeeds
from hydra_node.batching.telemetry import Telemetry
from hydra_node.errors import HydraError


@dataclass(frozen=True, slots=True)
class SignedContribution:
    """This member's signed contribution to a step. It outlives attempts and views, so no gradient is recomputed."""

    step: int
    ranges: Ranges
    commitment: Commitment
    vector: Piece
    telemetry: Telemetry
    upload: Upload = field(default_factory=Upload)


@dataclass
class Context:
    """What the parts of a member share: its identity, what it knows of its peers and its workload, and its output.

    `Collective` explains the callbacks.
    """

    me: str
    incarnation: int  # increases with every restart
    swarm: bytes
    keys: SigningKeys
    options: CollectiveOptions
    policy: MembershipPolicy
    until: int | None = None  # the number of steps to run
    is_banned: Callable[[str], bool] = lambda peer: False
    may_start: Callable[[int], bool] = lambda step: True
    absent_are_gone: Callable[[], bool] = lambda: False

    # the workload
    synced: bool = True  # whether it has a state, and has applied the whole log
    state_digest: bytes = b""  # empty if unknown
    constraints: StepConstraints | None = UNCONSTRAINED  # on the next step; None if unknown

    # the peers
    discovered: set[str] = field(default_factory=set)
    down: set[str] = field(default_factory=set)
    joining: dict[str, int] = field(default_factory=dict)  # the incarnations that await admission
    admitted: set[str] = field(default_factory=set)  # by the views since the last step
    leaving: set[str] = field(default_factory=set)
    telemetry: dict[str, Telemetry] = field(default_factory=dict)
    observed_seconds: dict[str, float] = field(default_factory=dict)  # the last step's, until the next is planned
    speeds: LinkSpeeds = field(default_factory=LinkSpeeds)
    flow_control: FlowControl = field(default_factory=FlowControl)

    # the current step, whose work outlives attempts and views
    assignment: tuple[int, Mapping[str, Ranges]] | None = None  # the step and its plan
    requested: tuple[int, Ranges] | None = None  # what the workload was last asked to compute
    contribution: SignedContribution | None = None
    stopwatch: Stopwatch | None = None  # if this member has planned the step

    # the output
    actions: list[Action] = field(default_factory=list)
    loopback: list[Message] = field(default_factory=list)
    needs_repair: bool = False  # whether to send a heartbeat early, because data is missing

    def __post_init__(self) -> None:
        self.contributions = ContributionBuffer(self.swarm, self.keys)

    def send(self, to: Iterable[str], message: Message) -> None:
        """Send a message to some peers, which may include this one."""
        for peer in to:
            if peer == self.me:
                self.loopback.append(message)
            else:
                self.actions.append(Send(peer, message))

    def others(self, peers: Iterable[str]) -> tuple[str, ...]:
        """Return `peers` without this one."""
        return tuple(peer for peer in peers if peer != self.me)

    def log_from_proof(self, proof: Iterable[Entry]) -> Log:
        """Return the log that `proof` leads to; raise InvalidRecordError or InvalidCommitProofError."""
        return Log.from_proof(self.swarm, self.keys, self.options.history_bytes, proof, self.policy)

    @property
    def pace(self) -> float:
        """The measured seconds that this member needs to send one vector; 0 if unknown."""
        return self.speeds.reported(self.me)

    def result_bytes(self, log: Log) -> int:
        """Return the size of one step's result on the wire; 0 before the first step."""
        return VectorFormat(log.size, CODECS[self.options.codec]).width

    def finished(self, log: Log) -> bool:
        """Return whether the final step is committed."""
        extra = 0 if self.constraints is None else self.constraints.extra_steps
        return self.until is not None and log.step >= self.until + extra

    def can_apply(self, log: Log, ranges: Mapping[str, Ranges], size: int = 0) -> bool:
        """Return whether a step with these ranges and result `size` (0 if unknown) satisfies the constraints."""
        constraints = self.constraints
        if constraints is None or not set(ranges) <= log.workers or (size and constraints.size not in {0, size}):
            return False
        try:
            constraints.after(ranges, ())
        except HydraError:
            return False
        return True

    def ranges_of(self, step: int) -> Mapping[str, Ranges] | None:
        """Return the sample assignment of `step`, if its plan is known."""
        return self.assignment[1] if self.assignment is not None and self.assignment[0] == step else None
