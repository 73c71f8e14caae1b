"""One member of a swarm: a pure state machine, fed with events and the time, that says what is to be done.

    member = Member(me, incarnation, swarm, keys, options, is_banned=..., until=...)
    actions = member.handle(event, now)        # also with Tick() whenever member.wake_at has come

It forms or joins a swarm, keeps its log, follows who is alive, catches up, and drives the slot of the current height.
Actions other than Send go to the workload in the order given, one after the other, and are answered by an event.
"""

import logging
from collections.abc import Callable, Iterable

from hydra_node.collective import allreduce as rounds
from hydra_node.collective.consensus.proposer import Bystander, Proposer
from hydra_node.collective.consensus.slot import Slot
from hydra_node.collective.consensus.voter_state import VoterState
from hydra_node.collective.errors import InvalidCertificateError, InvalidRecordError
from hydra_node.collective.membership.bootstrap import Bootstrap
from hydra_node.collective.membership.cold_restart import ColdRestart
from hydra_node.collective.membership.failure_detector import FailureDetector
from hydra_node.collective.membership.quorum_recovery import STAND_IN_VIEW, QuorumRecovery
from hydra_node.collective.options import Options
from hydra_node.collective.protocol import certificate as certificates
from hydra_node.collective.protocol import events as ev
from hydra_node.collective.protocol import messages as msg
from hydra_node.collective.protocol.context import Context
from hydra_node.collective.protocol.contribution_buffer import ContributionBuffer
from hydra_node.collective.protocol.events import Action, Event, Role
from hydra_node.collective.protocol.keys import Keys
from hydra_node.collective.protocol.log import Entry, Log
from hydra_node.collective.protocol.messages import Message
from hydra_node.collective.protocol.record import EPOCH_VIEWS, Ranges, StepRecord, ViewRecord
from hydra_node.collective.protocol.ruling import Rule, no_chain
from hydra_node.collective.protocol.workload import ANYTHING, CommittedStep, Outlook
from hydra_node.collective.recovery.anti_entropy import AntiEntropy
from hydra_node.collective.recovery.donor import Donor
from hydra_node.collective.recovery.learner import Learner
from hydra_node.collective.recovery.snapshots import Snapshots
from hydra_node.collective.recovery.state_transfer import StateTransfer
from hydra_node.collective.tensor.vectors import raw
from hydra_node.errors import HydraError
from hydra_node.p2p.transport.frames import Buffer

log = logging.getLogger(__name__)

RUNS = 2**40
"""Runs begin at different nanoseconds: what is left of them by this tells one run from another."""

KeepUp = msg.Status | msg.Committed | msg.Behind
Fetch = msg.StateRequest | msg.StateOffer | msg.ChunkRequest | msg.Chunk | msg.Fetched


class Member:
    """See the module. `log` is None until a swarm is formed or found; `role` and `wake_at` are for the driver.

    `unheard` are peers that sent what could not be read or handled.
    """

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
        rule: Rule = no_chain,
        outlook: Outlook = ANYTHING,
    ) -> None:
        self.context = Context(
            me,
            incarnation,
            swarm,
            keys,
            options,
            is_banned,
            self._send,
            self._ask_plan,
            self._ask_contribution,
            self._ask_sum,
            ContributionBuffer(swarm, keys),
            until=until,
            rule=rule,
            outlook=outlook,
        )
        self.log: Log | None = None
        self.seat = VoterState(self.context)
        self.formation = Bootstrap(me, incarnation, swarm, keys, options, send=self._send)
        self.learner = Learner(self.context)
        self.transfer = StateTransfer(self.context)
        self.donor = Donor(self.context, self._send)
        self.snapshots = Snapshots(self.context, self.donor)
        self.presence = FailureDetector(self.context)
        self.anti_entropy = AntiEntropy(self.context)
        self.comeback = ColdRestart(self.context)
        self.reunion = QuorumRecovery(self.context, self._send)
        self.discovered: set[str] = set()
        self.wake_at = float("-inf")
        self._keys = keys
        self._options = options
        self._actions: list[Action] = []
        self._local: list[Message] = []
        self._next_beat = float("-inf")
        self._contributed_at = 0.0
        self._waited = 0.0
        self.unheard: set[str] = set()
        self._told_of_another = False
        self._leaving = False
        self._entitled = True

    # what others see

    @property
    def slot(self) -> Slot | None:
        """The decision at the log's height, as far as this member takes part in it."""
        return self.seat.slot

    @property
    def role(self) -> Role:
        """What this member is doing in the large."""
        context = self.context
        if context.is_banned(context.me):
            return Role.EJECTED
        if self.log is None:
            return Role.LEFT if self._leaving else Role.FORMING
        if self._leaving and (not self._is_member() or len(self.log.view.members) == 1):
            return Role.LEFT
        if not self._was_member():
            return Role.BACK if self.comeback.is_alone(self.presence.now) else Role.LEARNING
        alive = sum(peer not in context.down for peer in self.log.view.members)
        # Whoever took over may be gone as well: then those who had a vote before must find another one.
        if self._taken_over or alive < self.log.view.majority:
            return Role.WAITING
        return Role.MEMBER if self._entitled else Role.BLIND

    @property
    def missing(self) -> tuple[str, ...]:
        """Members of the view that count as gone. Only they can fill it again, each with the key that it had."""
        if self.log is None:
            return ()
        if self.slot is None and not self._by_chain:
            return self.reunion.absent(self.log, self.presence.now)
        return tuple(peer for peer in self.log.view.members if peer in self.context.down)

    @property
    def in_view(self) -> bool:
        """Whether this run of the peer is a member."""
        return self._is_member()

    @property
    def done(self) -> bool:
        """Whether the last step is committed and applied."""
        return self.log is not None and self.context.finished(self.log) and self.context.settled

    def needed_by(self, now: float) -> tuple[str, ...]:
        """Peers that would miss this member, once it is done: those who have not got as far as it has."""
        if self.log is None:
            return ()
        view = [peer for peer in self._peers() if self._is_member() and peer not in self.context.down]
        return self.anti_entropy.behind({*view, *self.donor.followers(now)}, self.log.height)

    # the machine

    def handle(self, event: Event, now: float) -> list[Action]:
        """Takes one event and returns what is to be done about it."""
        self.presence.time(now)
        self._actions = []
        self._heed_chain(now)
        if isinstance(event, ev.Received):
            self._hear(event, now)
        else:
            self._take(event, now)
            self._settle(now)
        beat = now >= self._next_beat
        missed = self.log is not None and self.slot is not None and self.presence.watch(self.log.view, now)
        if beat:
            self._beat(now)
        if beat or missed:
            self._settle(now)
        self.anti_entropy.ask_members(self.log, self.slot)
        self.wake_at = self._wake_time()
        return self._actions

    def _hear(self, event: ev.Received, now: float) -> None:
        """Takes a peer's message. One that cannot be handled is the last one heard of that peer, not of this member."""
        sender, height = event.sender, self._height
        if sender in self.unheard:
            return
        try:
            self.presence.heard(sender, now)
            self._receive(sender, event.message, now)
            self._settle(now)
        except Exception:
            if self._height != height:
                # an entry is half taken: to go on from there could break a promise
                raise
            log.exception("a %s from %s cannot be handled", type(event.message).__name__, sender)
            # whatever it said of this height may be what could not be handled
            self.context.shelf.drop(sender)
            self.seat.forget(sender)
            self._hold_against(sender)

    def _hold_against(self, peer: str) -> None:
        """Nothing that it says is heard any more, so for this member it is gone."""
        log.warning("%s is not heard any more: it sent what makes no sense", peer)
        self.unheard.add(peer)
        self._peer_down(peer)

    @property
    def _height(self) -> int:
        return self.log.height if self.log is not None else 0

    def _take(self, event: Event, now: float) -> None:
        match event:
            case ev.PeerDown(peer):
                self._peer_down(peer)
            case ev.Unreadable(peer) if peer not in self.unheard:
                self._hold_against(peer)
            case ev.Discovered(peers):
                self._discover(peers)
            case ev.Planned(step, ranges) if self.seat.proposer is not None:
                self.seat.proposer.planned(step, ranges)
            case ev.Contributed():
                self._contributed(event, now)
            case ev.Summed(work, total) if self.slot is not None:
                self.slot.summed(work, total)
            case ev.Applied() | ev.Restored():
                self._moved(event, now)
            case ev.NotRestored():
                self._not_restored(now)
            case ev.StateTaken(step, state):
                self.snapshots.keep(self.log, step, memoryview(state), now)
            case ev.Kept(payload):
                self._come_back(payload, now)
            case ev.LeaveRequested():
                self._leaving = True
                self.context.leaving.add(self.context.me)
            case ev.Tick():
                """Only time has passed."""

    def _moved(self, event: ev.Applied | ev.Restored, now: float) -> None:
        """The workload is at another state."""
        self.transfer.moved(event.state_digest)
        if self.context.settled:
            self.context.outlook = event.outlook
        self.context.lacking |= self.done
        if self.log is None:
            return
        self.transfer.check(event.step + isinstance(event, ev.Applied), self._peers(), now)
        if not self._is_member() and not self._leaving:
            self.learner.go_on(self.log, self._own_status(), now, self._send)

    def _not_restored(self, now: float) -> None:
        """The workload is nowhere in the log until another member's state has come."""
        self.comeback.give_up()
        if (donor := self.transfer.refused()) is not None:
            self.learner.distrust(donor)
        if self.log is not None:
            self.transfer.go_over(self._peers(), now)

    def _settle(self, now: float) -> None:
        """Delivers what the member says to itself and drives the slot, until nothing moves."""
        while True:
            if self._local:
                self._receive(self.context.me, self._local.pop(0), now)
                continue
            slot, proposer = self.seat.slot, self.seat.proposer
            if slot is None or proposer is None or not self._entitled:
                return
            entry = slot.drive(now)
            if entry is not None and self.log is not None:
                self.log.append_checked(entry)
                self._advance(entry, now)
                continue
            if voters := slot.outvoted_by():
                self.transfer.go_over(voters, now)
            if not self._leaving_alone():
                proposer.drive(now)
            if not self._local:
                return

    def _receive(self, sender: str, message: Message, now: float) -> None:
        match message:
            case msg.Hello() | msg.Genesis() | msg.GenesisVote() | msg.Welcome():
                self._form(sender, message, now)
            case msg.Status() | msg.Committed() | msg.Behind():
                if self.log is not None:
                    self.comeback.note(sender, message, self.log, now)
                    self._keep_up(sender, message, now)
            case msg.StateRequest() | msg.StateOffer() | msg.ChunkRequest() | msg.Chunk() | msg.Fetched():
                if self.log is not None:
                    self.comeback.note(sender, message, self.log, now)
                    self._fetch(sender, message, self.log, now)
            case msg.Leave():
                if self._in_view(sender):
                    self.context.leaving.add(sender)
            case msg.Shard():
                self._shard(sender, message)
            case _:
                self._fenced(sender, message, now)

    def _form(self, sender: str, message: msg.Hello | msg.Genesis | msg.GenesisVote | msg.Welcome, now: float) -> None:
        """What is said before there is a swarm, or an epoch; otherwise only a greeting is answered."""
        if isinstance(message, msg.Hello):
            self._hello(sender, message, now)
        elif self.log is not None:
            self._reunite(sender, message, self.log, now)
        elif isinstance(message, msg.Genesis):
            self.formation.genesis(sender, message, now)
        elif isinstance(message, msg.GenesisVote):
            self.formation.vote(sender, message)
            self._begin_from_formation(now)
        else:
            self._welcome(message.entry, now)

    def _keep_up(self, sender: str, message: KeepUp, now: float) -> None:
        match message:
            case msg.Status():
                self._status(sender, message, now)
            case msg.Committed():
                self._catch_up(sender, message, now)
            case msg.Behind():
                if self.log is not None:
                    self.learner.heard(sender, message.height, self.log, grew=True, now=now)
                if self._taken_over:
                    self.transfer.ask((sender,), now)
                elif self.log is not None and message.height > self.log.height:
                    self.transfer.ask((sender, *self._peers()), now)

    def _fetch(self, sender: str, message: Fetch, own: Log, now: float) -> None:
        """States on their way from one member to another."""
        match message:
            case msg.StateRequest():
                if self._has_a_say() and self.snapshots.request(sender, message.step, own, now):
                    self._actions.append(ev.AskState())
            case msg.StateOffer():
                self.transfer.offered(sender, message, own, now)
            case msg.ChunkRequest():
                self.snapshots.give(sender, message, now)
            case msg.Fetched():
                self.snapshots.fetched(sender, message.step)
            case msg.Chunk():
                if (taken := self.transfer.take(sender, message, own, now)) is not None:
                    self._go_to(sender, *taken, now)

    def _shard(self, sender: str, message: msg.Shard) -> None:
        """Keeps numbers for this step, or for the next one if they are from a member that is there already."""
        known = self._in_view(sender) or sender in self.discovered
        if self.log is None or not known or message.binding.peer != sender:
            return
        if 0 <= message.binding.step - self.log.step <= 1:
            self.context.shelf.put(message.binding, message.start, message.payload)
            if self.slot is not None and self.slot.round is not None:
                self.slot.round.gather(sender)

    def _fenced(self, sender: str, message: msg.Fenced, now: float) -> None:
        """Takes part in a decision; who has no vote learns from it how far the swarm is."""
        if self.log is None:
            return
        if message.height > self.log.height and not self._is_member() and not self._leaving:
            # whoever says this takes this run for a member of a view that it has not heard of yet
            self.learner.behind(message.height)
            self.learner.go_on(self.log, self._own_status(), now, self._send)
            if isinstance(message, msg.Plan):
                # who is counted on must be heard of, or it is shut out again before it has come that far
                self._send((sender,), self._own_status())
        self.seat.receive(sender, message, self.log, now)

    # forming and finding

    def _discover(self, peers: Iterable[str]) -> None:
        new = set(peers) - self.discovered - {self.context.me}
        self.discovered |= new
        if self.log is None and new:
            self._send(sorted(new), self.formation.greeting())

    def _hello(self, sender: str, message: msg.Hello, now: float) -> None:
        if not self.formation.speaks_alike(sender, message):
            if self.log is not None:
                # so that its owner hears of it, too
                self._send((sender,), self.formation.greeting())
            return
        self.discovered.add(sender)
        if self.log is None:
            self.formation.hello(sender, message, now)
            self._begin_from_formation(now)
            return
        self.presence.note_run(self.log.view, sender, message.incarnation)
        self._send((sender,), msg.Welcome(entry=self.log.lineage[0]))

    def _reunite(self, sender: str, message: msg.Genesis | msg.GenesisVote | msg.Welcome, own: Log, now: float) -> None:
        """A view that is dead for certain agrees on the one that goes on first."""
        if isinstance(message, msg.Genesis) and self.role is not Role.MEMBER:
            if (agreed := self.reunion.answer(sender, message.record, own)) is not None:
                self._send((sender,), agreed)
        elif isinstance(message, msg.GenesisVote) and (entry := self.reunion.vote(sender, message, own)) is not None:
            peers = self._peers()
            own.append(entry)
            self._send(peers, msg.Committed(height=own.height, payload=msg.pack_entries([entry])))
            self._begin_epoch(entry, now)

    def _begin_from_formation(self, now: float) -> None:
        if self.formation.entry is not None and self.log is None:
            self._welcome(self.formation.entry, now)

    def _welcome(self, entry: Entry, now: float) -> None:
        """Starts a log from the swarm's first entry; whoever is not in that view learns what came after."""
        try:
            self.log = Log(self.context.swarm, self._keys, self._options.history_bytes, entry, self.context.rule)
        except (InvalidRecordError, InvalidCertificateError) as error:
            log.warning("a peer's first view is refused: %s", error)
            return
        if isinstance(entry.record, ViewRecord) and self.formation.gave_up(entry.record):
            # it has promised its place to another first view: it is no member of this one, but may join it
            self._new_run()
        self._enter(now)

    def _new_run(self) -> None:
        self.context.incarnation += 1
        self.formation.new_run(self.context.incarnation)

    def _enter(self, now: float) -> None:
        """Opens the slot of the log's height, if this member has a vote there."""
        assert self.log is not None
        self.context.misleading.clear()
        self.context.shelf.forget(self.log.step)
        self.presence.enter(self.log.view, now)
        known = self.log.view.incarnation(self.context.me)
        if known is not None and known > self.context.incarnation:
            # The clock went back since its last run: nobody would take this one for a newer. Nor may two such runs have
            # one number: the later would vote without knowing what the earlier had voted.
            self.context.incarnation = known + 1 + self.context.incarnation % RUNS
            self.formation.new_run(self.context.incarnation)
        if self.slot is None:
            self.presence.begin(now)
        self.seat.vacate()
        self.anti_entropy.enter()
        if self._is_member():
            self.context.down.discard(self.context.me)
            slot = self.slot_class(self.context, self.log)
            self.seat.take(slot, self.proposer_class(slot))
        else:
            self._next_beat = now
        if self._stands_in():
            self.context.down.add(self.context.me)
            slot = self.slot_class(self.context, self.log)
            self.seat.take(slot, Bystander(slot))
        for sender, message in self.seat.early():
            self._fenced(sender, message, now)

    # committing

    def _advance(self, entry: Entry, now: float) -> None:
        """The log has grown by an entry: apply it, pass it on, go to the next height."""
        assert self.log is not None
        record = entry.record
        if isinstance(record, StepRecord):
            self._apply(record, entry, now)
        else:
            for peer in record.next.members:
                self.context.joining.pop(peer, None)
            self.context.leaving &= set(record.next.members)
            log.info("view %d: %d members", record.next.number, len(record.next.members))
        self.donor.pass_on(self.log, entry, now)
        self._enter(now)

    def _apply(self, record: StepRecord, entry: Entry, now: float) -> None:
        context, offer = self.context, self.context.offer
        own = memoryview(b"")
        context.offer = None
        if context.me in record.rejected:
            log.warning("step %d goes on without this member's work: %s", record.step, record.rejected[context.me])
        if context.me in record.contributors and offer is not None and offer.step == record.step:
            index = record.contributors.index(context.me)
            if offer.binding.digest == record.contribution_digests[index]:
                own = raw(offer.vector.numbers)
                self._waited = max(0.0, now - self._contributed_at)
        if context.outlook is not None:
            try:
                context.outlook = context.outlook.after(record.ranges, record.contributors)
            except HydraError:
                # the majority has another state than this member: its workload will say so, or take over theirs
                context.outlook = None
        self.transfer.agreed(record.step, record.state_digest)
        self.transfer.check(record.step, self._peers(), now)
        self.transfer.moving()
        self._actions.append(ev.Apply(CommittedStep(record, entry.certificate, entry.result, own)))

    def _contributed(self, event: ev.Contributed, now: float) -> None:
        if self.log is None or event.step < self.log.step or not self.context.settled:
            # of a step that is over, or from a state that the workload is about to leave
            return
        self.context.offer = rounds.make_offer(self.context, event, self._waited)
        self._contributed_at = now

    # who is there

    def _peer_down(self, peer: str) -> None:
        self.formation.gone(peer)
        self.donor.gone(peer)
        self.snapshots.gone(peer)
        self.transfer.gone(peer)
        self.context.joining.pop(peer, None)
        self.learner.gone(peer)
        if self._in_view(peer):
            self.context.down.add(peer)
            self.context.lacking = True

    def _is_member(self) -> bool:
        return self._was_member() and not self._taken_over

    def _was_member(self) -> bool:
        """Whether this run is of the newest view that it knows, be its epoch over or not."""
        return self.log is not None and self.log.view.incarnation(self.context.me) == self.context.incarnation

    def _stands_in(self) -> bool:
        """Whether this run votes in the place of an earlier one that has forgotten everything.

        Only in a view of two: there every vote of the other member is in every majority, so what it remembers is
        all that could have been committed. Otherwise one death would end the swarm.
        """
        if self.log is None or len(self.log.view.members) != STAND_IN_VIEW or self._leaving or self._taken_over:
            return False
        earlier = self.log.view.incarnation(self.context.me)
        return earlier is not None and earlier < self.context.incarnation

    def _has_a_say(self) -> bool:
        """Whether this member's log is the swarm's: of two, one may come back further than the other.

        With a chain it says nothing: others would take it for somebody at work, and wait instead of taking over.
        """
        return self._is_member() or (self._stands_in() and not self._by_chain)

    def _in_view(self, peer: str) -> bool:
        return self.log is not None and peer in self.log.view.members

    def _leaving_alone(self) -> bool:
        return self._leaving and self.log is not None and len(self.log.view.members) == 1

    # what the chain says

    def _heed_chain(self, now: float) -> None:
        """After a takeover its founder goes on alone; everybody else gives up the view and joins it."""
        ruling, me = self.context.rule(), self.context.me
        self._entitled = now < ruling.until
        if self.log is None or not self._taken_over:
            return
        if ruling.founders[-1] != me or not (self._was_member() or self.comeback.may_begin(ruling.epoch)):
            if self.slot is not None:
                self._enter(now)
            return
        record = self.log.takeover(ruling.epoch, me, self.context.incarnation)
        entry = Entry(record, certificates.of_takeover(record, me, self._keys))
        self.log.append(entry)
        self._begin_epoch(entry, now)

    def _begin_epoch(self, entry: Entry, now: float) -> None:
        # who was ready to come was so in the epoch before
        self.context.joining.clear()
        self._advance(entry, now)

    @property
    def _by_chain(self) -> bool:
        return self.context.rule().by_chain

    @property
    def _taken_over(self) -> bool:
        """Whether this member's view is of an epoch that is over."""
        ruling = self.context.rule()
        return bool(ruling.founders) and self.log is not None and ruling.epoch > self.log.view.epoch

    # telling and answering

    def _beat(self, now: float) -> None:
        """Says where this member stands: a sign of life, and a request for whatever it lacks."""
        self._next_beat = now + self._options.beat
        self.anti_entropy.beat()
        if self.log is None:
            self.formation.beat(sorted(self.discovered), now)
            self._begin_from_formation(now)
            return
        moved = self.anti_entropy.has_moved(self.log.height)
        if self._is_member():
            self._send(self._peers(), self._own_status())
            if not moved and self.seat.proposer is not None:
                self.seat.proposer.beat()
            if self._leaving:
                self._send(self.log.view.members, msg.Leave())
            if self.anti_entropy.looks_afield:
                self._send(sorted(self.discovered - set(self.log.view.members)), self._own_status())
        elif not self._leaving:
            self.learner.beat(self.log, self.discovered, self._own_status(), now, self._send)
            if self.anti_entropy.is_idle and self.context.settled and not self._by_chain:
                self._send(sorted(self.discovered | set(self._peers())), self._own_status())
        if not self._leaving and self.reunion.is_due(self.log, self.discovered, now):
            self.reunion.propose(self.log, now)
        self.transfer.beat(now)
        self.snapshots.beat(now)

    def _own_status(self) -> msg.Status:
        assert self.log is not None
        return self.anti_entropy.status(self.log, self.slot)

    def _status(self, sender: str, status: msg.Status, now: float) -> None:
        if self.log is None:
            return
        if status.genesis != self.log.genesis:
            self._other_swarm(status)
            return
        self.reunion.heard(sender, status, now)
        epoch = status.view // EPOCH_VIEWS
        if epoch != self.log.view.epoch:
            self._other_epoch(sender, status, epoch, self.log, now)
            return
        self.presence.note_run(self.log.view, sender, status.incarnation)
        self.anti_entropy.heard(sender, status.height)
        if status.follow:
            self.donor.follow(sender, now)
        if status.ready and self.log.view.incarnation(sender) != status.incarnation:
            self.context.joining[sender] = status.incarnation
        if status.ask:
            self.donor.answer(self.log, sender, status.height, self._has_a_say())
        elif status.height < self.log.height:
            self._send((sender,), self._own_status())
        elif status.height > self.log.height and self._is_member() and not status.ready:
            # who only waits for a place may hold too little to answer
            self.anti_entropy.ask_entries(sender, status.height, self.log, self.slot, now)
        same = status.height == self.log.height
        if same and self.seat.slot is not None and self.seat.proposer is not None and self._in_view(sender):
            self.seat.proposer.note_promised(sender, status.promised)
            self.seat.slot.answer(sender, status, now)

    def _other_epoch(self, sender: str, status: msg.Status, epoch: int, own: Log, now: float) -> None:
        """What one has beyond a takeover is void, so it needs the state of those who went on, not entries.

        Without a chain to tell it of the takeover, it hears of it from them, and gets the proof with the state.
        """
        if epoch > own.view.epoch:
            if not self._by_chain:
                self.transfer.change_epoch(epoch, sender, now)
        elif status.ask:
            self._send((sender,), msg.Behind(height=own.height))
        elif not self._by_chain:
            self._send((sender,), self._own_status())

    def _other_swarm(self, status: msg.Status) -> None:
        """Two first views were formed. The one that has committed nothing and cannot go on gives way."""
        assert self.log is not None
        if self.role is Role.BACK and not self._told_of_another:
            self._told_of_another = True
            log.warning("others have begun this training anew: to join them, delete what this member has kept of it")
        if self.log.height == 1 and status.height > 1 and self.role not in {Role.MEMBER, Role.BLIND}:
            log.warning("another first view of this swarm has gone ahead: joining that one")
            self.log = None
            self.seat.vacate()
            self.formation.entry = None

    # catching up

    def _come_back(self, kept: Buffer, now: float) -> None:
        """Begins where an earlier run of this peer has kept a state."""
        found = self.comeback.begin(kept, now) if self.log is None else None
        if found is not None:
            self.log, state = found
            self.context.outlook = None
            self.transfer.moving()
            self._actions.append(ev.Restore(self.log.step, state))
            self._enter(now)

    def _catch_up(self, sender: str, message: msg.Committed, now: float) -> None:
        if self.log is None or self._taken_over:
            return
        before = self.log.height
        for entry in msg.unpack_entries(message.payload):
            if entry.record.height != self.log.height:
                continue
            if isinstance(entry.record, ViewRecord) and self._not_read_of(entry.record.next.epoch):
                return
            try:
                self.log.append(entry)
            except (InvalidRecordError, InvalidCertificateError) as error:
                log.warning("an entry from %s is refused: %s", sender, error)
                self.learner.distrust(sender)
                return
            self._advance(entry, now)
        if not self._is_member() and not self._leaving:
            self.learner.heard(sender, message.height, self.log, self.log.height > before, now)
            self.learner.go_on(self.log, self._own_status(), now, self._send)

    def _not_read_of(self, epoch: int) -> bool:
        """Whether an epoch began by a takeover that this member has yet to see on the chain."""
        return self._by_chain and epoch > self.context.rule().epoch

    def _go_to(self, sender: str, given: Log, state: memoryview, now: float) -> None:
        """Goes on from a state that was given, the last of it by `sender`."""
        self.transfer.moving()
        # what is signed for this step stays: a second contribution to it would look like a fraud
        self.context.asked = None
        self._actions.append(ev.Restore(given.step, state))
        if given is not self.log:
            self.context.offer = self.context.outlook = None
            if self.log is not None and given.height < self.log.height:
                # whoever forgets what it has voted for must come as a new run
                self._new_run()
            self.log = given
            self._enter(now)
            if not self._is_member() and not self._leaving:
                # what came after it travels while the workload takes it over
                self.learner.follow(sender, self.transfer.took)
                self.learner.go_on(self.log, self._own_status(), now, self._send)

    # plumbing

    def _peers(self) -> tuple[str, ...]:
        assert self.log is not None
        return tuple(peer for peer in self.log.view.members if peer != self.context.me)

    def _send(self, to: Iterable[str], message: Message) -> None:
        for peer in to:
            if peer == self.context.me:
                self._local.append(message)
            else:
                self._actions.append(ev.Send(peer, message))

    def _ask_plan(self, step: int) -> None:
        assert self.log is not None
        members = self.log.view.members
        known = {peer: self.context.telemetry[peer] for peer in members if peer in self.context.telemetry}
        self._actions.append(ev.AskPlan(step, members, known))

    def _ask_contribution(self, step: int, ranges: Ranges) -> None:
        self._actions.append(ev.AskContribution(step, ranges))

    def _ask_sum(self, work: ev.Sum) -> None:
        self._actions.append(work)

    def _wake_time(self) -> float:
        watch = self.presence.wake_at if self.slot is not None else float("inf")
        return min(self._next_beat, self.seat.wake_at, watch)
