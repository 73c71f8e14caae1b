"""One round's audit: extend the log, draw from the new posts, and judge the contributions whose evidence is there."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterator
from itertools import takewhile
from typing import TYPE_CHECKING, NamedTuple

from msgspec import structs

from hydra_node.collective.membership.quorum_recovery import STAND_IN_VIEW
from hydra_node.collective.protocol.record import StepRecord, ViewRecord
from hydra_node.training.config.deterrence import period_steps
from hydra_node.training.config.spec import TrainingSpec
from hydra_validator.audit.carryover import Account, Carryover, Claim, Period, Source, Step, Verdict, count
from hydra_validator.audit.certified_log import advanced, epoch_of, step_of, steps_of
from hydra_validator.audit.evidence import Evidence, PostedStep, Segment
from hydra_validator.audit.forks import Fork, find_fork
from hydra_validator.audit.rounds import Facts, Post
from hydra_validator.audit.sampling import draw_post, drawn

if TYPE_CHECKING:
    from hydra_validator.audit.replay import Auditor, Replay

MAX_SAMPLES = 2**32  # of a void step, whose plan is unchecked; the carryover holds 64-bit counts
MAX_CLEARINGS = 256  # void branches that one round replays, in equal shares; each may be as long as the log
MIN_CLEARINGS = 4  # the smallest share of a trainer
MAX_STRIKES = 8  # beyond which a trainer is ejected; a power failure can cause a few
_PAID = frozenset({Verdict.VERIFIED, Verdict.UNDRAWN, Verdict.UNAUDITABLE})
_FORFEITING = frozenset({Verdict.MISLED, Verdict.FORWARDED, Verdict.VETOED})


class _Voided(NamedTuple):
    """A post's drawn contributions to void steps, the replayable part of their branch, and the samples at stake."""

    peer: str
    claims: dict[bytes, Claim]
    branch: list[Step]
    period: Period
    samples: int


class Findings:
    """Updates `carry` with a round's evidence. The constructor draws and fetches, and `judge` computes.

    Args:
        invalid: The index of a new step that an earlier `judge` found invalid. The audit stops before it.
        limit: The most steps to replay.

    Attributes:
        certified: The certified steps after the previous checkpoint.
        new: Those of them that this round replays.
        cause: Why the swarm must resume from there, or an empty string.
        rollback: The same, once an earlier result has halted attestations, so that no attested step is voided.
        attestable: The posts that lie on the verified log and were computed from its states. Set by `judge`.
        vetoed: If set, `judge` recomputes nothing, and only these trainers' drawn contributions fail.
        replays: The contributions that `judge` recomputed, in order.
    """

    vetoed: frozenset[str] | None = None

    def __init__(
        self,
        spec: TrainingSpec,
        facts: Facts,
        carry: Carryover,
        evidence: Evidence,
        invalid: int | None = None,
        *,
        limit: int | None = None,
    ) -> None:
        self.spec, self.facts, self.carry, self.evidence = spec, facts, carry, evidence
        self.replays: list[Replay] = []
        self.culprits: list[str] = []
        self.attestable: list[Post] = []
        anchor = tuple(sorted(facts.ruling.anchor or ()))
        head = structs.replace(carry.head, swarm=facts.swarm, founders=facts.ruling.founders, anchor=anchor)
        self._first = head.proof[-1].record.step + 1 if head.proof else head.first_step
        self._start, entries = head, evidence.records.extend(head)
        self._voided: list[_Voided] = []
        self._clearings = Counter[str]()
        self._views = [entry.record for entry in (*head.proof, *entries) if isinstance(entry.record, ViewRecord)]
        self.certified = steps_of(entries)
        for peer in (peer for step in self.certified for peer in step.record.members):
            self.account(peer)
        self._posted: dict[bytes, dict[str, tuple[Post, PostedStep]]] = {}  # each trainer's first post of a record
        for segment in evidence.segments:
            for digest, entry in segment.entries.items():
                self._posted.setdefault(digest, {}).setdefault(segment.post.peer, (segment.post, entry))
        self._reached = {each.post.peer: each.post.steps[-1] for each in evidence.segments if each.entries}
        forked = evidence.records.forks_before(advanced(head, entries, len(self.certified)))
        fork = find_fork(head, entries, evidence)
        uncontested = [step for step in self.certified[:invalid] if not fork or step.record.step < fork.step]
        replayable = self._with_results(uncontested)
        if not forked and self._awaits_takeover():
            replayable = list(takewhile(lambda step: step.digest in evidence.records.timely, replayable))
        replayable = replayable[:limit]
        self.new = list(takewhile(self._is_past_challenge_period, replayable))
        challengeable = () if carry.halted else replayable[len(self.new) :]  # or fresh posts could prolong a halt
        awaits_challenges = any(step.digest in evidence.records.timely for step in challengeable)
        self.cause, ejected = ("", set()) if awaits_challenges else self._rollback_cause(invalid, fork, forked=forked)
        self.was_halted, self.rollback = carry.halted, self.cause if carry.halted or facts.closing else ""
        carry.halted = bool(self.cause) and not self.rollback
        if carry.halted:  # the next round decides on the same evidence, with the attestations made meanwhile
            self.new, ejected = [], set()
        for peer in sorted(ejected):
            self.account(peer).ejected = True
        carry.head = advanced(head, entries, len(self.new))
        for step in self.new:
            self._open(step)
        self._steps = {step.record.step: step for step in carry.open}
        self._process_posts()
        if facts.posts and (self.new or self.rollback):
            carry.moved_at = facts.posts[-1].block
        evidence.fetch(source for step in carry.open for source in _needed(step))

    @property
    def steps(self) -> int:
        """The number of verified steps after this round."""
        return self._first + len(self.new)

    @property
    def attested(self) -> int:
        """How many of the new steps are attested."""
        return sum(step.digest in self.evidence.records.attested for step in self.new)

    def account(self, peer: str) -> Account:
        return self.carry.accounts.setdefault(peer, Account())

    def claims(self) -> Iterator[tuple[bytes, str]]:
        """Yield the record digest and the trainer of each contribution that awaits `judge`."""
        for step in self.carry.open:
            yield from ((step.digest, peer) for peer in step.claims if peer in step.owed)
        for each in self._voided:
            yield from ((digest, each.peer) for digest in each.claims)

    def waiting(self) -> set[str]:
        """Return the trainers that may still be given work."""
        excluded = {peer for peer, account in self.carry.accounts.items() if account.offence or account.ejected}
        return self.facts.wallets.keys() - excluded - self.facts.left - self.facts.banned

    def judge(self, auditor: Auditor, progress: Callable[[int], None]) -> int | None:
        """Judge the open steps in order. If a new one is invalid, return its index and leave `carry` unusable."""
        for peer, height, members in self.evidence.records.double_votes(self._start):
            self._convict_voter(peer, members, f"voted for two records at height {height}")
        for step in self.carry.open:
            progress(step.record.step)
            if (index := step.record.step - self._first) >= 0:
                state = auditor.state_digest(index)
                if state is None or step.record.state_digest not in {b"", state}:
                    return index
                step.state = state
            step.owed = [peer for peer in step.owed if not self._resolve(auditor, step, peer)]
            self._check_sum(auditor, step)
        self.carry.open = [step for step in self.carry.open if step.owed]
        self._eject()
        self._confirm()
        return None

    def judge_voided(self, auditor: Auditor, checkpoint: str, progress: Callable[[int], None]) -> None:
        """Charge for voided draws as for withheld ones, unless they are correct on their branch from `checkpoint`."""
        for each in self._voided:
            auditor.select(checkpoint, each.branch)
            if each.samples > each.period.charged and not self._is_cleared(auditor, each, progress):
                self.account(each.peer).debt += each.samples - each.period.charged
                each.period.charged = each.samples

    def _is_cleared(self, auditor: Auditor, voided: _Voided, progress: Callable[[int], None]) -> bool:
        peer, claims = voided.peer, dict(voided.claims)
        for index, step in enumerate(voided.branch):
            progress(step.record.step)
            state = auditor.state_digest(index)
            if state is None or step.record.state_digest not in {b"", state}:
                return True  # the rest would not have been paid with any seed
            if claim := claims.pop(step.digest, None):
                step.claims[peer] = claim
                shown = self.evidence.has(claim.source, step.signed[peer])
                if not shown or self._recompute(auditor, step, peer) not in _PAID:
                    return False
        return not claims

    def blame(self, step: Step) -> None:
        """Convict those who certified a step's false state although they provably held the true one.

        Anyone else may have received the false state from a donor, including a founder that has just restarted.
        """
        made, head = step.record, self.carry.head
        views = [view for view in self._views if view.step == made.step]
        before = [view for view in self._views if view.step < made.step][-1:]
        for peer in sorted(self.evidence.records.voters(made).intersection(step.signed)):
            stayed = len({view.next.incarnation(peer) for view in (*before, *views)}) == 1
            knew = self.account(peer).applied == made.step if head.proof else head.anchor == (peer,)
            if stayed and knew and not self.account(peer).offence:
                self._convict_voter(peer, made.members, f"introduced a false state in step {made.step}")
                if self.account(peer).offence:
                    self.culprits.append(peer)
        for peer in () if head.proof else sorted(self.evidence.records.voters(made).intersection(made.members)):
            self.account(peer).ejected = True
        for view in views:
            self.account(view.next.members[0]).ejected |= view.takes_over

    def _awaits_takeover(self) -> bool:
        """Return whether a takeover that nobody has posted yet may void the certified steps."""
        unseen = self._views and self._views[-1].next.epoch < self.facts.ruling.epoch
        complete = self._first + len(self.certified) == self.spec.steps
        return bool(unseen) and not (complete or self.facts.closing or self.facts.is_stalled(self.carry.progress_at))

    def _is_past_challenge_period(self, step: Step) -> bool:
        """Return whether every trainer has had the time to post a rival of which this step may be a copy."""
        first, _ = next(iter(self._posted[step.digest].values()))
        if self.facts.closing or self.facts.time >= first.time + self.facts.challenge_seconds:
            return True
        return all(self._reached.get(peer, -1) >= step.record.step for peer in self.waiting())

    def _with_results(self, steps: list[Step]) -> list[Step]:
        """Return the steps up to the first unavailable result."""
        members = self.carry.accounts
        sources = [
            [e.result for peer, (_, e) in self._posted.get(s.digest, {}).items() if peer in members] for s in steps
        ]
        # Honest trainers mostly name the same file. Stopping at the first would let an attacker split the voters.
        self.evidence.fetch(source for each in sources for source in each)
        for index, step in enumerate(steps):
            if not (found := [each for each in sources[index] if self.evidence.has(each, step.record.result_digest)]):
                return steps[:index]
            step.result, step.rollbacks = found[0], self.facts.rollbacks
        return steps

    def _open(self, step: Step) -> None:
        made, (first, _) = step.record, next(iter(self._posted[step.digest].values()))
        # A member must not get a second draw by hiding the first post.
        hidden = (post for post in reversed(self.evidence.unread) if post.block < first.block)
        posts = {post.peer: post for post in hidden if made.step in post.steps and post.peer in made.members}
        seeds = [self.facts.seed(post.block) for post in (first, *posts.values())]
        step.since, step.sum_drawn = self.facts.time, drawn(seeds, made.step, "", self.spec.audit_rate, of="sum")
        step.sum_drawn |= self.spec.audit_rate > 0 and not any(made.samples)  # free to check, and nobody's pay backs it
        step.voters = tuple(sorted(self.evidence.records.voters(made))) if step.sum_drawn else ()
        for peer in made.members:
            if peer not in made.contributors and made.ranges.get(peer):
                count(self.account(peer).left_out, made.members[0])
            elif peer not in step.signed:
                count(self.account(peer).lost, "unverified", step.samples(peer))
        self.carry.open.append(step)
        self.carry.progress_at = first.time

    def _rollback_cause(self, invalid: int | None, fork: Fork | None, *, forked: bool) -> tuple[str, set[str]]:
        """Return why the swarm must be rolled back, if at all, and whom to eject."""
        if invalid is not None:
            return f"step {self.steps} has a false state or an invalid plan", set()
        if fork and fork.step == self.steps:
            # They are not slashed, because an honest one may have been sent either branch.
            return f"the swarm certified step {self.steps} on two branches", fork.equivocators
        taken_over = forked and self._views[-1].next.epoch < self.facts.ruling.epoch
        if (self.new and not taken_over) or self.steps == self.spec.steps:
            return "", set()
        if forked:
            return "the swarm abandoned posted steps", set()
        return self._stall_cause() if self.facts.is_stalled(self.carry.progress_at) else ("", set())

    def _stall_cause(self) -> tuple[str, set[str]]:
        # Others can be recorded in a view without their consent, and have no weight for a takeover.
        paid = {peer for peer, account in self.carry.accounts.items() if account.paid}
        responsible = self.facts.view & {*(self.facts.ruling.anchor or ()), *paid}
        if self.waiting() - responsible:
            return (
                "the anchored view made no progress while other trainers waited",
                self.facts.wallets.keys() & responsible,
            )
        posted = (each.record for segment in self.evidence.segments for each in segment.entries.values())
        gap = any(made.swarm == self.facts.swarm and made.step >= self.steps for made in posted)
        return f"step {self.steps} is unavailable, so later ones cannot be verified" if gap else "", set()

    def _process_posts(self) -> None:
        """Process each trainer's posts in order, so that withholding one cannot change the draws of the next."""
        for segment in () if self.carry.halted else self.evidence.segments:
            account = self.carry.accounts.get(segment.post.peer)
            if account and account.posts == segment.post.index and self._is_decided(segment):
                self._draw(segment, account)
                if self.spec.browser_wait and segment.payroll:
                    account.payroll = segment.payroll
                account.posts += 1
        self.behind = {post.peer for post in self.facts.posts if post.index == self._processed(post.peer)}

    def _processed(self, peer: str) -> int:
        return self.carry.accounts[peer].posts if peer in self.carry.accounts else 0

    def _is_void(self, made: StepRecord) -> bool:
        """Return whether a step belongs to another log, or to an epoch before the last verified one."""
        head = self.carry.head
        return made.swarm != head.swarm or (bool(head.proof) and epoch_of(made) < epoch_of(head.proof[-1].record))

    def _confirm(self) -> None:
        """Find the posts whose authors may keep working. Void steps do not stop them, but must never be attested."""
        misled = set()
        for post, entries, *_ in self.evidence.segments:
            if (account := self.carry.accounts.get(post.peer)) is None:
                continue
            live = {digest: each for digest, each in entries.items() if not self._is_void(each.record)}
            steps = [(each, self._steps.get(each.record.step), digest) for digest, each in live.items()]
            # Of the steps that earlier rounds verified, only those with unjudged contributions are still known.
            steps = [each for each in steps if each[0].contribution or each[0].record.step >= self._first]
            on_log = all(step and step.digest == digest for _, step, digest in steps)
            own = [each for each in steps if each[0].contribution]
            payable = (step and (step.digest, step.state) == (digest, each.state) for each, step, digest in own)
            if not all(payable):
                misled.add(post.peer)  # for the whole round, or correct posts in between would keep it working
            if self.rollback or (on_log and post.peer not in misled):
                account.confirmed = max(account.confirmed, post.index + 1)
                if entries and len(live) == len(entries) and not (self.cause or self.was_halted):
                    self.attestable.append(post)

    def _is_decided(self, segment: Segment) -> bool:
        """Return whether every record of a post is verified or void."""
        if self.rollback or self.facts.closing or self.steps == self.spec.steps:
            return True
        records = [entry.record for entry in segment.entries.values()]
        void = {made.step for made in records if self._is_void(made)}
        end = max(self.steps, max(void, default=-1) + 1)
        waiting = any(made.step >= self.steps and made.step not in void for made in records)
        return not waiting and all(claim.step < end for claim in segment.unconfirmed)

    def _draw(self, segment: Segment, account: Account) -> None:
        peer, seed, rate = segment.post.peer, self.facts.seed(segment.post.block), self.spec.audit_rate
        claims, void = [], []
        for digest, (made, state, _, source, *_) in segment.entries.items():
            step = self._steps.get(made.step)
            if source and step and step.digest == digest and peer in step.owed and peer not in step.claims:
                claims.append((step, state, source))
            elif source and made.ranges.get(peer):
                # The swarm may have voided the rest of the post after seeing the seed, so all that remains is audited.
                void.append(step_of(made))
                # Otherwise it could post rival records until one escapes the draw, and certify only that one.
                verified = self.steps if made.swarm == self.facts.swarm else self.carry.head.first_step
                account.redrawn |= made.step < verified
        # Steps that it skipped may be withheld, which must not put its earlier work at stake.
        account.period += not segment.continues(account.tip) and str(account.period) in account.periods
        account.tip = next(reversed(segment.entries), account.tip)
        period = account.periods.setdefault(str(account.period), Period())
        samples = {step.record.step: step.samples(peer) for step, *_ in claims}
        picked = draw_post(seed, peer, period.claimed, samples, rate)
        void_samples = self._draw_voided(segment, period, samples, void) if rate else 0
        period.voided = period.voided + void_samples if void else 0
        period.claimed += sum(samples.values())
        for step, state, source in claims:
            number = step.record.step
            audited = rate > 0 and (bool(void) or account.redrawn or number in picked)
            step.claims[peer] = Claim(source, account.period, audited, state)
            account.claimed = max(account.claimed, number + 1)
            if state and state == step.record.state_digest:
                account.applied = max(account.applied, number + 1)
        for each in segment.unconfirmed:  # may be older than the work, so no draw is sound
            if (step := self._steps.get(each.step)) and step.signed.get(peer) == each.digest:
                claim = Claim(Source(peer, each.cid), account.period, rate > 0, each.pre_digest)
                step.claims.setdefault(peer, claim)
        period.steps += len(segment.post.steps)
        account.period += period.steps >= period_steps(rate)

    def _draw_voided(self, segment: Segment, period: Period, kept: dict[int, int], void: list[Step]) -> int:
        """Draw as if a post were intact, fetch what can clear the drawn steps, and return its `void` samples."""
        peer, seed = segment.post.peer, self.facts.seed(segment.post.block)
        void = [step for step in void if peer in step.signed and step.record.step >= self.account(peer).claimed]
        lost = {step.record.step: min(max(1, step.samples(peer)), MAX_SAMPLES) for step in void}
        samples, earlier = dict(sorted((kept | lost).items())), {period.claimed, period.claimed + period.voided}
        # The preceding posts may have been voided before this one or along with it.
        picked = {step for each in earlier for step in draw_post(seed, peer, each, samples, self.spec.audit_rate)}
        if chosen := [step for step in void if step.record.step in picked]:
            self._clearings[peer] += 1
            replayable = self._clearings[peer] <= max(MIN_CLEARINGS, MAX_CLEARINGS // len(self.carry.accounts))
            path = self.evidence.records.path(self._start, chosen[-1].record) if replayable else []
            if path is not None or segment.post.block <= self.carry.moved_at:  # otherwise void before it had a seed
                sources = {step.digest: segment.entries[step.digest].contribution for step in chosen}
                claims = {digest: Claim(each, 0, drawn=True, state=b"") for digest, each in sources.items() if each}
                self.evidence.fetch(claim.source for claim in claims.values())
                branch = self._with_results(steps_of(path or ()))
                self._voided.append(_Voided(peer, claims, branch, period, max(earlier) + sum(samples.values())))
        return sum(lost.values())

    def _resolve(self, auditor: Auditor, step: Step, peer: str) -> bool:
        """Record the verdict on a contribution, or return False if it must wait for its post or its evidence."""
        account, samples = self.account(peer), step.samples(peer)
        verdict = self._verdict(auditor, step, peer)
        if verdict is None:
            return False
        count(account.verdicts, verdict.value)
        if verdict in _FORFEITING or (verdict is Verdict.UNPOSTED and step.sum_drawn):
            account.strikes += 1
        if verdict is Verdict.CONTRADICTED:
            self._convict(peer, f"sent a false gradient in step {step.record.step}")
        if verdict in _PAID | _FORFEITING:
            period = account.periods.setdefault(str(step.claims[peer].period), Period())
            period.accepted += samples
            # Anyone can claim to have had another state or a lying browser, so that must cost as much as withholding.
            if verdict in _FORFEITING:
                period.forfeited = verdict.value
        else:
            count(account.lost, verdict.value, samples)
        return True

    def _verdict(self, auditor: Auditor, step: Step, peer: str) -> Verdict | None:
        account, made, claim = self.account(peer), step.record, step.claims.get(peer)
        if account.offence:
            return Verdict.FORFEITED
        if claim is None:
            # Trainers post in order, so a step before the latest claim was lost in a crash.
            gone = made.step < account.claimed or peer in self.facts.left
            return Verdict.UNPOSTED if gone and peer not in self.behind else None
        if made.samples[made.contributors.index(peer)] != step.samples(peer):
            return Verdict.CONTRADICTED
        if (claim.drawn or step.sum_drawn) and not self.evidence.has(claim.source, step.signed[peer]):
            return None
        if not claim.drawn:
            return Verdict.UNDRAWN
        return self._recompute(auditor, step, peer)

    def _recompute(self, auditor: Auditor, step: Step, peer: str) -> Verdict | None:
        if step.parameters and not self.evidence.is_available(Source("", step.parameters)):
            return None
        if self.vetoed is not None:
            return Verdict.VETOED if peer in self.vetoed else Verdict.UNAUDITABLE
        replay = auditor.replay(step, peer)
        self.replays.append(replay)
        if replay.verdict is not Verdict.CONTRADICTED:
            return replay.verdict
        if step.claims[peer].state not in {b"", step.state}:
            return Verdict.MISLED
        if self.account(peer).payroll is not None:
            return Verdict.FORWARDED
        return Verdict.CONTRADICTED

    def _check_sum(self, auditor: Auditor, step: Step) -> None:
        made, has = step.record, self.evidence.has
        peers = [peer for peer, samples in zip(made.contributors, made.samples, strict=True) if samples]
        complete = all(p in step.claims and has(step.claims[p].source, step.signed[p]) for p in peers)
        if step.sum_drawn and complete and has(step.result, made.result_digest):
            for author in auditor.false_sum_authors(step):
                count(self.account(author).verdicts, "false sum")
                self._convict_voter(author, made.members, f"signed a false sum in step {made.step}")

    def _convict(self, peer: str, offence: str) -> None:
        self.account(peer).offence = self.account(peer).offence or offence

    def _convict_voter(self, peer: str, members: tuple[str, ...], offence: str) -> None:
        """Convict for a vote, or only eject if it may be a stand-in's, which has lost its votes, sums and state."""
        if len(members) in {0, STAND_IN_VIEW}:
            self.account(peer).ejected = True
        else:
            self._convict(peer, offence)

    def _eject(self) -> None:
        """Eject the trainers that keep working while their evidence is overdue, which bounds the open steps."""
        due = self.facts.time - self.facts.job.notice_seconds
        overdue = {peer for step in self.carry.open if step.since < due for peer in step.owed}
        working = {peer for step in self.new for peer in step.signed}
        for peer, account in self.carry.accounts.items():
            account.ejected |= account.strikes > MAX_STRIKES or (peer in overdue and peer in working)


def _needed(step: Step) -> list[Source]:
    late = step.parameters and any(claim.drawn and peer in step.owed for peer, claim in step.claims.items())
    return step.sources() + ([Source("", step.parameters)] if late else [])
