"""The state that the parts of one member's state machine share, and the bookkeeping of its own gradient."""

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
"""The peer ID and the incarnation (which changes with each restart) of a member that receives gradient slices."""


@dataclass(slots=True)
class _Transfer:
    started: float
    sent_at: float
    retries: int = 0
    seconds: float | None = None


class ShardUpload:
    """Tracks the upload of one gradient: which slices were sent to which members, and which they have acknowledged.

    It decides what to resend and measures the upload's speed. If a retry assigns the slices differently, only the
    elements that a member does not have yet are sent.
    """

    def __init__(self) -> None:
        self._transfers: dict[Owner, dict[Range, _Transfer]] = {}

    def start(self, owner: Owner, shard: Range, now: float) -> list[Range]:
        """Return the element ranges within `shard` that have not been sent to `owner` yet, and mark them as sent."""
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
        """Record that `owner` has received the element range `piece`, and return whether the upload is now complete."""
        transfer = self._transfers.get(owner, {}).get(piece)
        if transfer is None or transfer.seconds is not None:
            return False
        transfer.seconds = now - transfer.started
        return all(each.seconds is not None for _, each in self._all())

    def overdue(self, owner: Owner, now: float, timeout: float, limit: float) -> list[Range]:
        """Return the element ranges that `owner` has not acknowledged within `timeout` seconds, for resending.

        Each retry doubles the timeout, up to `limit` seconds.
        """
        due = []
        for piece, transfer in self._transfers.get(owner, {}).items():
            if transfer.seconds is None and now >= transfer.sent_at + min(limit, timeout * 2**transfer.retries):
                transfer.sent_at = now
                transfer.retries = min(transfer.retries + 1, 16)
                due.append(piece)
        return due

    def measure(self, me: str, now: float, previous: float) -> tuple[float, int]:
        """Estimate how long the gradient took to upload, from the slices that were sent in the step's first attempt.

        The transfers share the uplink, so the duration of each gives an estimate for all. The lower median is used,
        because a receiver could delay its acknowledgments to make others look slow.

        Args:
            me: This member's peer ID. Slices that it sends to itself do not count.
            now: The current time.
            previous: The last estimate. An unacknowledged transfer gives only a lower bound, which does not reduce it.

        Returns:
            The seconds, and the number of vector elements that were sent in them.
        """
        first = min((transfer.started for _, transfer in self._all()), default=now)
        sent = [(size, transfer) for size, transfer in self._all(but=me) if size and transfer.started == first]
        total = sum(size for size, _ in sent)
        estimates = []
        for size, transfer in sent:
            # Concurrent transfers advance equally fast. When this one ended, each other had sent at most as much as it.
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
    """This member's gradient for one step, with its signature, its timings and the state of its upload.

    It is kept across retries and changes of members, so that no gradient is computed twice.
    """

    step: int
    ranges: Ranges
    commitment: Commitment
    vector: VectorSlice
    telemetry: Telemetry
    upload: ShardUpload = field(default_factory=ShardUpload)


class ContributionTimer:
    """The leader's own measurement of how long each member takes to compute its gradient for one `step`.

    A member announces its gradient's digest as soon as it has one. It cannot announce early, because the time counts
    only if the committed step contains that digest. These times affect the sizes of later batches, and nothing else.
    The timer runs from `started`, when the step was planned, across retries and changes of members.
    """

    def __init__(self, step: int, started: float) -> None:
        self._step = step
        self._started = started
        self._announced: dict[str, tuple[bytes, float]] = {}  # the digest and the seconds, by peer

    def note(self, peer: str, digest: bytes, now: float) -> None:
        """Record the time at which `peer` announced that it has computed the gradient with `digest`.

        If the peer announces the same digest again, the time of the first announcement is kept.
        """
        if peer not in self._announced or self._announced[peer][0] != digest:
            self._announced[peer] = digest, now - self._started

    def seconds(self, record: StepRecord) -> dict[str, float]:
        """Return the seconds from the step's plan until each member announced its finished gradient, by peer ID.

        A member is left out unless the step's `record` contains the very gradient that it announced. The result is
        empty if `record` belongs to another step.
        """
        if record.step != self._step:
            return {}
        digests = dict(zip(record.contributors, record.contribution_digests, strict=True))
        return {peer: seconds for peer, (digest, seconds) in self._announced.items() if digest == digests.get(peer)}


@dataclass
class Context:
    """The mutable state that the parts of one all-reduce member share.

    It holds the member's identity and settings, what it knows of its workload and its peers, its work on the current
    step, and the actions that it has yet to output. `Collective` explains the callbacks.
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
        """Queue a message for each of the peers `to`.

        A message to this member itself is delivered without the network.
        """
        for peer in to:
            if peer == self.me:
                self.loopback.append(message)
            else:
                self.actions.append(Send(peer, message))

    def others(self, peers: Iterable[str]) -> tuple[str, ...]:
        """Return the peer IDs in `peers`, without this member's own."""
        return tuple(peer for peer in peers if peer != self.me)

    def log_from_proof(self, proof: Iterable[Entry]) -> Log:
        """Verify the entries that prove a position in the swarm's log, and return a log that continues from there.

        Raises:
            InvalidRecordError: An entry is malformed or out of sequence.
            InvalidCommitProofError: An entry lacks the votes that commit it.
        """
        return Log.from_proof(self.swarm, self.keys, self.options.history_bytes, proof, self.policy)

    @property
    def pace(self) -> float:
        """The measured seconds that this member needs to upload one gradient vector, or 0 if that is unknown."""
        return self.speeds.reported(self.me)

    def result_bytes(self, log: Log) -> int:
        """Return the bytes that one step's averaged gradient takes on the wire, or 0 before the first step."""
        return VectorFormat(log.size, CODECS[self.options.codec]).width

    def finished(self, log: Log) -> bool:
        """Return whether `log` already contains the last training step of the run."""
        extra = 0 if self.constraints is None else self.constraints.extra_steps
        return self.until is not None and log.step >= self.until + extra

    def can_apply(self, log: Log, ranges: Mapping[str, Ranges], size: int = 0) -> bool:
        """Return whether the workload would accept a next step that assigns these sample `ranges` to the members.

        `size` is the number of elements in the step's result, or 0 if that is unknown. The answer is False while the
        workload's constraints are unknown.
        """
        constraints = self.constraints
        if constraints is None or not set(ranges) <= log.workers or (size and constraints.size not in {0, size}):
            return False
        try:
            constraints.after(ranges, ())
        except HydraError:
            return False
        return True

    def ranges_of(self, step: int) -> Mapping[str, Ranges] | None:
        """Return the sample ranges that the leader has assigned to each peer in `step`, or None if they are unknown."""
        return self.assignment[1] if self.assignment is not None and self.assignment[0] == step else None
