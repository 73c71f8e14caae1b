"""The ViewArbiter contract's state for a job, reconstructed from events."""

from collections.abc import Iterable
from dataclasses import dataclass, replace

from hydra_node.chain.events.logs import Event
from hydra_node.jobs.admission import Roster

EVENTS = ("ViewRecorded", "TakeoverProposed", "TakeoverCancelled", "TakeoverCompleted")


@dataclass(frozen=True, slots=True)
class PendingTakeover:
    """A proposed takeover: wallet addresses, and the chain time at which it takes effect."""

    proposer: str
    members: tuple[str, ...]
    effective_at: int


@dataclass(frozen=True, slots=True)
class ArbiterState:
    """A job's on-chain view state. `members` is the latest recorded view, or None for all registered trainers.

    `cancelled` counts canceled takeovers; `pardoned` is whether the bond of the latest one was refunded.
    """

    founders: tuple[str, ...] = ()
    number: int = 0
    members: tuple[str, ...] | None = None
    cancelled: int = 0
    pardoned: bool = False
    pending: PendingTakeover | None = None

    def founder_peers(self, known: Roster) -> tuple[str, ...]:
        """Return the founders' peer IDs, with an empty string for a wallet that is not on the roster."""
        peers = {wallet: str(peer) for peer, wallet in [*known.trainers.items(), *known.banned.items()]}
        return tuple(peers.get(wallet, "") for wallet in self.founders)


def arbiter_state(events: Iterable[Event], job_id: int) -> ArbiterState:
    """Fold events, in chain order, into a job's arbiter state."""
    state = ArbiterState()
    for event in events:
        args = event.args
        if event.contract != "ViewArbiter" or args.get("jobId") != job_id:
            continue
        match event.name:
            case "ViewRecorded":
                state = replace(state, number=args["number"], members=tuple(args["members"]))
            case "TakeoverProposed":
                pending = PendingTakeover(args["proposer"], tuple(args["members"]), args["effectiveAt"])
                state = replace(state, pending=pending)
            case "TakeoverCancelled":
                state = replace(state, cancelled=state.cancelled + 1, pardoned=args["pardoned"], pending=None)
            case "TakeoverCompleted" if state.pending is not None:
                founders, members = (*state.founders, state.pending.proposer), state.pending.members
                state = replace(state, founders=founders, number=args["number"], members=members, pending=None)
    return state
