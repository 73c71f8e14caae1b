"""State shared by the state machines of one member."""

import statistics
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass, field

from hydra_node.allreduce.core.commit_proof import SigningKeys
from hydra_node.allreduce.core.contribution_buffer import ContributionBuffer
from hydra_node.allreduce.core.events import Action, Send
from hydra_node.allreduce.core.flow_control import FlowControl
from hydra_node.allreduce.core.log import Entry, Log
from hydra_node.allreduce.core.messages import Message
from hydra_node.allreduce.core.policy import MembershipPolicy
from hydra_node.allreduce.core.record import Commitment, Range, Ranges, StepRecord
from hydra_node.allreduce.core.workload import UNCONSTRAINED, StepConstraints
from hydra_node.allreduce.options import CollectiveOptions
from hydra_node.allreduce.tensor.codec import CODECS, VectorFormat, VectorSlice
from hydra_node.allreduce.tensor.sharding import LinkSpeeds
from hydra_node.batching.telemetry import Telemetry
from hydra_node.errors import HydraError

Owner = tuple[str, int | None]
"""A peer and its incarnation."""


@dataclass(slots=True)
class _Transfer:
    started: float
    sent_at: float
    retries: int = 0
    seconds: float | None = None


class ShardUpload:
    """The slices of one contribution that were sent to each owner. Resharding transfers only the remainder."""

    def __init__(self) -> None:
        self._transfers: dict[Owner, dict[Range, _Transfer]] = {}

    def start(self, owner: Owner, shard: Range, now: float) -> list[Range]:
        """Return the ranges of `shard` not yet sent to its owner, and mark them as sent."""
        sent = self._transfers.setdefault(owner, {})
        if not sent:
            # Send even an empty shard: it carries the signed commitment.
            missing = [shard]
        else:
            missing = []
            at = shard[0]
            for start, stop in [*sorted(sent), (shard[1], shard[1])]:
                if at < min(start, shard[1]):
                    missing.append((at, min(start, shard[1])))
                at = max(at, stop)
        sent |= {piece: _Transfer(now, now) for piece in missing}
        return missing

    def acknowledge(self, owner: Owner, piece: Range, now: float) -> bool:
        """Record a delivery and return whether it was the last one outstanding."""
        transfer = self._transfers.get(owner, {}).get(piece)
        if transfer is None or transfer.seconds is not None:
            return False
        transfer.seconds = now - transfer.started
        return all(each.seconds is not None for _, each in self._all())

    def overdue(self, owner: Owner, now: float, timeout: float, limit: float) -> list[Range]:
        """Return the ranges to resend. Each retry doubles the `timeout`, up to `limit` seconds."""
        due = []
        for piece, transfer in self._transfers.get(owner, {}).items():
            if transfer.seconds is None and now >= transfer.sent_at + min(limit, timeout * 2**transfer.retries):
                transfer.sent_at = now
                transfer.retries = min(transfer.retries + 1, 16)
                due.append(piece)
        return due

    def measure(self, me: str, now: float, previous: float) -> tuple[float, int]:
        """Return the seconds that the first attempt's shards took to be acknowledged, and their number of elements.

        The transfers share the uplink, so the duration of each gives an estimate for all. The lower median is used,
        because an owner could delay its acknowledgments to make others look slow. An unacknowledged transfer gives
        only a lower bound, which does not reduce the `previous` result.
        """
        first = min((transfer.started for _, transfer in self._all()), default=now)
        sent = [(size, transfer) for size, transfer in self._all(but=me) if size and transfer.started == first]
        total = sum(size for size, _ in sent)
        estimates = []
        for size, transfer in sent:
            scale = total / sum(min(size, other) for other, _ in sent)
            done = transfer.seconds
            estimates.append(max(previous, scale * (now - first)) if done is None else scale * done)
        return statistics.median_low(estimates or [0.0]), total

    def _all(self, but: str = "") -> Iterator[tuple[int, _Transfer]]:
        for (peer, _), sent in self._transfers.items():
            if peer != but:
                yield from ((stop - start, transfer) for (start, stop), transfer in sent.items())


@dataclass(frozen=True, slots=True)
class SignedContribution:
    """This member's signed contribution to a step. It outlives attempts and views, so no gradient is recomputed."""

    step: int
    ranges: Ranges
    commitment: Commitment
    vector: VectorSlice
    telemetry: Telemetry
    upload: ShardUpload = field(default_factory=ShardUpload)


class ContributionTimer:
    """Times one `step`, which was planned at `started`. Like the contributions, it outlives attempts and views."""

    def __init__(self, step: int, started: float) -> None:
        self._step = step
        self._started = started
        self._announced: dict[str, tuple[bytes, float]] = {}  # the digest and the seconds, by peer

    def note(self, peer: str, digest: bytes, now: float) -> None:
        """Note that a member has announced its contribution. Repeating that in a later attempt costs it no time."""
        if peer not in self._announced or self._announced[peer][0] != digest:
            self._announced[peer] = digest, now - self._started

    def seconds(self, record: StepRecord) -> dict[str, float]:
        """Return the times of the members that announced what they then contributed to this step."""
        if record.step != self._step:
            return {}
        digests = dict(zip(record.contributors, record.contribution_digests, strict=True))
        return {peer: seconds for peer, (digest, seconds) in self._announced.items() if digest == digests.get(peer)}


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
    timer: ContributionTimer | None = None  # if this member has planned the step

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
