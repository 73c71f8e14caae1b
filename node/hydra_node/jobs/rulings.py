"""The ViewArbiter contract's state for a job, reconstructed from events, and the log rules that follow from it.

A job has one valid log at a time. A rollback abandons it, and the next one shares nothing with it:

- Its swarm ID is `swarm_id(..., state.rollbacks)`, so no earlier record or signature is valid in it.
- Its genesis record (height 0, view 1) has the rollback's verified `steps` as its step, and exactly the anchored
  trainers as its members. Training continues from the rollback's checkpoint.
- Its takeover epochs count from zero again.

`Log` enforces these rules, for trainers and auditors alike, when it is given `ArbiterState.ruling`.
"""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field, replace

from hydra_node.chain.bindings import events
from hydra_node.chain.events.base import Event, JobEvent
from hydra_node.collective.protocol.ruling import Ruling
from hydra_node.jobs.admission import Roster


@dataclass(frozen=True, slots=True)
class PendingTakeover:
    """A proposed takeover: wallet addresses, and the chain time at which it takes effect."""

    proposer: str
    members: tuple[str, ...]
    effective_at: int


@dataclass(frozen=True, slots=True)
class ArbiterState:
    """A job's on-chain view state. Trainers are identified by wallet.

    Attributes:
        epoch: Number of takeovers and rollbacks.
        rollbacks: Number of rollbacks.
        anchors: The first view of each log, by epoch.
        founders: The proposer of each takeover since the latest rollback.
        number: Number of the latest recorded view; 0 for an anchored one.
        members: Its members; empty until the current log is anchored.
        cancelled: Number of canceled takeovers.
        pardoned: Whether the bond of the latest one was refunded.
        pending: The takeover that awaits objections.
    """

    epoch: int = 0
    rollbacks: int = 0
    anchors: Mapping[int, tuple[str, ...]] = field(default_factory=dict)
    founders: tuple[str, ...] = ()
    number: int = 0
    members: tuple[str, ...] = ()
    cancelled: int = 0
    pardoned: bool = False
    pending: PendingTakeover | None = None

    def ruling(self, known: Roster, first_step: int = 0) -> Ruling:
        """Return the rules of the current log, which begins at `first_step`. An unknown wallet maps to no peer."""
        peers = {wallet: str(peer) for peer, wallet in (known.trainers | known.banned).items()}
        anchor = self.anchors.get(self.epoch - len(self.founders), ())
        return Ruling(
            tuple(peers.get(wallet, "") for wallet in self.founders),
            anchor=frozenset(peers.get(wallet, "") for wallet in anchor),
            first_step=first_step,
        )


def arbiter_state(history: Iterable[Event], job_id: int) -> ArbiterState:
    """Fold events, in chain order, into a job's arbiter state."""
    state = ArbiterState()
    for event in history:
        if not isinstance(event, JobEvent) or event.job_id != job_id:
            continue
        match event:
            case events.RoundSettled() if event.result.rollback:
                state = ArbiterState(state.epoch + 1, state.rollbacks + 1, state.anchors, cancelled=state.cancelled)
            case events.ViewRecorded():
                state = replace(state, number=event.number, members=tuple(event.members))
                if not state.number:
                    state = replace(state, anchors={**state.anchors, state.epoch: state.members})
            case events.TakeoverProposed():
                pending = PendingTakeover(event.proposer, tuple(event.members), event.effective_at)
                state = replace(state, pending=pending)
            case events.TakeoverCancelled():
                state = replace(state, cancelled=state.cancelled + 1, pardoned=event.pardoned, pending=None)
            case events.TakeoverCompleted() if state.pending is not None:
                founders, members = (*state.founders, state.pending.proposer), state.pending.members
                state = replace(
                    state,
                    epoch=state.epoch + 1,
                    founders=founders,
                    number=event.number,
                    members=members,
                    pending=None,
                )
    return state
