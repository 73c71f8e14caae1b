"""The proposing side of one height: plan a step, decide it, or take over from a leader that is gone.

Attempt a belongs to member a mod n of the view. Attempt 0 is the leader's and needs no promises, because nobody can
have voted before it. Every later attempt first collects promises from a majority and, if one of them voted already,
proposes again what was voted in the newest attempt.
"""

import operator
from collections import Counter
from collections.abc import Mapping
from dataclasses import dataclass, field

from hydra_node.collective.consensus.acceptor import LEAP
from hydra_node.collective.consensus.slot import BANNED, DOWN, LEFT, MISLEADING, Slot
from hydra_node.collective.protocol import record as records
from hydra_node.collective.protocol.context import Context
from hydra_node.collective.protocol.messages import Decide, Plan, Prepare, Promise, Report
from hydra_node.collective.protocol.record import Ranges, Record, StepRecord, View, ViewRecord
from hydra_node.collective.tensor.sharding import choose_owners

INFINITY = float("inf")
CLIMB = LEAP // 16
"""So that one who missed some attempts still believes the next."""


@dataclass(slots=True)
class Proposal:
    """One attempt of this member. `plan` and `record` are what it has sent out in it."""

    attempt: int
    started: float
    owners: tuple[str, ...] = ()
    promises: dict[str, Promise] = field(default_factory=dict)
    plan: Plan | None = None
    record: Record | None = None


class Proposer:
    """Acts only while every member before this one in the view is gone; `rank` is its place there."""

    def __init__(self, slot: Slot) -> None:
        self.slot = slot
        self.context: Context = slot.context
        self.view: View = slot.view
        self.rank = self.view.members.index(self.context.me)
        self.proposal: Proposal | None = None
        self.wake_at = INFINITY
        self._outbid = -1
        self._told: dict[str, int] = {}
        self._won_back: set[str] = set()
        self._plan_asked = False
        self._planned: Mapping[str, Ranges] | None = None

    def receive(self, sender: str, message: Promise | Report, now: float) -> None:
        """Takes an answer to this member's own attempt; what comes too late still tells how long work took."""
        if sender not in self.view.members:
            return
        if isinstance(message, Report) and message.telemetry is not None:
            self.context.telemetry[sender] = message.telemetry
        proposal = self.proposal
        if proposal is None or message.attempt != proposal.attempt:
            return
        if isinstance(message, Promise):
            proposal.promises[sender] = message
        elif proposal.plan is not None and self.slot.round is not None:
            self.slot.round.note_report(sender, message, now)

    def note_promised(self, peer: str, attempt: int) -> None:
        """Hears in which attempt a member takes part. If that is a later one, it is won back by one still later.

        But once only: it may lie, and where a majority is there without it, the step need not wait for it.
        """
        self._told[peer] = attempt
        if attempt > self._newest() and peer not in self._won_back:
            self._won_back.add(peer)
            self._outbid = self._within_reach(attempt)

    def give_up(self) -> None:
        """Ends this member's attempt; the next one is a later one."""
        if self.proposal is not None:
            self._outbid = max(self._outbid, self.proposal.attempt)
            self.proposal = None

    def planned(self, step: int, ranges: Mapping[str, Ranges]) -> None:
        """The workload's plan for a step."""
        if step == self.slot.log.step:
            self._planned = {peer: ranges.get(peer, ()) for peer in self.view.members}

    def drive(self, now: float) -> None:
        """Does whatever the proposer has to do now."""
        self.wake_at = INFINITY
        if not self._acting() or self._alive() < self.view.majority:
            return
        proposal = self.proposal
        if proposal is None:
            proposal = self._begin(now)
        if proposal.record is not None:
            self._watch_decision(proposal, now)
        elif proposal.attempt == 0 or (self._promised(proposal) and self._informed(proposal, now)):
            self._choose(proposal, now)
        elif self._newest() > proposal.attempt:
            self._again_at(proposal.started + self.context.options.floor, now, ())

    def beat(self) -> None:
        """Says again what was said in this attempt; members that have heard it answer again."""
        proposal = self.proposal
        if proposal is None or not self._acting():
            return
        others = tuple(peer for peer in self.view.members if peer != self.context.me)
        if proposal.record is None and proposal.plan is None and proposal.attempt > 0:
            self.context.send(others, Prepare(**self._fence(proposal)))
        if proposal.plan is not None:
            self.context.send(others, proposal.plan)
        if proposal.record is not None:
            self.context.send(others, Decide(**self._fence(proposal), record=proposal.record))

    # who acts, and with whom

    def _acting(self) -> bool:
        earlier = self.view.members[: self.rank]
        return all(self.context.missing(peer) for peer in earlier)

    def _alive(self) -> int:
        """Members that can vote; in a view of two a new run of the other stands in (`Member._stands_in`)."""
        down = self.context.down
        if len(self.view.members) == 2:
            down = down - set(self.context.joining)
        return sum(peer not in down for peer in self.view.members)

    def _begin(self, now: float, owners: tuple[str, ...] = ()) -> Proposal:
        """Opens this member's next attempt; `owners` limits who may own shards in it."""
        newest = max(self._newest(), self.proposal.attempt if self.proposal is not None else -1)
        attempt = self._next_attempt(newest)
        self.proposal = Proposal(attempt, now, owners)
        if attempt > 0:
            self.context.send(self.view.members, Prepare(**self._fence(self.proposal)))
        return self.proposal

    def _newest(self) -> int:
        """The latest attempt to outbid: one that leaves no majority of those who are there to an earlier one."""
        told = sorted((attempt for peer, attempt in self._told.items() if peer not in self.context.down), reverse=True)
        spare = max(0, self._alive() - self.view.majority)
        lost = self._within_reach(told[spare]) if len(told) > spare else -1
        return max(self.slot.acceptor.promised, self._outbid, lost)

    def _within_reach(self, attempt: int) -> int:
        """As far towards a later attempt as the others will believe."""
        own = self.proposal.attempt if self.proposal is not None else -1
        return min(attempt, max(self.slot.acceptor.promised, own) + CLIMB)

    def _next_attempt(self, newest: int) -> int:
        """The smallest attempt above `newest` that belongs to this member."""
        count = len(self.view.members)
        return newest + 1 + (self.rank - newest - 1) % count

    def _promised(self, proposal: Proposal) -> bool:
        return len(proposal.promises) >= self.view.majority

    def _informed(self, proposal: Proposal, now: float) -> bool:
        """Whether the plan of this step is known, or cannot be: only one member may have heard it and begun to work.

        The same holds for what was voted: the more answer, the surer it is that one vote alone has committed nothing.
        """
        step, promises = self.slot.log.step, proposal.promises.values()
        told = any(each.step == step and each.ranges for each in promises)
        planned = told or self.context.ranges_of(step) is not None
        if proposal.plan is not None or (planned and all(each.voted is None for each in promises)):
            return True
        due = proposal.started + self.context.options.floor
        silent = self.context.down | self.context.misleading
        if now >= due or all(peer in proposal.promises for peer in self.view.members if peer not in silent):
            return True
        self.wake_at = min(self.wake_at, due)
        return False

    # what to propose

    def _choose(self, proposal: Proposal, now: float) -> None:
        adopted = self._voted_value(proposal)
        if adopted is not None:
            self._decide(proposal, adopted)
        elif proposal.plan is not None:
            self._watch_round(proposal, proposal.plan, now)
        elif self.context.finished(self.slot.log):
            return
        elif (change := self._change(proposal)) is not None:
            self._decide(proposal, change)
        elif self.rank == 0:
            self._plan(proposal)

    def _voted_value(self, proposal: Proposal) -> StepRecord | ViewRecord | None:
        """What this attempt must propose, because an earlier one may have committed it.

        What was committed has the votes of a majority, and whoever gave one still says so. So a value that would lack
        one even if all voted for it who have not answered was not committed, and no single liar can force it on others.
        Of two members one may have forgotten its vote (`Member._stands_in`), so there each vote counts.
        """
        votes = [(promise.voted_attempt, promise.voted) for promise in proposal.promises.values() if promise.voted]
        given = Counter(records.digest(record) for _, record in votes)
        silent = len(self.view.members) - len(proposal.promises)
        needed = self.view.majority - silent if len(self.view.members) > 2 else 1
        possible = [vote for vote in votes if given[records.digest(vote[1])] >= needed]
        return max(possible, key=operator.itemgetter(0))[1] if possible else None

    def _change(self, proposal: Proposal) -> ViewRecord | None:
        """The next view, if somebody is gone, wants to go, is banned, or wants to come."""
        context, view = self.context, self.view
        self._adopt_assignment(proposal)
        removed = {peer: self._reason(peer) for peer in view.members if context.missing(peer)}
        joining = {
            peer: incarnation
            for peer, incarnation in sorted(context.joining.items())
            if not context.is_banned(peer) and view.incarnation(peer) != incarnation
        }
        stay = [peer for peer in view.members if peer not in removed and peer not in joining]
        room = max(0, context.options.max_members - len(stay))
        come = [peer for peer in joining if peer not in stay][:room]
        members = (*stay, *come)
        incarnations = tuple(joining[peer] if peer in come else view.incarnation(peer) or 0 for peer in members)
        if not members or (members, incarnations) == (view.members, view.incarnations):
            return None
        return ViewRecord(
            swarm=context.swarm,
            height=self.slot.log.height,
            view=view.number,
            attempt=proposal.attempt,
            step=self.slot.log.step,
            next=View(view.number + 1, members, incarnations),
            removed=removed,
            previous_digest=self.slot.log.head,
        )

    def _reason(self, peer: str) -> str:
        if self.context.is_banned(peer):
            return BANNED
        if peer in self.context.misleading:
            return MISLEADING
        return LEFT if peer in self.context.leaving else DOWN

    def _adopt_assignment(self, proposal: Proposal) -> None:
        """Learns from promises what the old leader had told the members to work on: it stays their work."""
        if self.context.ranges_of(self.slot.log.step) is not None:
            return
        for promise in proposal.promises.values():
            told = promise.ranges if promise.step == self.slot.log.step else None
            if told is not None and self.context.can_apply(self.slot.log, told):
                self.context.assignment = (promise.step, told)

    def _plan(self, proposal: Proposal) -> None:
        context, step = self.context, self.slot.log.step
        self._adopt_assignment(proposal)
        ranges = context.ranges_of(step)
        if ranges is None:
            ranges = self._planned
        if ranges is None:
            if context.settled and not self._plan_asked:
                self._plan_asked = True
                context.ask_plan(step)
            return
        participants = tuple(peer for peer in self.view.members if peer not in context.down)
        able = tuple(peer for peer in participants if not proposal.owners or peer in proposal.owners)
        proposal.plan = Plan(
            **self._fence(proposal),
            step=step,
            participants=participants,
            owners=choose_owners(len(self.view.members), able or participants),
            ranges=dict(ranges),
        )
        context.send(self.view.members, proposal.plan)

    def _decide(self, proposal: Proposal, record: Record) -> None:
        proposal.record = record
        self.context.send(self.view.members, Decide(**self._fence(proposal), record=record))

    # when to give up an attempt

    def _watch_round(self, proposal: Proposal, plan: Plan, now: float) -> None:
        """Decides once every owner has reported; leaves out owners that are gone or too slow."""
        current = self.slot.round
        if current is not None and current.plan.attempt != proposal.attempt:
            current = None
        ready = current is not None and all(owner in current.reports for owner in plan.owners)
        # what is ready is decided though one says that it takes part in a later attempt: the others may be enough
        if self._newest() > proposal.attempt and not ready:
            self._again_at(proposal.started + self.context.options.floor, now, ())
            return
        if current is None:
            return
        if any(peer in self.context.down for peer in plan.owners):
            self._begin(now)
            return
        if ready:
            record = current.decide(self.slot.log)
            if record is not None:
                self._decide(proposal, record)
            return
        if current.reports_half_at is not None:
            options = self.context.options
            took = current.reports_half_at - current.started
            due = current.reports_half_at + max(options.floor, (options.patience - 1) * took) + options.floor
            self._again_at(due, now, tuple(current.reports))

    def _watch_decision(self, proposal: Proposal, now: float) -> None:
        """Tries again if the result does not come together, or another attempt went past this one."""
        options, current = self.context.options, self.slot.round
        if self._newest() > proposal.attempt:
            self._again_at(proposal.started + options.floor, now, ())
        elif isinstance(proposal.record, StepRecord) and not proposal.record.result_digest and current is not None:
            lacking = {peer for owner in current.lacking_parts() for peer in current.layout.column(owner)}
            if any(owner in self.context.down for owner in lacking):
                self._begin(now)
            elif lacking:
                able = tuple(owner for owner in current.plan.owners if owner not in lacking)
                self._again_at(current.parts_due(options), now, able)
        else:
            self._again_at(proposal.started + options.silence, now, ())

    def _again_at(self, due: float, now: float, owners: tuple[str, ...]) -> None:
        if now >= due:
            self._begin(now, owners)
        else:
            self.wake_at = min(self.wake_at, due)

    def _fence(self, proposal: Proposal) -> dict[str, int]:
        return {"height": self.slot.log.height, "view": self.view.number, "attempt": proposal.attempt}


class Bystander(Proposer):
    """Of one that only votes in the place of its earlier run: it never proposes."""

    def _acting(self) -> bool:
        return False
