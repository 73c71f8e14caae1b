"""Decide which training steps a validator replays, and how far it may certify steps while those replays are running.

To *replay* is to recompute a trainer's gradient and compare it with what the trainer signed. To *certify* a step is to
sign on chain that it is to be paid. This module does no I/O. Every `now` is in seconds of a monotonic clock.

Replays run in the background, so a cheat is paid until one has finished. And a cheat is fast, since it computes
nothing: it could have a whole job certified during the first replay, and lose only one stake.

So each committee member limits a trainer's *exposure*: its certified pay for steps so recent that a replay of them
could still be running. The member computes that time from the expected draws, and not from its own. All members
therefore wait alike for whichever of them has drawn a false contribution, and the wait tells a trainer nothing about
the draws. With a stake worth hours of pay and steps of minutes, honest trainers do not reach the limit.

Many identities could each stay below the limit, and together outrun a member until its backlog is full. So certificates
also never run further ahead of the expected replays than a fraction of a backlog.

`ReplaySampler` draws replays from the signed record and the member's secret, for two purposes. For *deterrence*, each
contribution is drawn with a probability that follows its pay, and one honest member suffices. For *coverage*, whole
steps with their sums are drawn, and the members share that work.

None of this applies to the *best-effort* audits of a hosted network, where certificates wait for no replay. The
validator replays one whole step after another. Of the steps that arrive during a replay, it keeps only the one with the
lowest secret rank, the *candidate*, and replays that one next. If n steps arrive, each has the chance 1/n, whatever its
position and its size. The obvious rules fail: a queue that drops steps when it is full, or a validator that takes the
newest step, would let a trainer work out from the clock which steps are safe to falsify. Whole steps are drawn because
they include every trainer in proportion to its work, and because only they check sums.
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
    """Who computed how many samples in one training step, which is all that the draw of replays needs to know.

    Attributes:
        step: The zero-based number of the step.
        record: The digest of the step's signed record.
        samples: The number of samples of each contributing trainer, by peer ID.
    """

    step: int
    record: bytes
    samples: Mapping[str, int]


class Replay(NamedTuple):
    """A piece of training that a validator has drawn to recompute: one trainer's gradient in a step, or the whole step.

    Attributes:
        step: The zero-based number of the step.
        record: The digest of the step's signed record.
        peer: The peer ID of the trainer whose gradient to recompute, or None for all gradients and their sum.
        samples: The number of samples to recompute.
    """

    step: int
    record: bytes
    peer: str | None
    samples: int


@dataclass(frozen=True, slots=True)
class ReplaySampler:
    """Chooses at random, and in secret, which gradients and steps of a training job one validator recomputes.

    Attributes:
        spec: The job's spec, whose `audit_rate` is the share of whole steps that the committee recomputes.
        terms: The job's stake and pay per sample, which determine the chance that a single gradient is chosen.
        tickets_share: This validator's share of the committee's votes, from 0 to 1.
        secret: The key from which all choices are derived. A step gives the same choice each time, so a cheat cannot
            get a new draw by crashing the validator.
    """

    spec: TrainingSpec
    terms: TrainingTerms
    tickets_share: float
    secret: bytes = field(repr=False)

    def draw(self, work: StepWork) -> list[Replay]:
        """Return the parts of a step that this validator must recompute. The same step always gives the same answer."""
        drawn = [
            Replay(work.step, work.record, peer, samples)
            for peer, samples in work.samples.items()
            if self._uniform(b"contribution" + work.record + peer.encode()) < self._contribution_rate(samples)
        ]
        if self._is_covered(work):
            drawn.append(Replay(work.step, work.record, None, sum(work.samples.values())))
        return drawn

    def expected_samples(self, work: StepWork) -> float:
        """Return how many samples of a step `draw` selects on average. This reveals nothing about the secret."""
        deterring = sum(samples * self._contribution_rate(samples) for samples in work.samples.values())
        step_rate = deterrence.expected_replayed_steps(self.spec, self.tickets_share) / self.spec.steps
        return deterring + step_rate * sum(work.samples.values())

    def rank(self, record: bytes) -> float:
        """Return a secret pseudorandom number in [0, 1) for the step whose record has this digest.

        On a hosted network, the validator recomputes the step with the lowest rank among those that are waiting.
        """
        return self._uniform(b"rank" + record)

    def _contribution_rate(self, samples: int) -> float:
        if self.spec.audit_rate in {0, 1}:  # nothing is replayed, or everything is anyway
            return 0.0
        return deterrence.replay_probability(self.terms, samples)

    def _is_covered(self, work: StepWork) -> bool:
        """Return whether the whole step is drawn.

        One step of the job is for certain, and each other one independently.
        """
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
"""The safety factor by which a validator multiplies the time that it expects to need for recomputing gradients.

Certificates are paced by that time. The gradients are drawn at random, so without a margin an unlucky validator would
fall behind.
"""
PACED_SHARE = 1 / 4
"""Limits how far certificates may run ahead of the recomputation of gradients, as a fraction of a full `Backlog`.

A step is not certified while the work that is expected to be queued before it exceeds this fraction.
"""


class _Recent(NamedTuple):
    """A step that has passed its checks, with the times that limit when it may be certified.

    Attributes:
        paced_until: Before this time, a member cannot be expected to have room in its backlog for the step's replays.
        exposed_until: By this time, a member that had drawn a false part of the step would have accused it.
    """

    work: StepWork
    checked_at: float
    paced_until: float
    exposed_until: float


class Backlog:
    """The queue of gradients that a validator has drawn to recompute in one job, and has not finished yet.

    The backlog also says which steps must not be certified yet, so that a cheat cannot earn more than its stake before
    a replay catches it. Neither a certificate nor a restart removes a replay from the queue.

    Attributes:
        replays: The unfinished replays, in the order in which they were drawn.
        is_judging: Set while the validator replays an accusation, which may yet stop a cheat.
        is_best_effort: Whether certificates wait for no replay, as on a hosted network. A drawn step can then lose its
            place to a later one, until its replay begins.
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
        """Return the parts of a step to recompute, without queuing them.

        Pass them to `admit` once the step is checked.
        """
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
        """Append gradients to the queue of those to recompute.

        They stay until they are finished. In contrast, on a hosted network, those queued by `admit` can be replaced by
        those of a later step.
        """
        self.replays.extend(replays)

    def next_replay(self) -> Replay | None:
        """Return the replay to run next, without removing it from the queue, or None if the queue is empty.

        Single gradients come before whole steps, because a cheat earns for as long as they wait.
        """
        replay = min(self.replays, key=lambda replay: replay.peer is None, default=None)
        if replay == self._candidate:  # its replay begins, so later steps compete for the next turn
            self._candidate = None
        return replay

    def finish(self, replay: Replay, culprits: Collection[str] = ()) -> None:
        """Remove a finished replay from the queue, along with all queued gradients of the peers that it found cheating.

        A cheat has only one stake to lose, so proving more of its lies would gain nothing.
        """
        self.replays = [each for each in self.replays if each != replay and each.peer not in culprits]

    @property
    def records(self) -> set[bytes]:
        """The record digests of the steps with unfinished replays. The validator must keep the states before those
        steps.
        """
        return {replay.record for replay in self.replays}

    @property
    def is_full(self) -> bool:
        """Whether so many replays are waiting that the validator must finish some before it checks another step.

        It never drops a replay instead, or a cheat could escape by overloading it.
        """
        seconds = sum(replay.samples for replay in self.replays) / self._timing.samples_per_s
        # The replays must be finished before this member reports in the job's last round.
        outlasts_closing_report = seconds >= self._timing.window / 2
        return outlasts_closing_report or len(self.records) >= estimate.backlog_steps(self.sampling.spec)

    # Exposure

    def on_checked(self, work: StepWork, now: float) -> None:
        """Record a training step that has passed its checks, and work out how long its certificate must wait.

        The wait depends on the pay for the step, and on the time that recomputing a random sample of it should take.
        Call this after passing the step's replays to `admit`. `now` is the monotonic time in seconds.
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
        """Forget the checked steps from number `step` on, because the validator will check them again.

        Otherwise, their pay would count twice toward the limit on what a trainer may earn before it can be caught.
        """
        self._held = deque(each for each in (*self._exposed, *self._held) if each.work.step < step)
        self._exposed.clear()
        self._exposure.clear()

    def on_time(self, now: float, *, is_closing: bool = False) -> None:
        """Update which steps may be certified at the monotonic time `now`.

        A trainer's pay for steps that may still be under recomputation is limited. This call stops counting the steps
        that are old enough, which can let newer steps be certified. Once the job `is_closing`, that is, trainers must
        stop, no step counts for longer than `AuditTiming.longest_delay`.
        """
        while (recent := self._exposed or self._held) and self._is_over(recent[0], now, is_closing):
            if self._exposed:
                self._exposure.subtract(recent[0].work.samples)
            recent.popleft()
        self._release(now)

    def first_held_step(self) -> int | None:
        """Return the number of the first step that has passed its checks but must not be certified for pay yet.

        Such a step waits so that validators have time to recompute gradients. The result is None if no step waits.
        """
        return self._held[0].work.step if self._held else None

    def _is_over(self, recent: _Recent, now: float, is_closing: bool) -> bool:
        """Return whether a step's pay no longer counts as exposure."""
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
