"""A job's trainers and committee in virtual time, with the production `ReplaySampler`, `Backlog` and `Certifier`.

Nothing is computed: a sample takes a fixed time, on one core for each machine. Steps reach validators at once, and a
transaction takes half of the clock's `accuse_seconds` to be mined and seen.

The clock in a simulation's `timing` chooses the rule. Pass `pace.HOSTED_TIMING` and one validator for a hosted network.
"""

import math
import random
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from enum import Enum

from hydra_node.chain.bindings.structs import Certificate, Launch
from hydra_node.protocol.jobs import certification_timing, estimate
from hydra_node.protocol.jobs.certified_head import Certification, CertifiedHead, Restart
from hydra_validator.audit.backlog import Backlog, Replay, ReplaySampler, StepWork
from hydra_validator.audit.certifier import Certifier, CheckedPosition, TrainerView
from hydra_validator.audit.timing import AuditTiming

TICKETS, QUORUM = 18, 12
TICKS_PER_STEP = 6
CHEAT = "0"
_TRAINING = TrainerView({}, has_swarm=True)


class Cheating(Enum):
    """What the first trainer does."""

    NONE = "honest"
    SKIPS = "skips its share"
    RACES = "takes every sample and races"


@dataclass
class Member:
    """One validator, or several lazy ones: those keep the clock and judge accusations, but draw nothing."""

    tickets: int
    is_lazy: bool
    backlog: Backlog
    certifier: Certifier
    checked: int = 0
    busy_until: float = 0.0
    running: Replay | None = None
    replayed: Counter[Replay] = field(default_factory=Counter)

    @classmethod
    def start(
        cls, timing: AuditTiming, head: CertifiedHead, tickets: int, secret: bytes, *, is_lazy: bool = False
    ) -> Member:
        backlog = Backlog(ReplaySampler(timing.spec, timing.terms, tickets / TICKETS, secret), timing)
        certifier = Certifier(timing, backlog, 0.0)
        certifier.on_head(head, 0.0)
        certifier.on_resumed(CheckedPosition(0, b"", b""))
        return cls(tickets, is_lazy, backlog, certifier)


@dataclass
class Simulation:
    """One job. Call `run`, and then read the other attributes.

    Attributes:
        speeds: Each trainer's speed, relative to a validator's. Batches are proportional to them.
        cheating: Against a cheat, only the member with the fewest tickets draws, and the others form a quorum.
        waited: The seconds for which trainers waited for a certificate.
        trained_at: When they committed their latest step.
        certified_at: When the latest certificate was mined. `now` also includes the replays that follow it.
        found: The step in which the cheat was found.
        committed_at: When each step was committed.
    """

    timing: AuditTiming
    speeds: Sequence[float]
    validators: int
    seed: int
    cheating: Cheating = Cheating.NONE
    head: CertifiedHead = field(default_factory=lambda: CertifiedHead((Restart(0, Launch([], [], 0)),), link=b"start"))
    members: list[Member] = field(default_factory=list)
    steps: list[StepWork] = field(default_factory=list)
    now: float = 0.0
    waited: float = 0.0
    trained_at: float = 0.0
    certified_at: float = 0.0
    found: int | None = None
    committed_at: dict[int, float] = field(default_factory=dict)
    _step_ends_at: float | None = None
    _in_flight: tuple[float, CheckedPosition] | None = None
    _accused_at: float = math.inf

    def run(self) -> Simulation:
        """Run until everything is certified and replayed, or until the committee has convicted the cheat."""
        self._seat_members()
        judging = self.timing.spec.global_batch / self.timing.samples_per_s
        while self._in_flight or (self.now < self._accused_at + judging and self._has_work()):
            self._train()
            for member in self.members:
                self._replay(member)
                self._follow(member)
            self._certify(is_convicted=self.now >= self._accused_at + judging)
            self.now += self._step_seconds / TICKS_PER_STEP
        return self

    @property
    def replayed_samples(self) -> int:
        return sum(member.replayed.total() for member in self.members)

    @property
    def replayed_steps(self) -> set[int]:
        """The steps that some validator has replayed in full, which is what a hosted job's model card counts."""
        replayed = (each for member in self.members for each in member.replayed.items())
        return {replay.step for replay, samples in replayed if replay.peer is None and samples == replay.samples}

    @property
    def overhead(self) -> float:
        """What all validators have computed, as a share of what all trainers have. Everybody applies each step."""
        speed = self.timing.samples_per_s
        applying = len(self.steps) * self._apply_seconds
        training = len(self.steps) * self.timing.spec.global_batch / speed + len(self.speeds) * applying
        return (self.replayed_samples / speed + self.validators * applying) / training

    def cheats_pay(self, first_step: int = 0) -> int:
        """Return the wei for the first trainer's certified samples from `first_step` on."""
        samples = sum(work.samples[CHEAT] for work in self.steps[first_step : self.head.step])
        return samples * self.timing.terms.rate_per_sample

    @property
    def _apply_seconds(self) -> float:
        return self.timing.spec.parameters / estimate.PARAMETERS_PER_SECOND

    @property
    def _step_seconds(self) -> float:
        return self.timing.spec.global_batch / self.timing.samples_per_s / sum(self.speeds) + self._apply_seconds

    def _has_work(self) -> bool:
        steps = self.timing.spec.steps
        return self.head.step < steps or any(each.backlog.replays or each.checked < steps for each in self.members)

    def _seat_members(self) -> None:
        rng = random.Random(self.seed)
        tickets = [len(range(first, TICKETS, self.validators)) for first in range(self.validators)]
        if self.cheating is Cheating.NONE:
            self.members = [Member.start(self.timing, self.head, count, rng.randbytes(32)) for count in tickets]
            return
        honest = Member.start(self.timing, self.head, tickets[-1], rng.randbytes(32))
        others = Member.start(self.timing, self.head, tickets[-1], b"", is_lazy=True)
        self.members = [honest, replace(others, tickets=TICKETS - honest.tickets)]

    def _train(self) -> None:
        while len(self.steps) < self.timing.spec.steps:
            if self._step_ends_at is None:
                if not self._begin_step(self.now):
                    return
                self.waited += self.now - self.trained_at
            elif self._step_ends_at <= self.now:
                number = len(self.steps)
                self.steps.append(StepWork(number, number.to_bytes(32), self._batches()))
                self.trained_at = self.committed_at[number] = self._step_ends_at
                self._step_ends_at = None
                self._begin_step(self.trained_at)
            else:
                return

    def _begin_step(self, now: float) -> bool:
        if not self.head.is_due(len(self.steps), self.timing.segment_steps):
            return False
        if self.cheating is Cheating.RACES:
            self._step_ends_at = now
        elif not certification_timing.is_lead_too_long(self.committed_at, self.head.step):
            self._step_ends_at = now + self._step_seconds
        return self._step_ends_at is not None

    def _batches(self) -> dict[str, int]:
        speeds = [1.0] if self.cheating is Cheating.RACES else self.speeds
        per_speed = self.timing.spec.global_batch / sum(speeds)
        return {str(index): round(speed * per_speed) for index, speed in enumerate(speeds)}

    def _follow(self, member: Member) -> None:
        member.backlog.is_judging = self.now >= self._accused_at
        member.certifier.on_head(self.head, self.now)
        member.certifier.on_trainers(_TRAINING, self.now)
        while member.checked < len(self.steps) and member.certifier.may_check(member.checked):
            work = self.steps[member.checked]
            member.backlog.admit([] if member.is_lazy else member.backlog.draw(work))
            member.certifier.on_checked(work, b"state", self.now)
            member.checked += 1
            member.busy_until = max(member.busy_until, self.now) + self._apply_seconds

    def _replay(self, member: Member) -> None:
        """Replay one contribution after another, each by itself or as a part of a whole step."""
        while member.busy_until <= self.now:
            done = member.running
            if done is not None and member.replayed[done] == done.samples:
                member.backlog.finish(done)
                if self.cheating is not Cheating.NONE and done.peer in {CHEAT, None} and self.found is None:
                    self.found = done.step
                    self._accused_at = member.busy_until + self.timing.accusation_seconds
                    if member.tickets >= QUORUM:  # a host's validator needs nobody else to stop the certificates
                        member.certifier.on_convicted([CHEAT])
            replay = member.running = member.backlog.next_replay()
            if replay is None:
                return
            samples = min(replay.samples - member.replayed[replay], max(self.steps[replay.step].samples.values()))
            member.replayed[replay] += samples
            member.busy_until += samples / self.timing.samples_per_s

    def _certify(self, *, is_convicted: bool) -> None:
        if self._in_flight is None and not is_convicted:
            self._propose()
        elif self._in_flight is not None and self._in_flight[0] <= self.now:
            position = self._in_flight[1]
            certification = Certification(1, self.head.step, Certificate(*position, ""), 0)
            self.head = CertifiedHead(self.head.restarts, (*self.head.certifications, certification), position.record)
            self.certified_at = self.now
            self._in_flight = None

    def _propose(self) -> None:
        for proposer in self.members:
            step = proposer.certifier.step_to_certify(self.now) or 0
            position = proposer.certifier.certifiable(step)
            if position and sum(each.tickets for each in self.members if each.certifier.certifiable(step)) >= QUORUM:
                self._in_flight = self.now + self.timing.clock.accuse_seconds / 2, position
                return
