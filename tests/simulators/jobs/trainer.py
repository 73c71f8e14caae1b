"""A trainer: a real `Member` for each launch, under the rules of `hydra_node.trainer.session`."""

import math
from collections import defaultdict
from dataclasses import dataclass, field
from functools import partial

from harness.fake_keys import FakeKeys
from hydra_node.allreduce.core import events as ev
from hydra_node.allreduce.core import messages as msg
from hydra_node.allreduce.core.context import Context
from hydra_node.allreduce.core.log import Entry
from hydra_node.allreduce.core.messages import Computed
from hydra_node.allreduce.core.policy import Roster
from hydra_node.allreduce.core.record import Ranges, count_samples
from hydra_node.allreduce.core.workload import CommittedStep, Contribution
from hydra_node.allreduce.member import Member
from hydra_node.allreduce.options import CollectiveOptions
from hydra_node.allreduce.runtime.driver import reduce_shard
from hydra_node.allreduce.tensor.codec import CODECS, hash_slice
from hydra_node.allreduce.tensor.vectors import Vector, from_bytes, raw
from hydra_node.batching.telemetry import Telemetry
from hydra_node.protocol.jobs.certified_head import CertifiedHead
from tests.simulators.allreduce.invariants import SIZE, BatchConstraints, gradient, plan
from tests.simulators.jobs.arithmetic import CLIP_SLACK, INITIAL_STATE, State
from tests.simulators.jobs.chain import swarm_id
from tests.simulators.jobs.world import Claim, Journal, Node, StoredStep, World

OPTIONS = CollectiveOptions(
    heartbeat_interval=1.0, failure_timeout=2.5, grace=1.0, clip_slack=CLIP_SLACK, history_bytes=8 * SIZE
)
CODEC = CODECS[OPTIONS.codec]
LATENCY_SECONDS = (0.005, 0.05)
GRADIENT_SECONDS = (0.1, 0.8)


@dataclass(slots=True)
class Session:
    """A trainer's part in one launch.

    Attributes:
        state: The workload's state, or None while it is unusable.
        records: The digest of each step that it has applied.
    """

    launch: int
    member: Member
    state: State | None
    is_founding: bool
    steps: int
    records: dict[int, bytes] = field(default_factory=dict)
    busy_until: float = 0.0
    woken_for: float = math.inf


Ledger = defaultdict[int, set[bytes]]
"""By launch, the digests of the committed steps in which a trainer has samples."""


class Trainer(Node):
    """An honest trainer, which notes its committed work in `ledger`."""

    member_class: type[Member] = Member

    def __init__(self, world: World, name: str, journal: Journal, ledger: Ledger) -> None:
        super().__init__(world, name, journal)
        self.head = CertifiedHead()
        self.session: Session | None = None
        self._ledger = ledger
        self._sits_out = 0

    # launches

    def poll(self) -> None:
        head = self.head = self.world.chain.head
        session = self.session
        if session is not None and session.launch != head.launch:
            self.session = None
        elif session is not None and self._has_left_branch(session):
            self.session, self._sits_out = None, head.launch
            self.journal.steps.clear()
        if self._is_banned(self.name):
            self.session = None
        elif self.session is None and self._sits_out != head.launch:
            self._take_part(head)
        if self.session is not None and not self.session.member.is_settled:
            self._discover(self.session)

    def claim(self) -> Claim:
        session = self.session
        if session is None:
            return Claim()
        role = session.member.role
        is_training = role is ev.MemberRole.MEMBER or (role is ev.MemberRole.FORMING and session.is_founding)
        return Claim(session.launch, session.steps, is_training)

    def _has_left_branch(self, session: Session) -> bool:
        return session.records.get(self.head.step - 1, self.head.record) != self.head.record

    def _is_banned(self, peer: str) -> bool:
        return not self.head.is_open_to(peer) or peer in self.head.expelled

    def _may_start(self, step: int) -> bool:
        schedule = self.world.schedule
        return self.head.is_due(step, schedule.timing.segment_steps) and self.world.now < schedule.stop_at

    def _take_part(self, head: CertifiedHead) -> None:
        """Return to the head, and found or join the swarm of its launch."""
        is_founding = head.step == head.first_step and self.name in head.roster
        at_head = self.fetch_state(head) if is_founding else self.journal.state_at(head)
        if is_founding and at_head is None:
            return
        state = at_head if head.step == head.first_step else None
        member = self.member_class(
            Context(
                self.name,
                int(self.world.now * 1e9),
                swarm_id(head.launch),
                FakeKeys(self.name),
                OPTIONS,
                is_banned=self._is_banned,
                until=self.world.schedule.terms.steps,
                policy=Roster(head.roster, head.first_step),
                may_start=self._may_start,
                constraints=BatchConstraints(SIZE, head.step) if state is not None else None,
                state_digest=state.digest if state is not None else b"",
                synced=state is not None,
            )
        )
        session = self.session = Session(head.launch, member, state, is_founding, head.step)
        proof = self._proof(head)
        if at_head is not None and proof:
            self._feed(session, ev.CheckpointLoaded(b"".join(msg.pack_state(proof, raw(at_head.parameters)))))

    def _proof(self, head: CertifiedHead) -> list[Entry]:
        """Return the entries that locate the head in its launch's log, if the journal has them."""
        if head.step == head.first_step:
            first = self.journal.steps.get((head.launch, head.step))
            return [] if first is None else [first.views[0]]
        last = self.journal.steps.get((head.launch, head.step - 1))
        return [] if last is None else [*last.views, Entry(last.entry.record, last.entry.commit_proof)]

    # network

    def _discover(self, session: Session) -> None:
        found = [node.name for node in self.world.reachable_from(self.name) if _session_in(node, session.launch)]
        self._feed(session, ev.Discovered(tuple(peer for peer in found if not self._is_banned(peer))))

    def on_peer_down(self, peer: str) -> None:
        if self.session is not None:
            self._feed(self.session, ev.PeerDown(peer))

    def _send(self, launch: int, to: str, message: msg.Message) -> None:
        world = self.world
        is_lost = world.now < world.schedule.lossy_until and world.rng.random() < world.schedule.loss
        if is_lost or not world.are_connected(self.name, to):
            return
        if isinstance(message, msg.VectorMessage | msg.BytesMessage):
            body, payload = msg.encode(message, CODEC)
            message = msg.decode(body, b"".join(payload), CODEC)
        world.after(world.rng.uniform(*LATENCY_SECONDS), partial(self._deliver, launch, to, message))

    def _deliver(self, launch: int, to: str, message: msg.Message) -> None:
        target = self.world.nodes.get(to)
        if isinstance(target, Trainer):
            target.receive(launch, self.name, message)

    def receive(self, launch: int, sender: str, message: msg.Message) -> None:
        """Hand a message to the member, if it belongs to the same swarm and its sender is admitted."""
        if self.session is None or self.session.launch != launch:
            return
        if not self._is_banned(sender) or isinstance(message, msg.RecordVote | msg.Promise):
            self._feed(self.session, ev.Received(sender, message))

    # driver

    def _feed(self, session: Session, event: ev.MemberEvent) -> None:
        world, member = self.world, session.member
        if session is not self.session or not self.is_running:
            return
        for action in member.handle(event, world.now):
            # Plans here ignore timings, and each further message changes the schedules that tests name by seed.
            if isinstance(action, ev.Send) and isinstance(action.message, Computed):
                continue
            if isinstance(action, ev.Send):
                self._send(session.launch, action.to, action.message)
            elif isinstance(action, ev.Sum | ev.RequestSnapshot):
                world.after(0.01, partial(self._work, session, action))
            else:
                seconds = world.rng.uniform(*GRADIENT_SECONDS) if isinstance(action, ev.RequestContribution) else 0.01
                session.busy_until = max(session.busy_until, world.now) + seconds
                world.after(session.busy_until - world.now, partial(self._work, session, action))
        if member.ignored:
            world.fail(f"{self.name} failed to handle a message from {sorted(member.ignored)}")
        if member.wake_at < session.woken_for:
            session.woken_for = member.wake_at
            world.after(max(1e-4, member.wake_at - world.now), partial(self._tick, session, member.wake_at))

    def _tick(self, session: Session, wake_at: float) -> None:
        if session.woken_for == wake_at:
            session.woken_for = math.inf
            self._feed(session, ev.Tick())

    def _work(self, session: Session, action: ev.Action) -> None:
        if session is self.session and self.is_running:
            self._feed(session, self._perform(session, action))

    def _perform(self, session: Session, action: ev.Action) -> ev.MemberEvent:
        state = session.state
        match action:
            case ev.Sum():
                return ev.Summed(action, reduce_shard(action, CODEC))
            case ev.Restore(step, data):
                session.state = state = State(step, from_bytes(bytes(data)))
                return ev.Restored(step, state.digest, state.constraints)
            case ev.Apply(committed):
                return ev.RestoreFailed() if state is None else self._apply(session, state, committed)
            case ev.RequestPlan(step, members):
                return ev.Planned(step, plan(step, members))
            case ev.RequestContribution(step, ranges) if state is not None:
                vector, samples = self._compute(state, ranges), count_samples(ranges)
                contribution = Contribution(vector, samples, Telemetry(samples, 0.1))
                return ev.Contributed(step, ranges, contribution, hash_slice(vector, SIZE), state.digest)
            case ev.RequestSnapshot():
                state = state or INITIAL_STATE  # a workload always has some state to copy
                return ev.SnapshotTaken(state.step, raw(state.parameters))
            case _:
                raise AssertionError(f"{self.name} has no state for {type(action).__name__}")

    def _compute(self, state: State, ranges: Ranges) -> Vector:
        return gradient(state.parameters, state.step, ranges)

    def _apply(self, session: Session, state: State, committed: CommittedStep) -> ev.MemberEvent:
        record, local_log = committed.record, session.member.log
        if record.step != state.step or local_log is None:
            self.world.fail(f"{self.name} applies step {record.step} at step {state.step}")
        session.state = state = state.after(committed.result)
        session.steps = state.step
        session.records[record.step] = committed.commit_proof.digest
        entry = Entry(record, committed.commit_proof, committed.result)
        self.journal.steps[session.launch, record.step] = StoredStep(
            tuple(local_log.view_entries[: record.view]), entry
        )
        self.journal.states[state.digest] = state
        is_own = session.member.context.incarnation in record.incarnations
        if self.name in record.contributors and is_own and count_samples(record.ranges.get(self.name, ())):
            self._ledger[session.launch].add(committed.commit_proof.digest)
        return ev.Applied(record.step, state.digest, state.constraints)


def _session_in(node: Node, launch: int) -> bool:
    return isinstance(node, Trainer) and node.session is not None and node.session.launch == launch
