"""What the machines of one member share."""

from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field

from hydra_node.batching.telemetry import Telemetry
from hydra_node.collective.options import Options
from hydra_node.collective.protocol.contribution_buffer import ContributionBuffer
from hydra_node.collective.protocol.events import Sum
from hydra_node.collective.protocol.keys import Keys
from hydra_node.collective.protocol.log import Log
from hydra_node.collective.protocol.messages import Message
from hydra_node.collective.protocol.record import Binding, Range, Ranges
from hydra_node.collective.protocol.ruling import Rule, no_chain
from hydra_node.collective.protocol.workload import Outlook
from hydra_node.collective.tensor.piece import Piece
from hydra_node.errors import HydraError


@dataclass(frozen=True, slots=True)
class Offer:
    """This member's work for one step, signed; it outlives attempts and views, so no gradient is computed twice.

    `sent` says which numbers each run of an owner was sent: after a death only the rest has to travel.
    """

    step: int
    ranges: Ranges
    binding: Binding
    vector: Piece
    telemetry: Telemetry
    sent: dict[tuple[str, int | None], list[Range]] = field(default_factory=dict)

    def unsent(self, run: tuple[str, int | None], shard: Range) -> list[Range]:
        """What of a shard its owner was never sent; from now on it counts as sent."""
        sent = self.sent.setdefault(run, [])
        if not sent:
            # an empty shard, too: it tells the owner what was signed
            missing = [shard]
        else:
            missing, at = [], shard[0]
            for start, stop in [*sorted(sent), (shard[1], shard[1])]:
                if at < min(start, shard[1]):
                    missing.append((at, min(start, shard[1])))
                at = max(at, stop)
        sent += missing
        return missing


@dataclass(slots=True)
class Context:
    """Who this member is and what it knows beyond one height of the log.

    `down` are members that count as gone, `joining` the incarnations of those that have caught up and wait for a
    view, `leaving` those that asked to go, `distrusted` those that sent entries that do not fit. `assignment` is the
    newest plan seen: (step, ranges by peer). `settled` tells whether the workload is at the log's step, `state_digest`
    what its state is then (empty: unknown). `lacking` tells that others are to be asked for what they may have.
    `outlook` is what can be applied after the log (None: unknown), `misleading` are members that proposed otherwise.
    """

    me: str
    incarnation: int
    swarm: bytes
    keys: Keys
    options: Options
    is_banned: Callable[[str], bool]
    send: Callable[[Iterable[str], Message], None]
    ask_plan: Callable[[int], None]
    ask_contribution: Callable[[int, Ranges], None]
    ask_sum: Callable[[Sum], None]
    shelf: ContributionBuffer
    down: set[str] = field(default_factory=set)
    joining: dict[str, int] = field(default_factory=dict)
    leaving: set[str] = field(default_factory=set)
    distrusted: set[str] = field(default_factory=set)
    misleading: set[str] = field(default_factory=set)
    telemetry: dict[str, Telemetry] = field(default_factory=dict)
    assignment: tuple[int, Mapping[str, Ranges]] | None = None
    offer: Offer | None = None
    asked: tuple[int, Ranges] | None = None
    outlook: Outlook | None = None
    state_digest: bytes = b""
    settled: bool = True
    lacking: bool = False
    until: int | None = None
    rule: Rule = no_chain

    def finished(self, log: Log) -> bool:
        """Whether the last step asked for is committed."""
        return self.until is not None and log.step >= self.until

    def missing(self, peer: str) -> bool:
        """Whether `peer` is to be left out of the next view."""
        return peer in self.down or peer in self.leaving or peer in self.misleading or self.is_banned(peer)

    def can_apply(self, log: Log, ranges: Mapping[str, Ranges], size: int = 0) -> bool:
        """Whether members could apply a step with these ranges, and a result of `size` numbers if that is known."""
        if self.outlook is None or not set(ranges) <= log.workers or (size and self.outlook.size not in {0, size}):
            return False
        try:
            self.outlook.after(ranges, ())
        except HydraError:
            return False
        return True

    def ranges_of(self, step: int) -> Mapping[str, Ranges] | None:
        """What the members were told to work on in `step`, if a plan was seen."""
        return self.assignment[1] if self.assignment is not None and self.assignment[0] == step else None
