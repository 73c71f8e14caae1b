"""Discrete-event simulation of production `Member` state machines under a seeded fault schedule.

    report = run(Schedule.draw(seed))      # InvariantViolationError names the seed that reproduces a failure

The simulator delays, duplicates, reorders and drops messages, partitions links in one or both directions, and pauses,
crashes (between any two messages) and restarts members. `InvariantChecker` sees every commit and contribution.
"""

import hashlib
import heapq
import itertools
import math
import random
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial
from typing import Any

import numpy as np

from harness.fake_keys import FakeKeys
from hydra_node.allreduce.core import events as ev
from hydra_node.allreduce.core import messages as msg
from hydra_node.allreduce.core.context import Context
from hydra_node.allreduce.core.events import Action, MemberEvent, MemberRole
from hydra_node.allreduce.core.policy import TRUSTED_PEERS, Roster
from hydra_node.allreduce.core.record import MembershipView, Ranges
from hydra_node.allreduce.core.workload import CommittedStep, Contribution
from hydra_node.allreduce.errors import MalformedMessageError
from hydra_node.allreduce.member import Member
from hydra_node.allreduce.options import CollectiveOptions
from hydra_node.allreduce.runtime.driver import reduce_shard
from hydra_node.allreduce.tensor.codec import CODECS, hash_slice, quantize, rounding_key
from hydra_node.allreduce.tensor.vectors import Vector, from_bytes, raw
from hydra_node.batching.telemetry import Telemetry
from tests.simulators.allreduce.invariants import SIZE, BatchConstraints, InvariantChecker, gradient, plan
from tests.simulators.allreduce.schedule import Crash, Schedule

SWARM = b"simulated swarm"
NOTHING_SENT: msg.Message = msg.StateRequest()
CHECKPOINT_STEPS = 5
OVERSIZE = np.float32(100)


class InvariantViolationError(AssertionError):
    """A protocol invariant was violated; the message includes the seed."""


@dataclass(slots=True)
class Report:
    """Outcome of a simulation. `waits` means that quorum was permanently lost and the members reported it."""

    steps: int = 0
    seconds: float = 0.0
    messages: int = 0
    views: int = 0
    waits: bool = False


@dataclass(slots=True)
class Machine:
    """One incarnation of a peer: its member and workload state."""

    name: str
    index: int
    member: Member
    until: int
    alive: bool = True
    restore_failed: bool = False
    reported_digest: bytes = b""
    sent: int = 0
    step: int = 0
    parameters: Vector = field(default_factory=lambda: np.zeros(SIZE, dtype="<f4"))
    busy_until: float = 0.0
    woken_for: float = float("inf")

    @property
    def constraints(self) -> BatchConstraints:
        return BatchConstraints(SIZE, self.step)

    def digest(self) -> bytes:
        return hashlib.sha256(self.step.to_bytes(8, "big") + raw(self.parameters)).digest()


class Simulator:
    """Simulated machines and network. Only `byzantine` peers may send invalid messages, and they need not finish."""

    gradient_seconds = (0.01, 0.3)
    uses_checkpoints = False
    """Whether members restart from a checkpoint."""
    checkpoint_steps = CHECKPOINT_STEPS

    def __init__(
        self, schedule: Schedule, member_class: type[Member] = Member, options: CollectiveOptions | None = None
    ) -> None:
        self.schedule = schedule
        gone = sum(crash.restart_after is None for crash in schedule.crashes)
        # With two thirds of all peers, two genesis views can never both have a quorum.
        required = max(schedule.peers - gone, math.ceil(2 * (schedule.peers + schedule.late) / 3))
        self.options = options or CollectiveOptions(min_members=required, codec=schedule.codec, grace=schedule.grace)
        self._codec = CODECS[self.options.codec]
        self.now = 0.0
        self.byzantine: set[str] = set()
        self.machines: dict[str, Machine] = {}
        self.report = Report()
        self._member_class = member_class
        self._sent = self._arriving = NOTHING_SENT
        self._rng = random.Random(schedule.seed * 7919 + 1)
        self._queue: list[tuple[float, int, Callable[[], None]]] = []
        self._order = itertools.count()
        self.incarnations = itertools.count(1000, 1000)
        self._disks: dict[str, bytes] = {}
        self._crashes = {self._name(crash.peer): crash for crash in schedule.crashes}
        self._names = [self._name(index) for index in range(schedule.peers + schedule.late)]
        self.policy = Roster(tuple(self._names[: schedule.peers])) if schedule.has_roster else TRUSTED_PEERS
        self._invariants = InvariantChecker(schedule, self.policy, self._codec, self._fail)
        for index in range(schedule.peers):
            self._start(index)
        for index in range(schedule.peers, schedule.peers + schedule.late):
            self._at(self._rng.uniform(0.05, 4), partial(self._start, index))

    def run(self) -> Report:
        """Run until all live honest members finish, or raise InvariantViolationError."""
        while self._queue:
            self.now, _, action = heapq.heappop(self._queue)
            action()
            if self._finished():
                self._check_end()
                return self.report
            if self.now > self.schedule.limit:
                self._check_stall()
                return self.report
        self._fail("the event queue is empty")
        return self.report

    # network

    def _transmit(self, source: Machine, action: ev.Send) -> None:
        schedule, rng = self.schedule, self._rng
        self.report.messages += 1
        source.sent += 1
        crash = self._crashes.get(source.name)
        if crash is not None and source.sent >= crash.after:
            del self._crashes[source.name]
            self._kill(source, crash)
            return
        lossy = self.now < schedule.lossy_until
        if self._is_partitioned(source.index, action.to) or (lossy and rng.random() < schedule.loss):
            return
        try:
            message = self._round_trip(action.message)
        except MalformedMessageError:
            self._at(schedule.delay, lambda: self._notify(action.to, ev.Malformed(source.name)))
            return
        for _ in range(2 if lossy and rng.random() < schedule.duplication else 1):
            delay = schedule.delay * rng.uniform(0.1, 1.5) * (10 if lossy and rng.random() < 0.02 else 1)
            self._at(delay, lambda: self._deliver(source.name, action.to, message))

    def _round_trip(self, message: msg.Message) -> msg.Message:
        """Encode and decode a message, once per broadcast."""
        if self._sent is not message:
            body, payload = msg.encode(message, self._codec)
            self._sent, self._arriving = message, msg.decode(body, b"".join(payload), self._codec)
        return self._arriving

    def _deliver(self, source: str, target: str, message: msg.Message) -> None:
        self._notify(target, ev.Received(source, message))

    def _notify(self, target: str, event: MemberEvent) -> None:
        machine = self.machines.get(target)
        if machine is not None and machine.alive:
            self._feed(machine, event)

    def _is_partitioned(self, source: int, target: str) -> bool:
        return any(
            partition.start <= self.now < partition.stop
            and source in partition.sources
            and self._names.index(target) in partition.targets
            for partition in self.schedule.partitions
        )

    # crashes and restarts

    def _start(self, index: int) -> None:
        name, incarnation = self._name(index), next(self.incarnations)
        member = self._member_class(
            Context(
                name,
                incarnation,
                SWARM,
                FakeKeys(name),
                self.options,
                until=self.schedule.steps,
                policy=self.policy,
                may_start=partial(self._may_start, name),
                constraints=BatchConstraints(SIZE),
            )
        )
        machine = Machine(name, index, member, self.schedule.steps)
        if not self.policy.accepts_unknown_state:
            member.context.state_digest = machine.reported_digest = machine.digest()
        self.machines[name] = machine
        others = tuple(peer for peer in self._names if peer != name)
        if name in self._disks and self.uses_checkpoints:
            self._at(0.0, lambda: self._feed(machine, ev.CheckpointLoaded(self._disks[name])))
        self._at(0.0, lambda: self._feed(machine, ev.Discovered(others)))

    def _kill(self, machine: Machine, crash: Crash) -> None:
        machine.alive = False
        if not crash.silent:
            for other in self.machines.values():
                if other.alive:
                    self._at(self.schedule.delay, partial(self._feed, other, ev.PeerDown(machine.name)))
        if crash.restart_after is not None:
            self._at(crash.restart_after, lambda: self._start(machine.index))

    def _feed(self, machine: Machine, event: MemberEvent) -> None:
        if not machine.alive:
            return
        paused = [p.stop for p in self.schedule.pauses if p.peer == machine.index and p.start <= self.now < p.stop]
        if paused:
            self._at(max(paused) - self.now + 1e-6, lambda: self._feed(machine, event))
            return
        for action in machine.member.handle(event, self.now):
            if not machine.alive:
                return
            self._perform(machine, action)
        self._invariants.check_log(machine.name, machine.member.log)
        if machine.name not in self.byzantine and (honest := machine.member.ignored - self.byzantine):
            self._fail(f"{machine.name} failed to handle a message from {', '.join(honest)}")
        wake = machine.member.wake_at
        if wake != machine.woken_for:
            machine.woken_for = wake
            self._at(max(1e-4, wake - self.now), lambda: self._tick(machine, wake))

    def _tick(self, machine: Machine, wake: float) -> None:
        if machine.woken_for == wake:
            machine.woken_for = float("inf")
            self._feed(machine, ev.Tick())

    # workload

    def _may_start(self, name: str, step: int) -> bool:
        return True

    def _perform(self, machine: Machine, action: Action) -> None:
        match action:
            case ev.Send(_, msg.Computed()):
                # Plans here ignore timings, and each further message changes the schedules that tests name by seed.
                return
            case ev.Send():
                self._transmit(machine, action)
                return
            case ev.Sum():
                # With large vectors, reducing and sending parts takes longer than a proposal.
                self._at(self._rng.uniform(0.0, 0.1), lambda: self._feed(machine, self._reduce_shard(action)))
                return
            case ev.RequestSnapshot():
                # Runs concurrently with the gradient computation.
                self._at(self._rng.uniform(0.0, 0.01), lambda: self._work(machine, action))
                return
            case ev.RequestContribution():
                seconds = self._rng.uniform(*self.gradient_seconds)
            case _:
                seconds = self._rng.uniform(0.0, 0.01)
        machine.busy_until = max(machine.busy_until, self.now) + seconds
        self._at(machine.busy_until - self.now, lambda: self._work(machine, action))

    def _work(self, machine: Machine, action: Action) -> None:
        if not machine.alive:
            return
        match action:
            case ev.RequestPlan(step, members, _):
                event: MemberEvent = ev.Planned(step, plan(step, members))
            case ev.RequestContribution(step, ranges):
                event = self._compute(machine, step, ranges)
            case ev.Apply() if machine.restore_failed:
                event = ev.RestoreFailed()
            case ev.Apply(committed):
                event = self._apply(machine, committed)
            case ev.RequestSnapshot():
                state = machine.step.to_bytes(8, "big") + raw(machine.parameters)
                event = ev.SnapshotTaken(machine.step, state)
            case ev.Restore(step, state):
                event = self._restore(machine, step, memoryview(state))
            case ev.Send() | ev.Sum():
                return
        if isinstance(event, ev.Applied | ev.Restored):
            machine.reported_digest = event.state_digest
        self._feed(machine, event)

    def _restore(self, machine: Machine, step: int, state: memoryview) -> MemberEvent:
        machine.restore_failed = len(state) != 8 + 4 * SIZE
        if machine.restore_failed:
            return ev.RestoreFailed()
        machine.step, machine.parameters = step, np.array(from_bytes(state[8:]))
        return ev.Restored(step, machine.digest(), machine.constraints)

    def _reduce_shard(self, work: ev.Sum) -> MemberEvent:
        return ev.Summed(work, reduce_shard(work, self._codec))

    def _compute(self, machine: Machine, step: int, ranges: Ranges) -> MemberEvent:
        self._save_checkpoint(machine)
        if machine.step != step:
            # The swarm advanced during the computation; a real workload would waste this work too.
            return ev.Tick()
        machine.constraints.after({machine.name: ranges}, ())
        vector = gradient(machine.parameters, step, ranges)
        if machine.index in self.schedule.bad:
            vector[7] = np.nan
        if machine.index in self.schedule.oversized:
            vector *= OVERSIZE
        samples = sum(stop - start for start, stop in ranges)
        sent = hash_slice(quantize(vector, self._codec, rounding_key(step, ranges)), len(vector))
        work = (machine.member.context.incarnation, step, machine.digest(), ranges)
        self._invariants.contributed(machine.name, work, sent.values, honest=machine.name not in self.byzantine)
        contribution = Contribution(sent.values, samples, Telemetry(samples, 0.1))
        return ev.Contributed(step, ranges, contribution, sent, machine.reported_digest)

    def _save_checkpoint(self, machine: Machine) -> None:
        """Periodically save a checkpoint for cold restarts."""
        local_log = machine.member.log
        commit_point = local_log.commit_point(machine.step) if local_log is not None else None
        if local_log is not None and commit_point is not None and machine.step % self.checkpoint_steps == 0:
            state = machine.step.to_bytes(8, "big") + raw(machine.parameters)
            self._disks[machine.name] = b"".join(msg.pack_state(local_log.proof(commit_point), state))

    def _apply(self, machine: Machine, committed: CommittedStep) -> MemberEvent:
        if committed.step != machine.step:
            self._fail(f"{machine.name} applies step {committed.step} at step {machine.step}")
        machine.constraints.after(committed.record.ranges, committed.record.contributors)
        self._invariants.committed(machine.name, committed)
        machine.parameters = machine.parameters - np.float32(0.1) * committed.vector
        machine.step += 1
        return ev.Applied(committed.step, machine.digest(), machine.constraints)

    # termination

    def _finished(self) -> bool:
        working = self._honest()
        return bool(working) and all(machine.step >= machine.until and machine.member.done for machine in working)

    def _honest(self) -> list[Machine]:
        return [machine for name, machine in self.machines.items() if machine.alive and name not in self.byzantine]

    def _check_end(self) -> None:
        if len({machine.digest() for machine in self._honest()}) != 1:
            self._fail("survivors end with different states")
        self.report.steps = self.schedule.steps
        self._fill_report()

    def _check_stall(self) -> None:
        """Fail unless the stall is due to a permanent lack of quorum that the members report."""
        present = [machine for machine in self.machines.values() if machine.alive]
        if len(present) < self.options.min_members and all(m.member.role is MemberRole.FORMING for m in present):
            self.report.waits = True
            self._fill_report()
            return
        logs = [machine.member.log for machine in self.machines.values() if machine.alive and machine.member.log]
        newest: MembershipView | None = max((log.view for log in logs), key=lambda view: view.number, default=None)
        if newest is not None:
            living = [
                machine
                for peer in newest.members
                if (machine := self.machines.get(peer)) is not None
                and machine.alive
                and machine.member.context.incarnation == newest.incarnation(peer)
            ]
            if len(living) < newest.majority and all(m.member.role is MemberRole.WAITING for m in living):
                self.report.waits = True
                self._fill_report()
                return
        where = {m.name: (m.alive, m.step, m.member.role.value) for m in self.machines.values()}
        self._fail(f"no progress within {self.schedule.limit:g} s: {where}")

    def _fill_report(self) -> None:
        self.report.seconds = self.now
        self.report.views = max((m.member.log.view.number for m in self.machines.values() if m.member.log), default=0)

    def _at(self, delay: float, action: Callable[[], Any]) -> None:
        heapq.heappush(self._queue, (self.now + delay, next(self._order), action))

    def _fail(self, text: str) -> None:
        raise InvariantViolationError(f"seed {self.schedule.seed}, {self.now:.3f} s: {text}\n{self.schedule}")

    @staticmethod
    def _name(index: int) -> str:
        return f"peer{index:02d}"


def run(schedule: Schedule, member_class: type[Member] = Member, options: CollectiveOptions | None = None) -> Report:
    """Simulate a schedule, or raise InvariantViolationError."""
    return Simulator(schedule, member_class, options).run()
