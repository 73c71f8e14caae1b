"""The leader's check of contributions that shard owners omit or reject (docs/decisions/0091).

An owner's report does not show whether the contributor withheld its shard or the owner discarded it. So the leader asks
the contributor for the whole vector, and relays the right shard to each owner whose receipt disagrees with that copy.
An owner that still disagrees is at fault, and the attempt is repeated without it.
"""

import math
from typing import NamedTuple

import msgspec
from blake3 import blake3

from hydra_node.collective.allreduce import Round
from hydra_node.collective.protocol.context import Context
from hydra_node.collective.protocol.contribution_buffer import BufferedContribution
from hydra_node.collective.protocol.messages import ContributionRequest, Shard, ShardReceipt
from hydra_node.collective.protocol.record import StepRecord
from hydra_node.collective.tensor.vectors import NORM_SLACK

MAX_DISPUTES = 4
"""Vectors that the leader fetches per attempt. One suffices to expose an owner that omits many."""


class Delay(NamedTuple):
    """Do not propose before `until`. At that time, retry without the `owners`, if there are any."""

    until: float
    owners: tuple[str, ...] = ()


class Disputes:
    """The disputes of one attempt. Each of the two transfers may take `Options.grace`."""

    def __init__(self, context: Context, current: Round) -> None:
        self._context = context
        self._round = current
        self._requested_at: dict[str, float] = {}
        self._relayed_at: dict[str, float] = {}
        self._copies: dict[str, BufferedContribution] = {}

    def drive(self, draft: StepRecord, now: float) -> Delay | None:
        """Check the members that `draft` would leave unpaid; return None once it may be proposed."""
        omitted = [
            peer
            for peer in self._round.plan.participants
            if peer not in draft.contributors and any(start < stop for start, stop in draft.ranges.get(peer, ()))
        ]
        # The order changes with every step, so that an owner's accomplices cannot always take all places.
        omitted.sort(key=lambda peer: blake3(draft.previous_digest + peer.encode()).digest())
        delays = (self._check(peer, draft, now) for peer in omitted if self._context.options.grace)
        return min((each for each in delays if each is not None and (each.owners or now < each.until)), default=None)

    def repeat_requests(self) -> None:
        """Ask again for the vectors that have not arrived. A contributor sends no slice twice for it."""
        for peer in self._requested_at.keys() - self._copies.keys():
            self._request(peer)

    def _check(self, peer: str, draft: StepRecord, now: float) -> Delay | None:
        delay = None if peer in self._copies else self._fetch(peer, draft, now)
        return self._check_owners(peer, self._copies[peer], now) if peer in self._copies else delay

    def _fetch(self, peer: str, draft: StepRecord, now: float) -> Delay | None:
        context, grace = self._context, self._context.options.grace
        if context.should_remove(peer):
            return None
        if peer not in self._requested_at:
            if (report := self._round.reports.get(peer)) is None or report.telemetry is None:
                # It is still computing. Honest owners wait at least this long before they report.
                return Delay(self._round.started + grace)
            if len(self._requested_at) >= MAX_DISPUTES:
                return None
            self._requested_at[peer] = now
            self._request(peer)
        incarnation = draft.incarnations[draft.members.index(peer)]
        held = context.contributions.find(draft.step, peer, incarnation, draft.ranges[peer])
        if held is not None and held.part(0, held.commitment.size) is not None and not held.fault:
            # Copied, because its sender could invalidate the buffered one after the relay.
            self._copies[peer] = BufferedContribution(held.commitment, chunks=dict(held.chunks))
        return None if held is not None and held.fault else Delay(self._requested_at[peer] + grace)

    def _check_owners(self, peer: str, copy: BufferedContribution, now: float) -> Delay | None:
        current, disputing = self._round, []
        for owner in current.plan.owners:
            expected = current.receive_shard(copy, owner)
            assert expected is not None
            reported = next((each for each in reversed(current.reports[owner].received) if each.peer == peer), None)
            if reported is not None and _signed(reported) != _signed(expected[0]) and current.is_signed(reported):
                return None  # the contributor has signed two contributions
            if reported is None or not _agree(reported, expected[0]):
                disputing.append(owner)
        if not disputing:
            return None
        if peer not in self._relayed_at:
            self._relayed_at[peer] = now
            for owner in disputing:
                start, stop = current.shard(owner, copy.commitment.size)
                shard = Shard(commitment=copy.commitment, start=start, payload=copy.piece(start, stop), relayed=True)
                self._context.send((owner,), shard)
        return Delay(self._relayed_at[peer] + self._context.options.grace, tuple(disputing))

    def _request(self, peer: str) -> None:
        plan = self._round.plan
        self._context.send((peer,), ContributionRequest(height=plan.height, view=plan.view, attempt=plan.attempt))


def _signed(receipt: ShardReceipt) -> tuple[object, ...]:
    return receipt.digest, receipt.samples, receipt.state, receipt.norm


def _agree(reported: ShardReceipt, expected: ShardReceipt) -> bool:
    close = math.isclose(reported.squared_norm, expected.squared_norm, rel_tol=NORM_SLACK - 1)
    return close and msgspec.structs.replace(reported, squared_norm=expected.squared_norm) == expected
