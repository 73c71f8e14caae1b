"""State shared by the state machines of one member."""

from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field

from hydra_node.allreduce.core.contribution_buffer import ContributionBuffer
from hydra_node.allreduce.core.events import Action
from hydra_node.allreduce.core.keys import Keys
from hydra_node.allreduce.core.log import Entry, Log
from hydra_node.allreduce.core.messages import Message
from hydra_node.allreduce.core.record import Commitment, Ranges
from hydra_node.allreduce.core.roster import Roster
from hydra_node.allreduce.core.upload import Upload
from hydra_node.allreduce.core.workload import StepConstraints
from hydra_node.allreduce.options import Options
from hydra_node.allreduce.tensor.piece import Piece
from hydra_node.allreduce.tensor.sharding import LinkSpeeds
from hydra_node.batching.telemetry import MAX_SECONDS, Telemetry
from hydra_node.errors import HydraError


def always(step: int) -> bool:
    """Let every step start: the default for `may_start`."""
    return True


def never() -> bool:
    """Keep waiting for absent members: the default for `absent_are_gone`."""
    return False


@dataclass(frozen=True, slots=True)
class SignedContribution:
    """This member's signed contribution to a step. It outlives attempts and views, so no gradient is recomputed."""

    step: int
    ranges: Ranges
    commitment: Commitment
    vector: Piece
    telemetry: Telemetry
    upload: Upload = field(default_factory=Upload)


@dataclass(slots=True)
class Context:
    """This member's identity and the state that outlives a slot.

    `request` hands work to the driver.

    Peers are `down` if suspected, `joining` (with their incarnation) if caught up and awaiting admission, `leaving` if
    they asked to leave, `distrusted` if they served invalid data, and `faulty_proposers` if they violated the next
    step's `constraints` (None if unknown). `assignment` is the latest plan: (step, ranges by peer). `synced` means that
    the workload is at the log's step, with `state_digest` (empty if unknown). `needs_repair` triggers anti-entropy.
    `contributors` have had samples in a step that this member applied. `suspects` seem to stall or censor.
    `send_seconds` is the measured upload time of the latest contribution. `may_start` and `absent_are_gone` are the
    callbacks of `Collective`. `is_state_confirmed` is false from a snapshot until a committed step names the state.
    """

    me: str
    incarnation: int
    swarm: bytes
    keys: Keys
    options: Options
    is_banned: Callable[[str], bool]
    send: Callable[[Iterable[str], Message], None]
    request: Callable[[Action], None]
    contributions: ContributionBuffer
    discovered: set[str] = field(default_factory=set)
    down: set[str] = field(default_factory=set)
    joining: dict[str, int] = field(default_factory=dict)
    leaving: set[str] = field(default_factory=set)
    distrusted: set[str] = field(default_factory=set)
    faulty_proposers: set[str] = field(default_factory=set)
    contributors: set[str] = field(default_factory=set)
    suspects: set[str] = field(default_factory=set)
    telemetry: dict[str, Telemetry] = field(default_factory=dict)
    speeds: LinkSpeeds = field(default_factory=LinkSpeeds)
    send_seconds: float = 0.0
    assignment: tuple[int, Mapping[str, Ranges]] | None = None
    contribution: SignedContribution | None = None
    requested: tuple[int, Ranges] | None = None
    constraints: StepConstraints | None = None
    state_digest: bytes = b""
    synced: bool = True
    is_state_confirmed: bool = True
    needs_repair: bool = False
    until: int | None = None
    roster: Roster | None = None
    may_start: Callable[[int], bool] = always
    absent_are_gone: Callable[[], bool] = never

    def log_from_proof(self, proof: Sequence[Entry]) -> Log:
        """Return the log that `proof` leads to; raise InvalidRecordError or InvalidCertificateError."""
        options = self.options
        return Log.from_proof(self.swarm, self.keys, options.history_bytes, proof, self.roster, trusted=options.trusted)

    @property
    def pace(self) -> float:
        """The measured seconds that this member needs to send one vector; 0 if unknown."""
        return self.speeds.reported(self.me)

    def measure_upload(self, now: float) -> None:
        """Update `send_seconds` and `pace` from the acknowledgements of the current contribution."""
        if self.contribution is not None:
            seconds, elements = self.contribution.upload.measure(self.me, now, self.send_seconds)
            # Zero if nothing was sent. Repeating an old time would keep a member idle after a single slow upload.
            self.send_seconds = seconds
            if elements:
                self.speeds.report(self.me, min(MAX_SECONDS, seconds * len(self.contribution.vector) / elements))

    def finished(self, log: Log) -> bool:
        """Return whether the final step is committed."""
        extra = 0 if self.constraints is None else self.constraints.extra_steps
        return self.until is not None and log.step >= self.until + extra

    def should_remove(self, peer: str) -> bool:
        """Return whether `peer` should be excluded from the next view."""
        return peer in self.down or peer in self.leaving or peer in self.faulty_proposers or self.is_banned(peer)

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
