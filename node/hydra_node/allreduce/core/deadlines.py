"""How long an attempt at a step waits for slow members.

No fixed timeout suits both a data center and home links, so in each phase the faster half sets the pace for the rest:

    started               the plan arrives; members compute, and send their shards
      shards_deadline     an owner reports without the contributions that it still lacks
      reports_deadline    the leader retries without the owners that have not reported
    the proposal arrives; owners send their parts
      overdue_at          a member asks for its missing parts again
      relay_at            the leader answers in place of their owners
      parts_deadline      the leader retries without the owners whose parts are missing
"""

import math
from collections.abc import Collection

from hydra_node.allreduce.core.context import Context
from hydra_node.allreduce.core.messages import Plan
from hydra_node.allreduce.core.record import StepRecord, count_samples


class Deadlines:
    """The `note_` methods record when things arrive, and the properties derive times from that, in seconds."""

    def __init__(self, plan: Plan, context: Context, now: float) -> None:
        self.started = now
        self._plan = plan
        self._context = context
        self._options = context.options
        self._proposed_at = now
        self._reported_at: dict[str, float] = {}  # by owner
        self._part_at: dict[str, float] = {}  # by owner
        self._workers_done_at = math.inf  # when only members without samples were still missing
        # When the faster half of each phase had arrived.
        self._shards_half_at: float | None = None
        self._reports_half_at: float | None = None
        self._parts_half_at: float | None = None

    def note_shards(self, held: Collection[str], missing: Collection[str], now: float) -> None:
        """Note whose shards this owner holds, and whose it still expects."""
        others = len(self._context.others(held))  # the local contribution says nothing about network latency
        has_half = others > 0 and 2 * others >= len(self._plan.participants) - 1
        if self._shards_half_at is None and has_half:
            self._shards_half_at = now
        if missing and not any(count_samples(self._plan.ranges.get(peer, ())) for peer in missing):
            self._workers_done_at = min(self._workers_done_at, now)

    def note_report(self, sender: str, now: float) -> None:
        if sender in self._plan.owners:
            self._reported_at.setdefault(sender, now)
        if self._reports_half_at is None and 2 * len(self._reported_at) >= len(self._plan.owners):
            self._reports_half_at = now

    def note_proposal(self, now: float) -> None:
        self._proposed_at = now

    def note_parts(self, held: Collection[str], missing: Collection[str], now: float) -> None:
        """Note whose parts are here. The pace counts from the proposal at the earliest, since owners may need it."""
        self._part_at = {owner: self._part_at.get(owner, now) for owner in held}
        times = sorted(self._part_at.values())
        middle = (len(held) + len(missing) - 1) // 2
        self._parts_half_at = max(self._proposed_at, times[middle]) if 0 <= middle < len(times) else None

    @property
    def shards_deadline(self) -> float:
        """The time at which an owner stops waiting for contributions."""
        # Members without samples have no pay to lose, and the slowest links are among them.
        idle_deadline = self._workers_done_at + self._options.min_timeout
        return min(self._straggler_deadline(self._shards_half_at), idle_deadline)

    @property
    def reports_deadline(self) -> float:
        """The time at which the leader stops waiting for owners, who may be waiting for stragglers themselves."""
        return self._straggler_deadline(self._reports_half_at) + self._options.min_timeout

    def _straggler_deadline(self, half_at: float | None) -> float:
        return math.inf if half_at is None else half_at + self._options.straggler_timeout(half_at - self.started)

    @property
    def transfer_seconds(self) -> float:
        """The expected duration of the all-gather, according to the leader and to this member's own link.

        It is capped, because message loss and false reports inflate the measurements, and repairs wait for it.
        """
        limit = max(self._options.failure_timeout, self._options.grace) / 2
        return min(limit, max(self._plan.gather_seconds, self._context.pace))

    @property
    def _scatter_seconds(self) -> float:
        """The time until every owner had reported, which excludes disputes."""
        return max(self._reported_at.values(), default=self._proposed_at) - self.started

    @property
    def overdue_at(self) -> float:
        """The time after which missing parts are presumed lost instead of in flight."""
        return self._proposed_at + 2 * self.transfer_seconds

    @property
    def relay_at(self) -> float:
        """The time after which the leader resends others' parts. Without measurements they may take much longer."""
        unmeasured = self._options.straggler_timeout(self._scatter_seconds) / 2
        turn = self.transfer_seconds if self._plan.gather_seconds else unmeasured
        return self.overdue_at + max(turn, self._options.heartbeat_interval)

    @property
    def parts_deadline(self) -> float:
        """The time at which the attempt is abandoned if a part is missing.

        If the links are measured, the slower half of the owners is held to their speeds. A retry moves shards but
        excludes no contribution, so `Options.grace` protects only the later attempts, and with them liveness.
        """
        options = self._options
        half = self._parts_half_at
        allowed = options.straggler_factor * self.transfer_seconds
        if half is not None and self._plan.gather_seconds and self._plan.attempt == 0:
            return half + max(options.min_timeout, allowed, options.straggler_factor * (half - self._proposed_at))
        return self._proposed_at + max(allowed, options.straggler_timeout(self._scatter_seconds))

    @property
    def resend_seconds(self) -> float:
        """How long a shard may stay unacknowledged: twice what this member's link needs, if that is measured."""
        pace = self._context.pace
        unmeasured = self._options.grace / self._options.straggler_factor
        seconds = 2 * pace if pace else unmeasured
        return max(self._options.heartbeat_interval, seconds)

    def downgrade_late_owners(self, record: StepRecord, now: float) -> None:
        """Lower the estimated link speed of each owner that was well behind the faster half."""
        if self._parts_half_at is None or self._reports_half_at is None:
            return
        speeds = self._context.speeds
        slack = max(self.transfer_seconds, self._options.min_timeout / 2)
        # The slowest contribution reaches the owners at different times.
        skew = max(map(speeds.reported, self._plan.participants), default=0.0)
        receivers = max(1, len(record.members) - 1)
        for owner, (start, stop) in record.shards.items():
            late = max(0.0, self._reported_at.get(owner, 0.0) - self._reports_half_at - skew)
            late += max(0.0, self._part_at.get(owner, now) - self._parts_half_at)
            if late > slack:
                seconds_per_vector = late * record.size / (stop - start) / receivers
                speeds.observe(owner, seconds_per_vector)
