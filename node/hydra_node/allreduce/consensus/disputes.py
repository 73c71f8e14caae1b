"""The leader's check of contributions that shard owners omit or reject.

An owner's report does not show whether the contributor withheld its shard or the owner discarded it. So the leader asks
the contributor for the whole vector, and relays the right shard to each owner whose receipt disagrees with that copy.
An owner that still disagrees is at fault, and the attempt is repeated without it.
"""

import math
from collections import Counter
from typing import NamedTuple

import msgspec
from blake3 import blake3

from hydra_node.allreduce.consensus.slot import Slot
from hydra_node.allreduce.core.contribution_buffer import BufferedContribution
from hydra_node.allreduce.core.messages import ContributionRequest, Shard, ShardReceipt
from hydra_node.allreduce.core.record import StepRecord, count_samples
from hydra_node.allreduce.reduction import Reduction
from hydra_node.allreduce.tensor.vectors import NORM_SLACK

MAX_DISPUTES = 4
"""Vectors that the leader fetches per attempt."""
MAX_UNPROVEN_RETRIES = 2
"""Per step, without owners that needed relays while further contributions were left unchecked."""


class Delay(NamedTuple):
    """Do not propose before `until`. At that time, retry without the `owners`, if there are any."""

    until: float
    owners: tuple[str, ...] = ()


class Disputes:
    """The disputes of one attempt. All open at once, and each of their two transfers may take `Options.grace`.

    Attributes:
        suspects: Owners that may have used up the checks with omissions that they then withdrew, to hide others.
    """

    def __init__(self, slot: Slot, current: Reduction) -> None:
        self.suspects: list[str] = []
        self._slot = slot
        self._context = slot.context
        self._reduction = current
        self._is_open = True
        self._requested_at: dict[str, float] = {}
        self._relayed_at: dict[str, float] = {}
        self._relays: Counter[str] = Counter()
        self._copies: dict[str, BufferedContribution] = {}

    def drive(self, draft: StepRecord, now: float) -> Delay | None:
        """Check the members that `draft` would leave unpaid; return None once nothing is left to wait for."""
        context = self._context
        current = self._reduction
        omitted = [
            peer
            for peer in current.plan.participants
            if peer not in draft.contributors and not self._slot.should_remove(peer)
            if count_samples(draft.ranges.get(peer, ()))
        ]
        # A member's own report has telemetry once its gradient is signed. Stragglers must not use up the checks.
        computed = [peer for peer in omitted if peer in current.reports and current.reports[peer].telemetry is not None]
        # The order changes with every step, so that an owner's accomplices cannot always take all places.
        for peer in sorted(computed, key=lambda peer: blake3(draft.previous_digest + peer.encode()).digest()):
            if self._is_open and peer not in self._requested_at and len(self._requested_at) < MAX_DISPUTES:
                self._requested_at[peer] = now
                self._request(peer)
        # Honest owners wait at least this long for a member that is still computing.
        computing = Delay(current.deadlines.started + context.options.grace)
        # No dispute opens after that, or an owner could stall the step by opening one after another.
        self._is_open = now < computing.until
        delays = [self._check(peer, draft, now) for peer in computed if peer in self._requested_at]
        delays.append(computing if len(computed) < len(omitted) else None)
        most = (len(current.plan.owners) + 1) // 2 if set(computed) - self._requested_at.keys() else 0
        self.suspects = [owner for owner, _ in self._relays.most_common() if owner != context.me][:most]
        return min((each for each in delays if each is not None and (each.owners or now < each.until)), default=None)

    def repeat_requests(self) -> None:
        """Ask again for the vectors that have not arrived. A contributor sends no slice twice for it."""
        for peer in sorted(self._requested_at.keys() - self._copies.keys()):
            self._request(peer)

    def _check(self, peer: str, draft: StepRecord, now: float) -> Delay | None:
        if peer not in self._copies:
            incarnation = draft.incarnations[draft.members.index(peer)]
            held = self._context.contributions.find(draft.step, peer, incarnation, draft.ranges[peer])
            deadline = self._requested_at[peer] + self._context.options.grace
            # The size is checked before any relay, or a contributor could have the leader upload an oversized vector.
            if now >= deadline or (held is not None and (held.fault or held.commitment.size != draft.size)):
                return None
            if held is None or held.part(0, draft.size) is None:
                return Delay(deadline)
            # Copied, because its sender could invalidate the buffered one after the relay.
            self._copies[peer] = BufferedContribution(held.commitment, chunks=dict(held.chunks))
        return self._check_owners(peer, self._copies[peer], now)

    def _check_owners(self, peer: str, copy: BufferedContribution, now: float) -> Delay | None:
        current = self._reduction
        disputing = []
        for owner in current.plan.owners:
            expected = current.extract_shard(copy, owner)
            assert expected is not None
            # The last receipt counts, as in the draft. Otherwise an owner could list a true one for this check,
            # followed by a false one for the draft.
            reported = next((each for each in reversed(current.reports[owner].received) if each.peer == peer), None)
            if reported is not None and _signed(reported) != _signed(expected[0]) and current.is_signed(reported):
                return None  # the contributor has signed two contributions
            if reported is None or not _agree(reported, expected[0]):
                disputing.append(owner)
        if not disputing:
            return None
        if peer not in self._relayed_at:
            self._relayed_at[peer] = now
            self._relays.update(disputing)
            for owner in disputing:
                start, stop = current.shard(owner, copy.commitment.size)
                shard = Shard(commitment=copy.commitment, start=start, payload=copy.piece(start, stop), relayed=True)
                self._context.send((owner,), shard)
        return Delay(self._relayed_at[peer] + self._context.options.grace, tuple(disputing))

    def _request(self, peer: str) -> None:
        plan = self._reduction.plan
        self._context.send((peer,), ContributionRequest(height=plan.height, view=plan.view, attempt=plan.attempt))


def _signed(receipt: ShardReceipt) -> tuple[object, ...]:
    return receipt.digest, receipt.samples, receipt.state, receipt.norm, receipt.attachment


def _agree(reported: ShardReceipt, expected: ShardReceipt) -> bool:
    # Norms, unlike sums, are not bit-identical between machines, and rounding must not cost an owner its shard.
    close = math.isclose(reported.squared_norm, expected.squared_norm, rel_tol=NORM_SLACK - 1)
    return close and msgspec.structs.replace(reported, squared_norm=expected.squared_norm) == expected
