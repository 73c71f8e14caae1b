"""A swarm member as a sans-IO state machine: events and time in, actions out.

    member = Member(me, incarnation, swarm, keys, options, is_banned=..., until=...)
    actions = member.handle(event, now)        # also call with Tick() at member.wake_at

It routes each event to one of its parts. `Formation` finds or founds a swarm, `Replica` votes on entries and applies
them, `CatchUp` fetches what the replica has missed, and `StatusExchange` sends heartbeats. The driver runs workload
actions in order and responds to every action other than `Send` with an event.
"""

import logging
from collections.abc import Callable, Iterable

from hydra_node.allreduce.consensus.proposer import Proposer
from hydra_node.allreduce.consensus.slot import Slot
from hydra_node.allreduce.core import events as ev
from hydra_node.allreduce.core import messages as msg
from hydra_node.allreduce.core.context import Context, always, never
from hydra_node.allreduce.core.contribution_buffer import ContributionBuffer
from hydra_node.allreduce.core.events import Action, Event, Role
from hydra_node.allreduce.core.keys import Keys
from hydra_node.allreduce.core.log import Log
from hydra_node.allreduce.core.messages import Message
from hydra_node.allreduce.core.roster import Roster
from hydra_node.allreduce.core.workload import UNCONSTRAINED, StepConstraints
from hydra_node.allreduce.options import Options
from hydra_node.allreduce.recovery.donor import Donor
from hydra_node.allreduce.recovery.state_transfer import StateTransfer
from hydra_node.allreduce.replication.catch_up import CatchUp, CatchUpMessage
from hydra_node.allreduce.replication.formation import Formation, FormationMessage
from hydra_node.allreduce.replication.replica import Replica
from hydra_node.allreduce.replication.heartbeats import StatusExchange

log = logging.getLogger(__name__)


class Member:
    """Protocol state of one peer. The arguments are those of `Collective`, which reads `role` and `wake_at`.

    `ignored` holds peers whose messages could not be processed.
    """

    replica_class: type[Replica] = Replica
    slot_class: type[Slot] = Slot
    proposer_class: type[Proposer] = Proposer

    def __init__(
        self,
        me: str,
        incarnation: int,
        swarm: bytes,
        keys: Keys,
        options: Options,
        *,
        is_banned: Callable[[str], bool] = lambda peer: False,
        until: int | None = None,
        roster: Roster | None = None,
        may_start: Callable[[int], bool] = always,
        absent_are_gone: Callable[[], bool] = never,
        constraints: StepConstraints = UNCONSTRAINED,
        state_digest: bytes = b"",
        has_state: bool = True,
    ) -> None:
        self.context = Context(
            me,
            incarnation,
            swarm,
            keys,
            options,
            is_banned,
            self._send,
            self._request,
            ContributionBuffer(swarm, keys),
            until=until,
            roster=roster,
            may_start=may_start,
            absent_are_gone=absent_are_gone,
            constraints=constraints if has_state else None,
            state_digest=state_digest,
            synced=has_state,
        )
        transfer, donor = StateTransfer(self.context), Donor(self.context)
        self.replica = self.replica_class(self.context, transfer, donor, self._create_proposer)
        self.formation = Formation(self.replica, transfer)
        self.catch_up = CatchUp(self.replica, transfer, donor)
        self.statuses = StatusExchange(self.replica, self.formation, self.catch_up)
        self.ignored: set[str] = set()
        self.wake_at = float("-inf")
        self._actions: list[Action] = []
        self._local: list[Message] = []

    # status

    @property
    def log(self) -> Log | None:
        """The log, or None until a swarm is formed or found."""
        return self.replica.log

    @property
    def slot(self) -> Slot | None:
        """The current slot, or None if this member is not a voter."""
        return self.replica.voter.slot

    @property
    def role(self) -> Role:
        return self.replica.role

    @property
    def missing(self) -> tuple[str, ...]:
        """Members of the view that are down. Only they can restore its quorum, using their original keys."""
        if self.log is None:
            return ()
        if self.slot is None and self.context.roster is None:
            return self.formation.recovery.absent(self.log, self.replica.detector.now)
        return tuple(peer for peer in self.log.view.members if peer in self.context.down)

    @property
    def in_view(self) -> bool:
        """Whether this incarnation is a member of the current view."""
        return self.replica.is_member

    @property
    def is_settled(self) -> bool:
        """Whether this member need not look for peers. Without a roster, the leader still looks for rival swarms."""
        leads = self.log is not None and self.log.view.members[0] == self.context.me
        return self.role is Role.MEMBER and (self.context.roster is not None or not leads)

    @property
    def done(self) -> bool:
        """Whether the last step is committed and applied."""
        return self.log is not None and self.context.finished(self.log) and self.context.synced

    def needed_by(self, now: float) -> tuple[str, ...]:
        """Return the lagging peers that still depend on this member after it finishes."""
        if self.log is None:
            return ()
        view = [peer for peer in self.replica.peers if self.in_view and peer not in self.context.down]
        return self.catch_up.anti_entropy.behind({*view, *self.catch_up.donor.followers(now)}, self.log.height)

    # event loop

    def handle(self, event: Event, now: float) -> list[Action]:
        """Process one event and return the resulting actions."""
        self.replica.detector.advance_clock(now)
        self._actions = []
        if isinstance(event, ev.Received):
            self._receive_guarded(event.sender, event.message, now)
        else:
            self._dispatch(event, now)
            self._drain(now)
        self._check_timers(now)
        return self._actions

    def _check_timers(self, now: float) -> None:
        replica = self.replica
        voter, detector = replica.voter, replica.detector
        heartbeat_due = now >= replica.heartbeat_at
        suspected = voter.slot is not None and detector.check_timeouts(voter.slot.view, now)
        if heartbeat_due:
            self.statuses.beat(now)
        if heartbeat_due or suspected:
            self._drain(now)
        self.wake_at = replica.heartbeat_at
        if voter.slot is not None:
            if self.catch_up.anti_entropy.is_repair_due():
                self.statuses.send_status(voter.slot.log, now)
            self.wake_at = min(self.wake_at, voter.wake_at, detector.wake_at)

    def _drain(self, now: float) -> None:
        """Deliver loopback messages and drive the replica until nothing changes."""
        while True:
            while self._local:
                self._receive(self.context.me, self._local.pop(0), now)
            if not self.replica.drive(now) and not self._local:
                return

    def _dispatch(self, event: Event, now: float) -> None:
        """Handle a local event. A `Tick` needs no action, since `handle` checks the timers."""
        voter = self.replica.voter
        match event:
            case ev.PeerDown(peer):
                self._peer_down(peer)
            case ev.ReceivingEntries(peer):
                self.catch_up.learner.on_receiving(peer)
            case ev.Malformed(peer) if peer not in self.ignored:
                self._ignore_peer(peer)
            case ev.Discovered(peers):
                self.formation.on_discovered(peers, now)
            case ev.Planned(step, ranges) if voter.proposer is not None:
                voter.proposer.planned(step, ranges)
            case ev.Contributed():
                self.replica.on_contributed(event, now)
            case ev.Summed(work, total) if voter.slot is not None:
                voter.slot.summed(work, total)
            case ev.Applied() | ev.Restored():
                self.catch_up.on_state_updated(event, now)
            case ev.RestoreFailed():
                self.catch_up.on_restore_failed(now)
            case ev.SnapshotTaken(step, state):
                self.catch_up.snapshots.store(self.log, step, memoryview(state), now)
            case ev.CheckpointLoaded(payload) if self.log is None:
                self.catch_up.resume_from_checkpoint(payload, now)
            case ev.LeaveRequested():
                self.replica.is_leaving = True
                self.context.leaving.add(self.context.me)

    # messages

    def _receive_guarded(self, sender: str, message: Message, now: float) -> None:
        """Process a message. If that raises, ignore the sender from now on instead of crashing."""
        if sender in self.ignored:
            return
        local_log, height = self.replica.log, self._height
        try:
            # A heartbeat for another genesis view shows that its sender has left this one.
            if not (isinstance(message, msg.Status) and local_log and message.genesis != local_log.genesis):
                self.replica.detector.observe(sender, now)
            self._receive(sender, message, now)
            self._drain(now)
        except Exception:
            if self._height != height:
                # An entry is partially applied: continuing could violate safety.
                raise
            log.exception("failed to handle %s from %s", type(message).__name__, sender)
            # Any of the sender's messages at this height may be the cause.
            self.context.contributions.drop(sender)
            self.replica.voter.forget(sender)
            self._ignore_peer(sender)

    @property
    def _height(self) -> int:
        return self.replica.log.height if self.replica.log is not None else 0

    def _receive(self, sender: str, message: Message, now: float) -> None:
        replica, local_log = self.replica, self.replica.log
        if isinstance(message, FormationMessage):
            self.formation.receive(sender, message, now)
        elif local_log is None:
            return
        elif isinstance(message, msg.Status):
            replica.cold_restart.observe(sender, message, local_log, now)
            self.statuses.receive(sender, message, local_log, now)
        elif isinstance(message, CatchUpMessage):
            replica.cold_restart.observe(sender, message, local_log, now)
            self.catch_up.receive(sender, message, local_log, now)
        elif isinstance(message, msg.Leave):
            if replica.has_in_view(sender):
                self.context.leaving.add(sender)
        elif isinstance(message, msg.Shard):
            replica.on_shard(sender, message)
        elif isinstance(message, msg.ShardAck):
            self.statuses.on_shard_ack(sender, message, now)
        else:
            if message.height > local_log.height:
                self.catch_up.on_later_height(message.height, local_log, now)
            replica.voter.receive(sender, message, local_log, now)

    def _ignore_peer(self, peer: str) -> None:
        """Drop all further messages from `peer` and treat it as down."""
        log.warning("ignoring peer %s after an invalid message", peer)
        self.ignored.add(peer)
        self._peer_down(peer)

    def _peer_down(self, peer: str) -> None:
        self.formation.bootstrap.on_peer_down(peer)
        self.catch_up.on_peer_down(peer)
        self.context.joining.pop(peer, None)
        if self.replica.has_in_view(peer):
            self.context.down.add(peer)
            self.context.needs_repair = True

    # callbacks of the parts

    def _create_proposer(self, local_log: Log) -> Proposer:
        return self.proposer_class(self.slot_class(self.context, local_log))

    def _send(self, to: Iterable[str], message: Message) -> None:
        for peer in to:
            if peer == self.context.me:
                self._local.append(message)
            else:
                self._actions.append(ev.Send(peer, message))

    def _request(self, action: Action) -> None:
        self._actions.append(action)
