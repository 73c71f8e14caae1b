"""The replays that a member owes, and how far it may certify meanwhile. Sans-IO; `now` is in monotonic seconds.

Replays run in the background, so a cheat is paid until one has finished. And a cheat is fast, since it computes
nothing: it could have a whole job certified during the first replay, and lose only one stake.

So each member limits a trainer's *exposure*: its certified pay for steps so recent that a replay of them could still
be running. The member reckons that time from the expected draws, and not from its own. All members therefore wait
alike for whichever of them has drawn a false contribution, and the wait tells a trainer nothing about the draws. With a
stake of hours and steps of minutes, honest trainers do not reach the limit.
"""

import math
from collections import Counter, deque
from collections.abc import Collection, Iterable
from typing import NamedTuple

from hydra_node.protocol.jobs import deterrence, estimate
from hydra_validator.audit.sampling import Replay, Sampling, StepWork
from hydra_validator.audit.timing import Timing


class _Recent(NamedTuple):
    """A checked step, and the time by which a member that had drawn a part of it would have accused it."""

    work: StepWork
    until: float


class Backlog:
    """One member's unfinished replays in one job. No certificate and no restart removes one.

    Attributes:
        replays: In the order in which they were drawn.
        is_judging: Set while the member replays an accusation, which may yet stop a cheat.
    """

    def __init__(self, sampling: Sampling, timing: Timing) -> None:
        self.sampling = sampling
        self.replays: list[Replay] = []
        self.is_judging = False
        self._timing = timing
        self._replays_first = sampling.spec.audit_rate == 1
        self._exposure_limit = int(deterrence.EXPOSURE_SHARE * deterrence.penalty(sampling.terms.stake))
        # The recent steps in order: first those that may be certified, with each peer's samples in them, then the rest.
        self._exposed: deque[_Recent] = deque()
        self._exposure = Counter[str]()
        self._held: deque[_Recent] = deque()
        self._expected_idle_at = -math.inf

    # The queue

    def add(self, replays: Iterable[Replay]) -> None:
        self.replays.extend(replays)

    def next_replay(self) -> Replay | None:
        """Return what to work on. Contributions come first, because a cheat earns for as long as they wait."""
        return min(self.replays, key=lambda replay: replay.peer is None, default=None)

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
        """Note the next step, after `add` has received its draws."""
        timing = self._timing
        if not self.sampling.spec.audit_rate:
            return
        queued = max(0.0, self._expected_idle_at - now)
        self._expected_idle_at = now + queued + self.sampling.expected_samples(work) / timing.samples_per_s
        # The drawn contribution waits for the queue and for one that is already running, and then takes its own time.
        largest = max(work.samples.values(), default=0) / timing.samples_per_s
        delay = min(queued + 2 * largest + timing.accusation_seconds, timing.longest_delay)
        self._held.append(_Recent(work, now + delay))
        self._release()

    def on_resumed(self, step: int) -> None:
        """Forget the exposure of the steps from `step` on, which will not be paid unless they are checked again."""
        self._held = deque(each for each in (*self._exposed, *self._held) if each.work.step < step)
        self._exposed.clear()
        self._exposure.clear()
        self._release()

    def on_time(self, now: float) -> None:
        """End the exposure of the oldest steps, as far as it is over."""
        if self._replays_first:
            awaited = self.records
            now = math.inf
        elif self.is_judging:
            return
        else:  # this binds only a member that is further behind than anybody expects
            awaited = {replay.record for replay in self.replays if replay.peer is not None}
        while recent := self._exposed or self._held:
            work, until = recent[0]
            if until > now or work.record in awaited:
                break
            if self._exposed:
                self._exposure.subtract(work.samples)
            recent.popleft()
        self._release()

    def first_held_step(self) -> int | None:
        """Return the first checked step that must not be certified yet, if there is one."""
        return self._held[0].work.step if self._held else None

    def _release(self) -> None:
        """Stop holding steps for as long as every trainer's exposure stays within the limit."""
        while self._held and not self._replays_first:
            samples = self._held[0].work.samples
            largest = max((self._exposure[peer] + count for peer, count in samples.items()), default=0)
            if largest * self.sampling.terms.rate_per_sample > self._exposure_limit:
                return
            self._exposure.update(samples)
            self._exposed.append(self._held.popleft())
