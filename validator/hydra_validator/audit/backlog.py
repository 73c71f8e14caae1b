"""Which steps a member replays, and how far it may certify meanwhile. Sans-IO; `now` is in monotonic seconds.

Replays run in the background, so a cheat is paid until one has finished. And a cheat is fast, since it computes
nothing: it could have a whole job certified during the first replay, and lose only one stake.

So each member limits a trainer's *exposure*: its certified pay for steps so recent that a replay of them could still
be running. The member reckons that time from the expected draws, and not from its own. All members therefore wait
alike for whichever of them has drawn a false contribution, and the wait tells a trainer nothing about the draws. With a
stake of hours and steps of minutes, honest trainers do not reach the limit.

Many identities could each stay below it, and together outrun a member until its backlog is full. So certificates also
never run further ahead of the expected replays than a part of a backlog.

`ReplaySampler` draws replays from the signed record and the member's secret, for two purposes. For *deterrence*,
each contribution is drawn with a probability that follows its pay, and one honest member suffices. For *coverage*,
whole steps with their sums are drawn, and the members share that work.

None of this applies to the *best-effort* audits of a hosted network (`pace.is_best_effort`), where certificates wait
for no replay. The validator replays one whole step after another. Of the steps that arrive during a replay, it keeps
only the one with the lowest secret rank, the *candidate*, and replays that one next. If n steps arrive, each has the
chance 1/n, whatever its position and its size. The obvious rules fail: a queue that drops steps when it is full, or a
validator that takes the newest step, would let a trainer work out from the clock which steps are safe to falsify.
Whole steps are drawn because they include every trainer in proportion to its work, and because only they check sums.
"""

import hmac
import math
from collections import Counter, deque
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

from hydra_node.chain.bindings.structs import TrainingTerms
from hydra_node.compute.spec import TrainingSpec
from hydra_node.protocol.jobs import certification_timing, deterrence, estimate
from hydra_validator.audit.timing import AuditTiming


class StepWork(NamedTuple):
    """The zero-based `step` whose record has the digest `record`, and the `samples` of each contributor's peer."""

    step: int
    record: bytes
    samples: Mapping[str, int]


class Replay(NamedTuple):
    """One contribution of a step, or the whole step if `peer` is None. The first two fields are as in `StepWork`."""

    step: int
    record: bytes
    peer: str | None
    samples: int


@dataclass(frozen=True, slots=True)
class ReplaySampler:
    """One member's draws in one job.

    Attributes:
        tickets_share: The member's part of the committee's tickets.
        secret: Determines all draws. A false step thus gets no second chance by crashing its replay, or the member.
    """

    spec: TrainingSpec
    terms: TrainingTerms
    tickets_share: float
    secret: bytes = field(repr=False)

    def draw(self, work: StepWork) -> list[Replay]:
        """Return what to replay of a step. It depends neither on the member's backlog nor on the head."""
        drawn = [
            Replay(work.step, work.record, peer, samples)
            for peer, samples in work.samples.items()
            if self._uniform(b"contribution" + work.record + peer.encode()) < self._contribution_rate(samples)
        ]
        if self._is_covered(work):
            drawn.append(Replay(work.step, work.record, None, sum(work.samples.values())))
        return drawn

    def expected_samples(self, work: StepWork) -> float:
        """Return how many samples `draw` selects in expectation. This reveals nothing about the secret."""
        deterring = sum(samples * self._contribution_rate(samples) for samples in work.samples.values())
        step_rate = deterrence.expected_replayed_steps(self.spec, self.tickets_share) / self.spec.steps
        return deterring + step_rate * sum(work.samples.values())

    def rank(self, record: bytes) -> float:
        """Return the secret rank of the step with this record digest. Best-effort audits prefer the lowest."""
        return self._uniform(b"rank" + record)

    def _contribution_rate(self, samples: int) -> float:
        if self.spec.audit_rate in {0, 1}:  # nothing is replayed, or everything is anyway
            return 0.0
        return deterrence.replay_probability(self.terms, samples)

    def _is_covered(self, work: StepWork) -> bool:
        """Draw one step of the job for certain, and each of the others independently."""
        steps = self.spec.steps
        covered = deterrence.expected_replayed_steps(self.spec, self.tickets_share)
        if not covered:
            return False
        if work.step == int(steps * self._uniform(b"certain step")):
            return True
        return self._uniform(b"step" + work.record) * (steps - 1) < covered - 1

    def _uniform(self, subject: bytes) -> float:
        """Return a number in [0, 1) that nobody can predict without the secret."""
        return int.from_bytes(hmac.digest(self.secret, subject, "sha256")[:6]) / 2**48


PACE_MARGIN = 1.25
"""The safety factor on the expected time of replays. A member that is always busy would fall behind by chance."""
PACED_SHARE = 1 / 4
"""The fraction of a full backlog by which certificates may run ahead of the expected replays."""


class _Recent(NamedTuple):
    """A checked step.

    Attributes:
        paced_until: Before this time, a member cannot be expected to have room for its draws.
        exposed_until: By this time, a member that had drawn a part of it would have accused it.
    """

    work: StepWork
    checked_at: float
    paced_until: float
    exposed_until: float


class Backlog:
    """One member's unfinished replays in one job. No certificate and no restart removes one.

    Attributes:
        replays: The unfinished replays, in the order in which they were drawn.
        is_judging: Set while the member replays an accusation, which may yet stop a cheat.
        is_best_effort: Whether a drawn step can lose its place to a later one, until its replay begins.
    """

    def __init__(self, sampling: ReplaySampler, timing: AuditTiming) -> None:
        self.sampling = sampling
        self.replays: list[Replay] = []
        self.is_judging = False
        self.is_best_effort = certification_timing.is_best_effort(sampling.spec, timing.clock)
        self._candidate: Replay | None = None
        self._timing = timing
        self._replays_first = sampling.spec.audit_rate == 1
        self._exposure_limit = int(deterrence.EXPOSURE_SHARE * deterrence.penalty(sampling.terms.stake))
        # The recent steps in order: first those that may be certified, with each peer's samples in them, then the rest.
        self._exposed: deque[_Recent] = deque()
        self._exposure = Counter[str]()
        self._held: deque[_Recent] = deque()
        self._expected_idle_at = -math.inf

    # The queue

    def draw(self, work: StepWork) -> list[Replay]:
        """Return what to replay of a step. Pass the result to `admit` once the step has passed its checks."""
        if not self.is_best_effort:
            return self.sampling.draw(work)
        if self._candidate and self.sampling.rank(self._candidate.record) < self.sampling.rank(work.record):
            return []
        return [Replay(work.step, work.record, None, sum(work.samples.values()))]

    def admit(self, replays: Sequence[Replay]) -> None:
        """Queue the `replays` that `Backlog.draw` has chosen for a training step.

        On a hosted network, only one drawn step waits for its replay. A newly drawn step takes the waiting one's place.
        """
        if self.is_best_effort and replays:
            self.replays = [each for each in self.replays if each != self._candidate]
            self._candidate = replays[0]
        self.add(replays)

    def add(self, replays: Iterable[Replay]) -> None:
        """Queue replays that no later step may replace, such as one that has crashed."""
        self.replays.extend(replays)

    def next_replay(self) -> Replay | None:
        """Return what to work on. Contributions come first, because a cheat earns for as long as they wait."""
        replay = min(self.replays, key=lambda replay: replay.peer is None, default=None)
        if replay == self._candidate:  # its replay begins, so later steps compete for the next turn
            self._candidate = None
        return replay

    def finish(self, replay: Replay, culprits: Collection[str] = ()) -> None:
        """Remove a replay, and all contributions of its culprits, who have only one stake to lose."""
        self.replays = [each for each in self.replays if each != replay and each.peer not in culprits]

    @property
    def records(self) -> set[bytes]:
        """The steps whose states the member must keep."""
        return {replay.record for replay in self.replays}

    @property
    def is_full(self) -> bool:
        """Whether the member must replay before it takes another step. It never drops a draw instead."""
        seconds = sum(replay.samples for replay in self.replays) / self._timing.samples_per_s
        outlasts_closing_report = seconds >= self._timing.window / 2
        return outlasts_closing_report or len(self.records) >= estimate.backlog_steps(self.sampling.spec)

    # Exposure

    def on_checked(self, work: StepWork, now: float) -> None:
        """Record the pay of a step that has passed its checks, and the time that the step's replays should take.

        Both decide how far certificates may run ahead of the replays. Pass the step's replays to `admit` first.
        """
        timing = self._timing
        if self.is_best_effort or not self.sampling.spec.audit_rate:
            return
        queued = max(0.0, self._expected_idle_at - now)
        expected = self.sampling.expected_samples(work)
        self._expected_idle_at = now + queued + PACE_MARGIN * expected / timing.samples_per_s
        # The drawn contribution waits for the queue and for one that is already running, and then takes its own time.
        largest = max(work.samples.values(), default=0) / timing.samples_per_s
        delay = min(queued + 2 * largest + timing.accusation_seconds, timing.longest_delay)
        capacity = min(timing.window / 2, estimate.backlog_steps(timing.spec) * largest)
        paced_until = now + min(queued - PACED_SHARE * capacity, delay)
        self._held.append(_Recent(work, now, paced_until, exposed_until=now + delay))
        self._release(now)

    def on_resumed(self, step: int) -> None:
        """Forget the exposure of the steps from `step` on, which will not be paid unless they are checked again."""
        self._held = deque(each for each in (*self._exposed, *self._held) if each.work.step < step)
        self._exposed.clear()
        self._exposure.clear()

    def on_time(self, now: float, *, is_closing: bool = False) -> None:
        """End the exposure of the oldest steps, as far as it is over. Once the job `is_closing`, time is limited."""
        while (recent := self._exposed or self._held) and self._is_over(recent[0], now, is_closing):
            if self._exposed:
                self._exposure.subtract(recent[0].work.samples)
            recent.popleft()
        self._release(now)

    def first_held_step(self) -> int | None:
        """Return the first checked step that must not be certified yet, if there is one."""
        return self._held[0].work.step if self._held else None

    def _is_over(self, recent: _Recent, now: float, is_closing: bool) -> bool:
        unfinished = [replay for replay in self.replays if replay.record == recent.work.record]
        if self._replays_first:
            return not unfinished
        # Otherwise a sponsor could keep the last steps unpaid, with an accusation that is slow to judge.
        if is_closing and now >= recent.checked_at + self._timing.longest_delay:
            return True
        # Its own draws hold up only a member that is further behind than anybody expects.
        is_late = any(replay.peer is not None for replay in unfinished)
        return now >= recent.exposed_until and not is_late and not self.is_judging

    def _release(self, now: float) -> None:
        """Stop holding steps for as long as every trainer's exposure stays within the limit."""
        while self._held and not self._replays_first and now >= self._held[0].paced_until:
            samples = self._held[0].work.samples
            largest = max((self._exposure[peer] + count for peer, count in samples.items()), default=0)
            if largest * self.sampling.terms.rate_per_sample > self._exposure_limit:
                return
            self._exposure.update(samples)
            self._exposed.append(self._held.popleft())
