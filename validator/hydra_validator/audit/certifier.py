"""Decide when a committee member certifies training steps, and when it restarts the trainers' swarm.

To *certify* steps is to sign on chain that they are to be paid. The last certified step with its digests is the
*certified head*, and the steps of one certificate are a *segment*. A *restart* drops all uncertified steps, and begins
a new *launch*: a run of the swarm from the certified head, with the trainers on the launch's *roster*.

This module does no I/O: observations and the time go in, and decisions come out. `now` is in seconds of the member's
own monotonic clock, so its downtime never counts as a stall of the trainers.
"""

import itertools
from collections.abc import Collection, Mapping
from dataclasses import dataclass
from typing import NamedTuple

from hydra_node.allreduce.options import MAX_FIRST_VIEW
from hydra_node.chain.bindings.structs import Launch
from hydra_node.protocol.jobs.certified_head import CertifiedHead, Restart
from hydra_validator.audit.backlog import Backlog, StepWork
from hydra_validator.audit.timing import MAX_STALL_DOUBLINGS, AuditTiming

RECOVERY_SECONDS = 8.0
"""How long the trainers must have been without a working swarm before the committee restarts the training."""
GATHER_SECONDS = 10.0
"""How long the start of a job waits for trainers that have joined it but are not online."""
FAILURES_BEFORE_TURNS = 2
"""After this many failed runs of a job's swarm in a row, the committee lets one trainer at a time work alone.

The committee cannot tell who stalls a swarm, but an honest trainer makes progress alone. See `choose_roster`.
"""
MAX_DOUBLINGS = 20
"""How many times the number of steps may double for which one trainer works alone after its swarm has stalled.

That number doubles whenever a trainer completes such a turn. See `choose_roster`.
"""
MAX_EXPELLED = 256  # the contract's limit on the trainers that one restart expels


class CheckedPosition(NamedTuple):
    """A point in a training run that this validator has checked, and for which it could sign a certificate.

    Attributes:
        step: The number of steps up to this point.
        record: The digest of the last step's record.
        state: The digest of the training state after that step.
    """

    step: int
    record: bytes
    state: bytes


@dataclass(frozen=True, slots=True)
class TrainerView:
    """What one committee member currently knows about a job's trainers, who are named by their wallet addresses.

    Attributes:
        active: The trainers that have a seat (a place in the job), in the random order of the `Lottery`. Each maps to
            the number of the launch (the run of the swarm) during which it got the seat.
        online: The trainers that are ready to work, with or without a seat.
        has_swarm: Whether any trainer claims to be training in the current launch, or to hold unchecked steps.
        slashed: The trainers whose stake a final round has taken.
        is_drawing: Whether the order of the trainers for the first launch is still to be drawn.
    """

    active: Mapping[str, int]
    online: frozenset[str] = frozenset()
    has_swarm: bool = False
    slashed: frozenset[str] = frozenset()
    is_drawing: bool = False


class Certifier:
    """Decides for one committee member which training steps to certify on chain, and when to restart the trainers.

    The caller reports what it observes through the `on_` methods. It then asks what to propose, and whether to sign
    what other members propose. This class does no I/O.

    Args:
        timing: This member's intervals and timeouts for the job.
        backlog: This member's unfinished replays, for which a certificate may have to wait.
        now: The current monotonic time in seconds.

    Attributes:
        head: The certified head: the last certified step and its digests, as they are on chain.
        trainers: This member's latest view of the trainers.
        is_checking: Set while this member computes, because its own delay is not the trainers' fault.
        is_loading: Set while this member, which has come to a running job, loads the model and its own state.
        is_closing: Set once trainers must stop, because the job was canceled or nears its deadline.
    """

    def __init__(self, timing: AuditTiming, backlog: Backlog, now: float) -> None:
        self.head = CertifiedHead()
        self.is_checking = False
        self.is_loading = False
        self.is_closing = False
        self.timing = timing
        self._backlog = backlog
        self._terms = timing.terms
        self._segment_steps = timing.segment_steps
        self._checked: dict[int, CheckedPosition] = {}
        self._convicted: set[str] = set()
        self.trainers = TrainerView({})
        self._target: int | None = None
        self._moved_at = self._checked_at = self._swarm_seen_at = self._too_few_at = self._observed_at = now
        self._seat_free_at = now
        self._longest_step = 0.0  # of this launch, in seconds
        self._segment_from = 0
        self._segment_began_at = now

    # observations

    def on_head(self, head: CertifiedHead, now: float) -> None:
        """Record the job's certified progress as it is now on chain.

        A new certificate or restart resets the timeouts.
        """
        if head.link == self.head.link:
            return
        if head.is_level_with(self.head):
            self.head = head  # a seating is no progress, so it must not postpone a certificate or a restart
            return
        is_new_launch = head.restarts != self.head.restarts
        if is_new_launch:
            # A restart drops all uncertified steps.
            self._checked.clear()
            self._longest_step = 0.0
            self._swarm_seen_at = self._checked_at = now
        if is_new_launch or head.step >= self._segment_from + self._segment_steps:
            self._segment_from = head.step
            self._segment_began_at = now
        self._checked = {step: each for step, each in self._checked.items() if step >= head.step}
        self.head = head
        self._target = None
        self._moved_at = now

    def on_trainers(self, trainers: TrainerView, now: float) -> None:
        """Record which trainers are online and working. Call this regularly, since it also advances the timeouts."""
        self._backlog.on_time(now, is_closing=self.is_closing)
        # The trainers may be waiting for this member, so their clocks stand still.
        if self._is_behind or self.is_loading:
            self._checked_at = now
            self._segment_began_at = min(now, self._segment_began_at + now - self._observed_at)
        self._observed_at = now
        self.trainers = trainers
        if trainers.has_swarm:
            self._swarm_seen_at = now
        if len(trainers.online) < self._terms.min_trainers:
            self._too_few_at = now
        if len(trainers.active) < self._terms.seats:
            self._seat_free_at = now

    def on_resumed(self, position: CheckedPosition) -> None:
        """Forget all uncertified steps, because this member checks anew from the last certified step, at `position`."""
        self._checked = {position.step: position}
        self._backlog.on_resumed(position.step)
        self._target = None

    def on_checked(self, work: StepWork, state: bytes, now: float) -> None:
        """Record that the next step has passed this member's checks, and has led to the training state with this
        digest.
        """
        self._checked[work.step + 1] = CheckedPosition(work.step + 1, work.record, state)
        self._backlog.on_checked(work, now)
        self._longest_step = max(self._longest_step, now - self._checked_at)
        self._checked_at = now

    def on_convicted(self, wallets: Collection[str]) -> None:
        """Record the wallets of trainers that a replay on this machine has proved to have signed a false result."""
        self._convicted.update(wallets)

    # following

    @property
    def culprits(self) -> list[str]:
        """The wallets of proven cheats that no restart has expelled yet. While there are any, nothing is certified."""
        # Slashing drops no step. A culprit that keeps all trainers offline until then must not get its lie certified.
        convicted = self._convicted | self.trainers.slashed
        return sorted(convicted - self.head.expelled)[:MAX_EXPELLED]

    @property
    def is_on_head(self) -> bool:
        """Whether this member's own checks have reached the last step that is certified on chain, with equal digests.

        It is False if the member is behind, or if trainers have shown it other steps than those that were certified.
        """
        own = self._checked.get(self.head.step)
        return own is not None and (own.record, own.state) == (self.head.record, self.head.state)

    def may_check(self, step: int) -> bool:
        """Return whether this committee member should fetch and check the zero-based training `step` now.

        It should not in these cases:

        - The step is beyond the job's end, or too far ahead of the last step that is certified on chain.
        - The step is not certified, and a proven cheat has not been expelled from the job yet.
        - Too many gradients are waiting to be recomputed.
        """
        limit = self.head.step if self.culprits else self.head.step_limit(self._segment_steps)
        return step < min(self._terms.steps, limit) and not self._backlog.is_full

    # certifying

    def certifiable(self, step: int) -> CheckedPosition | None:
        """Return what a certificate for the first `step` steps must state, or None if this member would not sign one.

        The result holds the digests of the last of those steps and of the training state after it.
        """
        if not self.head.step < step <= self._signable_tip or not self.is_on_head or self.culprits:
            return None
        return self._checked.get(step)

    def step_to_certify(self, now: float) -> int | None:
        """Return the number of steps up to which this member should propose a certificate now, or None if none is due.

        The answer stays the same until a certificate or restart is on chain, so that slower members can catch up and
        sign.
        """
        if self.certifiable(self._signable_tip) is None:
            return None
        if self._target is None:
            self._target = self._choose_target(now)
        return self._target

    @property
    def is_all_certified(self) -> bool:
        """Whether the last step that this member has checked, or is checking, is certified on chain."""
        return self.is_on_head and self._tip == self.head.step and not self.is_checking

    def _choose_target(self, now: float) -> int | None:
        tip = self._signable_tip
        # Members that have checked different numbers of steps still propose the same certificate if it ends at a
        # boundary.
        boundary = tip - tip % self._segment_steps
        if tip == self._terms.steps or self.is_closing:
            return tip
        if boundary > self.head.step:
            return boundary
        is_old = now >= self._moved_at + self.timing.clock.certify_seconds
        # What is checked should be certified before a restart drops it. A trainer's status can only hasten that.
        is_abandoned = not self.trainers.has_swarm and not self.is_checking and not self._is_behind
        may_stall = now >= self._checked_at + self._stall_seconds / 2
        return tip if is_old or is_abandoned or may_stall or self._is_too_slow(now) else None

    @property
    def _tip(self) -> int:
        """The number of steps up to the last one that this member has checked."""
        return max(self._checked, default=self.head.step)

    @property
    def _signable_tip(self) -> int:
        """Like `_tip`, but without the steps whose certificate must wait for replays."""
        held = self._backlog.first_held_step()
        return self._tip if held is None else min(held, self._tip)

    @property
    def _is_behind(self) -> bool:
        """Whether replays keep this member from checking or signing."""
        return self._backlog.is_full or max(self._signable_tip, self.head.step) < self._tip

    # restarting

    def launch_to_start(self, now: float, also_online: Collection[str] = ()) -> Launch | None:
        """Return the restart of the trainers' swarm that this member should propose now, or None if none is due.

        A restart is due at the start of the job, after a cheat is found, and when the trainers stall. The result names
        the trainers that begin the new run of the swarm, and those to expel.

        Args:
            now: The current monotonic time in seconds.
            also_online: The trainers that other committee members see online. A member refuses to sign a restart that
                overlooks a trainer that it sees, and names its online trainers in the refusal. The proposer passes
                those names here for its next proposal.
        """
        if not self._is_restart_due(now):
            return None
        culprits = self.culprits
        seen = self.trainers.online.union(also_online).difference(culprits)
        seated = self.trainers.active
        if len(seen.intersection(seated)) < self._smallest_roster():
            return None
        roster, opens_at = choose_roster(self.head, seated, seen, culprits, self._segment_steps)
        return Launch(roster, culprits, min(opens_at, self._terms.steps))

    def endorses(self, launch: Launch, now: float) -> bool:
        """Return whether this member would sign a restart of the trainers' swarm that another member has proposed."""
        return launch == self.launch_to_start(now, launch.roster)

    def _smallest_roster(self) -> int:
        """Return how many trainers with a seat must be online for a launch to begin."""
        # Squatters that hold the seats but are never online together would otherwise avoid their turns alone for ever.
        has_waited = self._observed_at >= max(self._too_few_at, self._seat_free_at) + self._stall_seconds
        return 1 if self.head.launch or has_waited else self._terms.min_trainers

    def _is_restart_due(self, now: float) -> bool:
        if self.head.step == self._terms.steps:
            return False
        if not self.head.launch:
            everyone_is_here = self.trainers.online.issuperset(self.trainers.active)
            has_gathered = everyone_is_here or now >= self._too_few_at + GATHER_SECONDS
            return has_gathered and not self.trainers.is_drawing
        if self.culprits:
            return True
        if self.is_checking or self.is_closing or self._is_behind:
            return False
        # If checked steps have found no quorum for so long, the members are on rival branches.
        if now >= max(self._moved_at, self._checked_at) + self._stall_seconds:
            return True
        # Trainers must have had time to learn of the launch, or each one would be replaced before they enter it.
        has_lost_quorum = now >= self._swarm_seen_at + RECOVERY_SECONDS + self.timing.clock.polling_seconds
        return self._tip == self.head.step and (has_lost_quorum or self._is_too_slow(now))

    def _is_too_slow(self, now: float) -> bool:
        """Return whether the swarm takes so long for a segment that it cannot meet the deadline."""
        allowed = self.timing.duration * self._segment_steps / self._terms.steps
        return now >= self._segment_began_at + self._stall_seconds + allowed

    @property
    def _stall_seconds(self) -> float:
        """How long to wait for a step before a restart. It is longer for trainers that have shown themselves to be
        slow.
        """
        fruitless = sum(restart.step == self.head.step for restart in self.head.restarts[:-1])
        observed = min(2 * self._longest_step, self.timing.stall_seconds(MAX_STALL_DOUBLINGS))
        return max(self.timing.stall_seconds(fruitless), observed)


def choose_roster(
    head: CertifiedHead, seated: Mapping[str, int], online: Collection[str], culprits: list[str], segment_steps: int
) -> tuple[list[str], int]:
    """Choose the trainers that begin the next *launch*, which is the run of a job's swarm after a restart.

    Usually those are all trainers that have a *seat* (a place in the job) and are online. The committee cannot tell who
    has stalled a swarm, so after repeated failed launches it chooses one trainer to work alone, and the trainers take
    such turns in order. After a failed turn, all trainers get another launch together. Each successful turn doubles the
    number of steps in the next, so a few successful turns finish the job however often others stall it.

    Args:
        head: The job's certified progress, with all restarts so far.
        seated: The trainers with a seat in their drawn order, each with the launch in which it got the seat.
        online: The trainers that are ready to work. Offline trainers get turns too, because otherwise a trainer that
            never works could avoid failing its turn by going offline.
        culprits: The proven cheats that this restart expels. A launch that ends with an expulsion does not count as
            failed.
        segment_steps: The steps that one full certificate covers. A launch with fewer certified steps has failed.

    Returns:
        The wallets of the chosen trainers, and the step from which other trainers may join them.
    """
    queued_in = dict(seated)
    failures = successful_turns = 0
    following = Restart(head.step, Launch([], culprits, 0))
    for number, (began, ended) in enumerate(itertools.pairwise([*head.restarts, following]), start=1):
        has_failed = ended.step - began.step < segment_steps and not ended.launch.expelled
        failures = failures + 1 if has_failed else 0
        # This launch was one trainer's turn alone.
        if began.launch.opens_at > began.step:
            failures = min(failures, FAILURES_BEFORE_TURNS - 1)  # one machine may be too slow where all are not
            if ended.step >= began.launch.opens_at:
                successful_turns += 1
            queued_in.update((wallet, number) for wallet in began.launch.roster if wallet in queued_in)
    if failures < FAILURES_BEFORE_TURNS:
        return [wallet for wallet in seated if wallet in online][:MAX_FIRST_VIEW], head.step
    first_in_queue = min(queued_in, key=queued_in.__getitem__)
    return [first_in_queue], head.step + segment_steps * 2 ** min(successful_turns, MAX_DOUBLINGS)
