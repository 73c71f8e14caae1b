"""A swarm in virtual time under a seeded schedule of faults: the same members as on sockets, judged by an oracle.

    report = run(Schedule.draw(seed))      # raises Violation, whose text names the seed that repeats it

The world delivers, delays, doubles, reorders and loses messages, cuts links one way or both, partitions, pauses, kills
(between any two messages) and restarts members. The oracle sees every committed entry and every contribution.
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

from hydra_node.batching.telemetry import Telemetry
from hydra_node.collective.errors import MalformedMessageError
from hydra_node.collective.member import Member
from hydra_node.collective.membership.takeover import STRANDED, Standing, enough_back, takers
from hydra_node.collective.options import Options
from hydra_node.collective.protocol import events as ev
from hydra_node.collective.protocol import messages as msg
from hydra_node.collective.protocol.events import Action, Event, Role
from hydra_node.collective.protocol.record import Ranges, View
from hydra_node.collective.protocol.ruling import Ruling, no_chain
from hydra_node.collective.protocol.workload import CommittedStep, Contribution
from hydra_node.collective.runtime.result_buffer import add_up
from hydra_node.collective.tensor.codec import CODECS
from hydra_node.collective.tensor.error_feedback import Feedback
from hydra_node.collective.tensor.vectors import DTYPE, Vector, from_bytes, raw
from hydra_node.testing.collective.invariants import SIZE, Batches, InvariantChecker, ToyKeys, gradient, plan
from hydra_node.testing.collective.schedule import Death, Schedule
from hydra_node.testing.collective.simulated_chain import WINDOW, SimulatedChain

SWARM = b"simulated swarm"
NOTHING_SENT: msg.Message = msg.StateRequest()
CHAIN_SECONDS = 0.5
"""How often a member reads the chain."""
KEPT_STEPS = 5
PATIENCE = 3.0
"""How long a member waits for a majority before it thinks of taking over."""


class InvariantViolationError(AssertionError):
    """A promise of the protocol was broken; the text names the seed."""


@dataclass(slots=True)
class Report:
    """What a run came to. `waits` tells that the newest view lost its majority for good, which members said."""

    steps: int = 0
    seconds: float = 0.0
    messages: int = 0
    views: int = 0
    waits: bool = False


@dataclass(slots=True)
class Machine:
    """One run of one peer: its member and its workload."""

    name: str
    index: int
    member: Member
    until: int
    feedback: Feedback
    alive: bool = True
    lost: bool = False
    sent: int = 0
    step: int = 0
    parameters: Vector = field(default_factory=lambda: np.zeros(SIZE, dtype="<f4"))
    busy_until: float = 0.0
    woken_for: float = float("inf")
    waiting_since: float | None = None

    @property
    def outlook(self) -> Batches:
        return Batches(SIZE, self.step)

    def digest(self) -> bytes:
        return hashlib.sha256(self.step.to_bytes(8, "big") + raw(self.parameters)).digest()


class World:
    """All machines, the network between them, and the oracle.

    Only `liars` may send what makes no sense; nobody waits for them to finish.
    """

    gradient_seconds = (0.01, 0.3)
    keeps = False
    """Whether members come back with a state from their disk where there is no chain, too."""
    kept_steps = KEPT_STEPS

    def __init__(self, schedule: Schedule, member_class: type[Member] = Member, options: Options | None = None) -> None:
        self.schedule = schedule
        gone = sum(death.back is None for death in schedule.deaths)
        # two thirds of all: so that two first views can never both have a majority
        enough = max(schedule.peers - gone, math.ceil(2 * (schedule.peers + schedule.late) / 3))
        self.options = options or Options(min_members=enough)
        self._codec = CODECS[self.options.codec]
        self.now = 0.0
        self.liars: set[str] = set()
        self.machines: dict[str, Machine] = {}
        self.report = Report()
        self._member_class = member_class
        self._sent = self._arriving = NOTHING_SENT
        self._rng = random.Random(schedule.seed * 7919 + 1)
        self._queue: list[tuple[float, int, Callable[[], None]]] = []
        self._order = itertools.count()
        self.runs = itertools.count(1000, 1000)
        self.chain = SimulatedChain()
        self._rulings: dict[str, Ruling] = {}
        self._disks: dict[str, bytes] = {}
        self._oracle = InvariantChecker(schedule, self._codec, self._fail)
        self._deaths = {self._name(death.peer): death for death in schedule.deaths}
        self._names = [self._name(index) for index in range(schedule.peers + schedule.late)]
        for index in range(schedule.peers):
            self._start(index)
        for index in range(schedule.peers, schedule.peers + schedule.late):
            self._at(self._rng.uniform(0.05, 4), partial(self._start, index))

    def run(self) -> Report:
        """Until everyone alive has finished; raises Violation."""
        while self._queue:
            self.now, _, action = heapq.heappop(self._queue)
            action()
            if self._finished():
                self._check_end()
                return self.report
            if self.now > self.schedule.limit:
                self._stuck()
                return self.report
        self._fail("nothing is left to happen")
        return self.report

    # the network

    def _transmit(self, source: Machine, action: ev.Send) -> None:
        schedule, rng = self.schedule, self._rng
        self.report.messages += 1
        source.sent += 1
        death = self._deaths.get(source.name)
        if death is not None and source.sent >= death.after:
            del self._deaths[source.name]
            self._kill(source, death)
            return
        lossy = self.now < schedule.lossy_until
        if self._is_cut(source.index, action.to) or (lossy and rng.random() < schedule.loss):
            return
        try:
            message = self._travelled(action.message)
        except MalformedMessageError:
            self._at(schedule.delay, lambda: self._tell(action.to, ev.Unreadable(source.name)))
            return
        for _ in range(2 if lossy and rng.random() < schedule.double else 1):
            delay = schedule.delay * rng.uniform(0.1, 1.5) * (10 if lossy and rng.random() < 0.02 else 1)
            self._at(delay, lambda: self._deliver(source.name, action.to, message))

    def _travelled(self, message: msg.Message) -> msg.Message:
        """What arrives of a message; done once for all to whom it is sent."""
        if self._sent is not message:
            body, payload = msg.encode(message, self._codec)
            self._sent, self._arriving = message, msg.decode(body, b"".join(payload), self._codec)
        return self._arriving

    def _deliver(self, source: str, target: str, message: msg.Message) -> None:
        self._tell(target, ev.Received(source, message))

    def _tell(self, target: str, event: Event) -> None:
        machine = self.machines.get(target)
        if machine is not None and machine.alive:
            self._feed(machine, event)

    def _is_cut(self, source: int, target: str) -> bool:
        return any(
            cut.start <= self.now < cut.stop and source in cut.sources and self._names.index(target) in cut.targets
            for cut in self.schedule.cuts
        )

    # life and death

    def _start(self, index: int) -> None:
        name, run = self._name(index), next(self.runs)
        self._rulings[name] = Ruling(until=0.0)
        rule = (lambda: self._rulings[name]) if self.schedule.chain else no_chain
        member = self._member_class(
            name,
            run,
            SWARM,
            ToyKeys(name),
            self.options,
            until=self.schedule.steps,
            rule=rule,
            outlook=Batches(SIZE),
        )
        machine = Machine(name, index, member, self.schedule.steps, Feedback(self._codec))
        self.machines[name] = machine
        others = tuple(peer for peer in self._names if peer != name)
        if self.schedule.chain:
            self._at(0.0, lambda: self._read_chain(machine))
        if name in self._disks and (self.schedule.chain or self.keeps):
            self._at(0.0, lambda: self._feed(machine, ev.Kept(self._disks[name])))
        self._at(0.0, lambda: self._feed(machine, ev.Discovered(others)))

    def _kill(self, machine: Machine, death: Death) -> None:
        machine.alive = False
        if not death.silent:
            for other in self.machines.values():
                if other.alive:
                    self._at(self.schedule.delay, partial(self._feed, other, ev.PeerDown(machine.name)))
        if death.back is not None:
            self._at(death.back, lambda: self._start(machine.index))

    def _feed(self, machine: Machine, event: Event) -> None:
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
        self._oracle.watch(machine.name, machine.member.log)
        if machine.name not in self.liars and (honest := machine.member.unheard - self.liars):
            self._fail(f"{machine.name} could not handle what {', '.join(honest)} sent")
        wake = machine.member.wake_at
        if wake != machine.woken_for:
            machine.woken_for = wake
            self._at(max(1e-4, wake - self.now), lambda: self._tick(machine, wake))

    def _tick(self, machine: Machine, wake: float) -> None:
        if machine.woken_for == wake:
            machine.woken_for = float("inf")
            self._feed(machine, ev.Tick())

    # the chain

    def _read_chain(self, machine: Machine) -> None:
        """Hears what the chain says; proposes a takeover after a long wait, objects to one that is not called for."""
        if not machine.alive:
            return
        self._at(CHAIN_SECONDS, lambda: self._read_chain(machine))
        if any(off.peer == machine.index and off.start <= self.now < off.stop for off in self.schedule.offline):
            return
        name, role = machine.name, machine.member.role
        self._rulings[name] = self.chain.read(self.now, self._rulings[name])
        if role not in STRANDED or self.chain.pending is not None:
            machine.waiting_since = None
        elif machine.waiting_since is None:
            machine.waiting_since = self.now
        elif self.now >= machine.waiting_since + PATIENCE * 2**self.chain.objections:
            standings, peers = self._standings(machine), self._names[: self.schedule.peers]
            absent = sum(peer not in standings for peer in peers)
            enough = enough_back(len(peers), absent, self.now - machine.waiting_since, WINDOW)
            going = takers(standings, enough)
            if going and going[0] == name:
                self.chain.propose(self.now, going)
        if self.chain.pending is not None and role is Role.MEMBER and name not in self.chain.pending[1]:
            self.chain.object()

    def _standings(self, machine: Machine) -> dict[str, Standing]:
        """Where everybody stands whom a member can ask."""
        return {
            other.name: Standing(log.view.epoch, log.height, other.member.role)
            for other in self.machines.values()
            if other.alive
            and (log := other.member.log) is not None
            and not self._is_cut(machine.index, other.name)
            and not self._is_cut(other.index, machine.name)
        }

    # the workload, one thing after the other

    def _perform(self, machine: Machine, action: Action) -> None:
        match action:
            case ev.Send():
                self._transmit(machine, action)
                return
            case ev.Sum():
                # of large vectors, sums and parts take longer than a decision
                self._at(self._rng.uniform(0.0, 0.1), lambda: self._feed(machine, self._add_up(action)))
                return
            case ev.AskState():
                # beside the gradient that is being computed
                self._at(self._rng.uniform(0.0, 0.01), lambda: self._work(machine, action))
                return
            case ev.AskContribution():
                seconds = self._rng.uniform(*self.gradient_seconds)
            case _:
                seconds = self._rng.uniform(0.0, 0.01)
        machine.busy_until = max(machine.busy_until, self.now) + seconds
        self._at(machine.busy_until - self.now, lambda: self._work(machine, action))

    def _work(self, machine: Machine, action: Action) -> None:
        if not machine.alive:
            return
        match action:
            case ev.AskPlan(step, members, _):
                event: Event = ev.Planned(step, plan(step, members))
            case ev.AskContribution(step, ranges):
                event = self._compute(machine, step, ranges)
            case ev.Apply() if machine.lost:
                event = ev.NotRestored()
            case ev.Apply(committed):
                event = self._apply(machine, committed)
            case ev.AskState():
                state = machine.step.to_bytes(8, "big") + raw(machine.parameters)
                event = ev.StateTaken(machine.step, state)
            case ev.Restore(_, state) if len(state) != 8 + 4 * SIZE:
                machine.lost = True
                event = ev.NotRestored()
            case ev.Restore(step, state):
                machine.lost = False
                machine.step, machine.parameters = step, np.array(from_bytes(memoryview(state)[8:]))
                event = ev.Restored(step, machine.digest(), machine.outlook)
            case ev.Send() | ev.Sum():
                return
        self._feed(machine, event)

    def _add_up(self, work: ev.Sum) -> Event:
        return ev.Summed(work, add_up(work, np.empty(work.length, DTYPE), self._codec))

    def _compute(self, machine: Machine, step: int, ranges: Ranges) -> Event:
        self._keep(machine)
        if machine.step != step:
            # the swarm went on while this one was computing; a real workload would compute for nothing, too
            return ev.Tick()
        machine.outlook.after({machine.name: ranges}, ())
        vector = gradient(machine.parameters, step, ranges)
        if machine.index in self.schedule.bad:
            vector[7] = np.nan
        samples = sum(stop - start for start, stop in ranges)
        sent = machine.feedback.rounded(vector, samples)
        work = (machine.member.context.incarnation, step, machine.digest(), ranges)
        self._oracle.contributed(machine.name, work, sent.numbers)
        contribution = Contribution(sent.numbers, samples, Telemetry(samples, 0.1))
        return ev.Contributed(step, ranges, contribution, sent)

    def _keep(self, machine: Machine) -> None:
        """Now and then a member keeps a state on its disk, for the day on which all die."""
        own = machine.member.log
        border = own.border(machine.step) if own is not None else None
        if own is not None and border is not None and machine.step % self.kept_steps == 0:
            state = machine.step.to_bytes(8, "big") + raw(machine.parameters)
            self._disks[machine.name] = b"".join(msg.pack_state(own.proof(border), state))

    def _apply(self, machine: Machine, committed: CommittedStep) -> Event:
        machine.feedback.settle(counted=len(committed.contribution) > 0)
        if committed.step != machine.step:
            self._fail(f"{machine.name} applies step {committed.step} at step {machine.step}")
        machine.outlook.after(committed.record.ranges, committed.record.contributors)
        self._oracle.committed(machine.name, committed)
        machine.parameters = machine.parameters - np.float32(0.1) * committed.vector
        machine.step += 1
        return ev.Applied(committed.step, machine.digest(), machine.outlook)

    # the end

    def _finished(self) -> bool:
        working = self._honest()
        return bool(working) and all(machine.step >= machine.until and machine.member.done for machine in working)

    def _honest(self) -> list[Machine]:
        return [machine for name, machine in self.machines.items() if machine.alive and name not in self.liars]

    def _check_end(self) -> None:
        if len({machine.digest() for machine in self._honest()}) != 1:
            self._fail("survivors end with different states")
        self.report.steps = self.schedule.steps
        self._note()

    def _stuck(self) -> None:
        """Waiting is right only where the newest view has lost its majority for good, and then it must be said."""
        present = [machine for machine in self.machines.values() if machine.alive]
        if len(present) < self.options.min_members and all(m.member.role is Role.FORMING for m in present):
            self.report.waits = True
            self._note()
            return
        logs = [machine.member.log for machine in self.machines.values() if machine.alive and machine.member.log]
        newest: View | None = max((log.view for log in logs), key=lambda view: view.number, default=None)
        if newest is not None:
            living = [
                machine
                for peer in newest.members
                if (machine := self.machines.get(peer)) is not None
                and machine.alive
                and machine.member.context.incarnation == newest.incarnation(peer)
            ]
            if len(living) < newest.majority and all(m.member.role is Role.WAITING for m in living):
                self.report.waits = True
                self._note()
                return
        where = {m.name: (m.alive, m.step, m.member.role.value) for m in self.machines.values()}
        self._fail(f"no progress within {self.schedule.limit:g} s: {where}")

    def _note(self) -> None:
        self.report.seconds = self.now
        self.report.views = max((m.member.log.view.number for m in self.machines.values() if m.member.log), default=0)

    def _at(self, delay: float, action: Callable[[], Any]) -> None:
        heapq.heappush(self._queue, (self.now + delay, next(self._order), action))

    def _fail(self, text: str) -> None:
        raise InvariantViolationError(f"seed {self.schedule.seed}, {self.now:.3f} s: {text}\n{self.schedule}")

    @staticmethod
    def _name(index: int) -> str:
        return f"peer{index:02d}"


def run(schedule: Schedule, member_class: type[Member] = Member, options: Options | None = None) -> Report:
    """Runs a schedule; raises Violation."""
    return World(schedule, member_class, options).run()
