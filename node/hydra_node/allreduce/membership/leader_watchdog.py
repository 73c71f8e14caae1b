"""Replacement of a leader that sends heartbeats but stalls or censors.

Members list the leaders that they suspect in their heartbeats. A leader that a quorum suspects is removed from the
view and rejoins at its end. Nothing is proven, so it loses no stake, and one member's suspicion has no effect.
"""

from collections import Counter

from hydra_node.allreduce.consensus.probation import next_members
from hydra_node.allreduce.consensus.slot import Slot
from hydra_node.allreduce.core.context import Context
from hydra_node.allreduce.core.record import StepRecord, View

STALL_FACTOR = 12
"""Multiple of `grace` or `failure_timeout` without a step. An honest leader may need several attempts at one."""
CENSORED_STEPS = 8
"""Steps for which a peer's delivered contribution, or its request to join, may be ignored."""
UNASSIGNED_STEPS = 128
"""Steps for which a member may get no samples. Honest leaders also do this, to the slowest members."""


class LeaderWatchdog:
    """Maintains `context.suspects`. Disabled without `Options.grace`, since steps may then take any time."""

    def __init__(self, context: Context) -> None:
        self._context = context
        self._reports: dict[str, frozenset[str]] = {}
        self._leader = ""
        self._since = 0.0
        self._neglect: dict[str, float] = {}
        self._tolerance: dict[str, int] = {}
        self._stalls = 0

    def observe(self, peer: str, suspects: tuple[str, ...]) -> None:
        """Record whom a member of the view suspects."""
        self._reports[peer] = frozenset(suspects)

    @property
    def accusers(self) -> set[str]:
        """The members whose latest heartbeat suspected a leader."""
        return {peer for peer, suspects in self._reports.items() if suspects}

    def enter(self, view: View) -> None:
        """Forget the suspicions of removed leaders, so that they can rejoin."""
        self._context.suspects &= set(view.members)
        self._reports = {peer: suspects.intersection(view.members) for peer, suspects in self._reports.items()}

    def deposed(self, view: View) -> set[str]:
        """Return the other members that a quorum suspects."""
        reports = (self._context.suspects, *(self._reports.get(peer, ()) for peer in view.members))
        votes = Counter(peer for suspects in reports for peer in suspects)
        return {peer for peer, count in votes.items() if count >= view.majority} - {self._context.me}

    def on_heartbeat(self, slot: Slot | None, now: float) -> None:
        """Suspect the acting leader if a step is overdue. `slot` is None while this member lacks a quorum."""
        context, options = self._context, self._context.options
        if slot is None or not options.grace or context.finished(slot.log) or not context.may_start(slot.log.step):
            self._since = now
            self._context.suspects.clear()
            return
        leader = next((peer for peer in slot.view.members if not context.should_remove(peer)), context.me)
        if leader != self._leader:
            # Back off, in case the cause is a slow network or a slow peer instead of the leader.
            self._tolerance |= {peer: 2 * self._tolerance.get(peer, 1) for peer in self._censored()}
            self._leader, self._since, self._neglect = leader, now, {}
        computing = context.requested and context.requested[0] == slot.log.step and context.contribution is None
        if computing or not context.synced or leader == context.me or leader in self._context.suspects:
            self._since = now
        elif now > self._since + STALL_FACTOR * max(options.grace, options.failure_timeout) * 2**self._stalls:
            self._context.suspects.add(leader)
            self._stalls += 1

    def on_step(self, record: StepRecord, slot: Slot | None, now: float) -> None:
        """Account for the peers that a committed step left out through no visible fault of their own."""
        context = self._context
        served = {peer for peer, samples in zip(record.contributors, record.samples, strict=True) if samples}
        context.contributors |= served
        self._since, self._stalls = now, 0
        if slot is None or not context.options.grace:
            return
        held = [receipt for receipt, _ in slot.round.shards.values()] if slot.round is not None else []
        ignored = {each.peer for each in held if each.samples and not each.fault}
        joining = [peer for peer in context.joining if peer not in record.members and not context.is_banned(peer)]
        ignored |= set(next_members(context, slot.log, record.members, joining)) - set(record.members)
        for peer in {*record.members, *ignored}:
            unassigned = not any(start < stop for start, stop in record.ranges.get(peer, ()))
            # Only owners see a contribution arrive, and a leader could choose too few of them to form a quorum.
            unseen = context.me not in record.owners
            share = 1 / CENSORED_STEPS if peer in ignored else (unassigned or unseen) / UNASSIGNED_STEPS
            self._neglect[peer] = 0.0 if peer in served else self._neglect.get(peer, 0.0) + share
        self._context.suspects = {self._leader} & {record.members[0]} if self._censored() else set()

    def _censored(self) -> list[str]:
        return [peer for peer, neglect in self._neglect.items() if neglect >= self._tolerance.get(peer, 1)]
