"""What the contract ViewArbiter has ruled on the views of a job, read from the chain's events."""

from collections.abc import Iterable
from dataclasses import dataclass

from hydra_node.chain.events.logs import Event
from hydra_node.jobs.admission import Roster

EVENTS = ("ViewRecorded", "TakeoverProposed", "TakeoverCancelled", "TakeoverCompleted")


@dataclass(frozen=True, slots=True)
class Pending:
    """A takeover that waits: accounts, and the chain time at which it is in effect."""

    proposer: str
    members: tuple[str, ...]
    effective_at: int


@dataclass(frozen=True, slots=True)
class Verdict:
    """What the chain knows of a job's views. `members` are those of the newest one, None for all who joined the job.

    `pardoned` says of the newest of the takeovers `cancelled` whether its proposer has the bond back.
    """

    founders: tuple[str, ...] = ()
    number: int = 0
    members: tuple[str, ...] | None = None
    cancelled: int = 0
    pardoned: bool = False
    pending: Pending | None = None

    def founder_peers(self, known: Roster) -> tuple[str, ...]:
        """The peers of the founders; an empty text for an account that is no trainer's."""
        peers = {wallet: str(peer) for peer, wallet in [*known.trainers.items(), *known.banned.items()]}
        return tuple(peers.get(wallet, "") for wallet in self.founders)


def verdict(events: Iterable[Event], job_id: int) -> Verdict:
    """Reads it from the chain's events in their order."""
    founders: tuple[str, ...] = ()
    number, cancelled, pardoned = 0, 0, False
    members: tuple[str, ...] | None = None
    pending: Pending | None = None
    for event in events:
        args = event.args
        if event.contract != "ViewArbiter" or args.get("jobId") != job_id:
            continue
        match event.name:
            case "ViewRecorded":
                number, members = args["number"], tuple(args["members"])
            case "TakeoverProposed":
                pending = Pending(args["proposer"], tuple(args["members"]), args["effectiveAt"])
            case "TakeoverCancelled":
                cancelled, pardoned, pending = cancelled + 1, args["pardoned"], None
            case "TakeoverCompleted" if pending is not None:
                founders, number, members = (*founders, pending.proposer), args["number"], pending.members
                pending = None
    return Verdict(founders, number, members, cancelled, pardoned, pending)
