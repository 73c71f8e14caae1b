"""A round's result, as a pure function of its facts, the previous final result and the available inputs."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING

import msgspec

from hydra_node.chain.bindings.structs import Result
from hydra_node.chain.rewards.tree import Reward, RewardTree
from hydra_node.collective.tensor import vectors
from hydra_node.curves import Curves
from hydra_node.settlements import SettlementDocument, TrainerStatement
from hydra_node.storage.ipld import dag
from hydra_node.storage.ipld.cid import Cid, Codec
from hydra_node.training.config.spec import TrainingSpec
from hydra_validator.audit.carryover import Account, Branch, Carryover, Source, count
from hydra_validator.audit.certified_log import advanced, steps_of
from hydra_validator.audit.evidence import Evidence, Fetch, Store
from hydra_validator.audit.findings import Findings
from hydra_validator.audit.gateways import distribute
from hydra_validator.audit.rounds import Facts, Post
from hydra_validator.rewards import split

if TYPE_CHECKING:
    from hydra_validator.audit.replay import Auditor

MAX_PENALTIES = 64  # of one result, as in the contract; more wait for the next round
MAX_LEADERS = 3  # named in a statement, because the document must fit into one block
# Voided work cannot be verified and may be the culprit's under another name, so the rest of its stake is burned.
COMPENSATION_PERCENT = 50


@dataclass(frozen=True, slots=True)
class Round:
    """A round to audit. `store` holds the carryover and checkpoint of `previous`. All methods block.

    `vetoed` is set only in a last resort, to the trainers that a quorum has `rejected`. That round pays the others'
    attested work without running the model, so that audits which exhaust the validators cannot leave it unpaid.
    """

    spec: TrainingSpec
    facts: Facts
    previous: SettlementDocument
    store: Store
    vetoed: frozenset[str] | None = None

    def prepare(self, fetch: Fetch, invalid: int | None = None, *, limit: int | None = None) -> Findings:
        """Draw and fetch the evidence, without computing anything."""
        cid = self.previous.carryover
        carry = msgspec.msgpack.decode(self.store.read(cid), type=Carryover) if cid else Carryover()
        evidence = Evidence(self.spec, self.facts, carry, self.store, fetch)
        found = Findings(self.spec, self.facts, carry, evidence, invalid, limit=limit)
        found.vetoed = self.vetoed
        return found

    def rejected(self, fetch: Fetch, auditor: Auditor) -> set[str]:
        """Return the trainers of which `auditor` has so far contradicted a contribution to this round."""
        claims = self.prepare(fetch).claims()
        return {peer for digest, peer in claims if auditor.has_contradicted(digest, peer)}

    def settle(self, fetch: Fetch, auditor: Auditor, progress: Callable[[int], None] = lambda step: None) -> Settlement:
        """Return the round's result. It settles only attested steps, since a rival of others may yet be attested."""
        if self.vetoed is not None:
            return self.audit(fetch, auditor, progress, limit=self.prepare(fetch).attested)
        found = (whole := self.audit(fetch, auditor, progress)).found
        if found.cause or found.was_halted or self.facts.closing or found.attested == len(found.new):
            return whole
        settlement = self.audit(fetch, auditor, progress, limit=found.attested)
        settlement.ahead = found
        return settlement

    def attestable(self, fetch: Fetch, found: Findings) -> list[Post]:
        """Return the posts of `found` to attest: those that can be replayed from attested posts alone.

        Other posts have no priority in a round, so junk could displace them.
        """
        facts, new = self.facts, {step.digest for step in found.new}
        steps = {each.post: new & each.entries.keys() for each in found.evidence.segments}
        posts = [post for post in found.attestable if post.number not in facts.attested]
        while posts:
            numbers = {*facts.attested, *(post.number for post in posts)}
            latest = {post.peer: post.index for post in facts.posts if post.number in numbers}
            protected = [post for post in facts.posts if post.index <= latest.get(post.peer, -1)]
            replayed = replace(self, facts=replace(facts, posts=protected, challenge_seconds=0)).prepare(fetch).new
            reached = {step.digest for step in replayed}
            if posts == (posts := [post for post in posts if steps[post] <= reached]):
                break
        return posts

    def audit(
        self,
        fetch: Fetch,
        auditor: Auditor,
        progress: Callable[[int], None] = lambda step: None,
        limit: int | None = None,
    ) -> Settlement:
        """Fetch and judge the evidence of at most `limit` steps. `progress` receives the number of each step."""
        found = self.prepare(fetch, limit=limit)
        auditor.select(self.previous.checkpoint, found.new)
        try:
            invalid = found.judge(auditor, progress)
            if invalid is not None:  # the draws change with the cut, so the steps before it are judged again
                step, plan_holds = found.new[invalid], auditor.state_digest(invalid) is not None
                found = self.prepare(fetch, invalid)
                auditor.select(self.previous.checkpoint, found.new)
                found.judge(auditor, progress)
                if found.rollback and plan_holds and found.steps == step.record.step:
                    found.blame(step)
            found.judge_voided(auditor, self.previous.checkpoint, progress)
        finally:
            auditor.select()
        return Settlement(found, self.previous)


class Settlement:
    """The payments that follow from judged findings. Cumulative `rewards`, in wei by wallet, never decrease.

    `deadline` is the final deadline once all steps are verified, and otherwise the end of work. `ahead` holds the
    findings of the whole audit, including the steps that are not attested yet.
    """

    def __init__(self, found: Findings, previous: SettlementDocument) -> None:
        self.found = self.ahead = found
        self.previous = previous
        self._facts, self._carry = facts, carry = found.facts, found.carry
        cheats = {peer for peer, account in carry.accounts.items() if account.offence}
        # Comparing with the chain names a cheater again if an undecided appeal dropped its penalty.
        unpunished = sorted(int(facts.wallets[peer], 16) for peer in cheats - facts.banned)
        self.penalties = unpunished[:MAX_PENALTIES]
        unpaid = {peer for peer, account in carry.accounts.items() if any(p.accepted for p in account.periods.values())}
        self.awaited = ({peer for step in carry.open for peer in step.owed} | (unpaid & found.behind)) - cheats
        finished = found.steps == found.spec.steps
        self.deadline = facts.final_deadline(found.spec, carry.progress_at) if finished else facts.job.work_end
        deserted = bool(facts.job.cancelled_at) and not (found.waiting() or found.behind or found.cause)
        done = (finished or deserted) and (not self.awaited or facts.time > self.deadline)
        self.last = facts.closing or (done and unpunished == self.penalties)
        self._behind = found.behind - found.evidence.displaced if self.last else found.behind
        self.rewards = self._rewards()
        self.statements = tuple(self._statement(*each) for each in sorted(carry.accounts.items()))
        self.ejected = tuple(sorted(facts.wallets[peer] for peer, each in carry.accounts.items() if each.ejected))

    @property
    def changes_anything(self) -> bool:
        # A member whose steps are not attested yet has an empty statement.
        now, before = (
            [s for s in each if s.posts or s.samples or s.offence] for each in (self.statements, self.previous.trainers)
        )
        changed = (self.found.steps, now) != (self.previous.steps, before)
        changed |= self._carry.halted != self.found.was_halted
        return bool(changed or self.last or self.found.rollback or self.penalties)

    def publish(self, auditor: Auditor, add: Callable[[Iterable[memoryview]], str]) -> tuple[Result, bytes]:
        """Store the result's files with `add`, which returns a CID. Return the result and its dag-cbor document."""
        facts, found = self._facts, self.found
        auditor.select(self.previous.checkpoint, found.new)
        try:
            checkpoint, carryover = ("", "") if self.last else self._carry_over(auditor, add)
            trained = found.steps == found.spec.steps
            model = add(auditor.model_file(len(found.new))) if trained or (self.last and found.steps) else ""
        finally:
            auditor.select()
        paid = {each.account: each.samples_paid for each in self.statements}
        rewards = (Reward(who, wei, paid.get(who, 0).to_bytes(32)) for who, wei in self.rewards.items())
        tree = RewardTree(facts.job_id, rewards)
        document = SettlementDocument(
            leaves=tree.leaves(),
            trainers=self.statements,
            steps=found.steps,
            checkpoint=checkpoint,
            carryover=carryover,
            model=model,
            ejected=self.ejected,
            rollback=found.rollback,
            curves=self._curves(),
        )
        block = dag.encode(msgspec.msgpack.decode(msgspec.msgpack.encode(document)))
        cid, rollback = str(Cid.of(Codec.DAG_CBOR, block)), bool(found.rollback) and not self.last
        compensation = min(self._compensation, tree.total)
        return Result(tree.root, tree.total, compensation, self.last, rollback, self.penalties, cid), block

    @property
    def _compensation(self) -> int:
        # Stake is slashed only when a result is final, so the escrow advances the compensation for one round.
        return min(int(self._carry.compensated), self._facts.slashed)

    def _curves(self) -> Curves:
        """Add what trainers without an offence reported for the newly verified steps."""
        new, cheats = {step.digest for step in self.found.new}, {each.peer for each in self.statements if each.offence}
        reports = (
            (segment.post.peer, entry.record.step, entry.metrics)
            for segment in self.found.evidence.segments
            for digest, entry in segment.entries.items()
            if digest in new and segment.post.peer not in cheats
        )
        return self.previous.curves.extend(reports, self.found.spec.steps)

    def _carry_over(self, auditor: Auditor, add: Callable[[Iterable[memoryview]], str]) -> tuple[str, str]:
        carry, new = self._carry, self.found.new
        for index, step in enumerate(new):
            if step.owed and self.found.spec.audit_rate:
                step.parameters = add([vectors.raw(auditor.state(index).parameters)])
        sources = {each for step in carry.open for each in (*step.sources(), Source("", step.parameters))}
        checkpoint = add(auditor.state(len(new)).buffers()) if new else self.previous.checkpoint
        carry.origin = checkpoint if self.found.rollback else carry.origin
        carry.retained = sorted(source for source in {*sources, Source("", carry.origin)} if source.cid)
        return checkpoint, add([memoryview(msgspec.msgpack.encode(carry, order="deterministic"))])

    def _rewards(self) -> dict[str, int]:
        facts, earned = self._facts, self._compensate()
        if self.found.rollback:
            stake = facts.terms.stake * len(set(self.found.culprits) - facts.released - facts.banned)
            self._carry.fund = str(stake * COMPENSATION_PERCENT // 100)
            self._carry.voided, self._carry.head = self._carry.head, Branch(first_step=self.found.steps)
            earned += self._compensate()
        accounts, rate, payments = self._carry.accounts, facts.terms.rate_per_sample, Counter[str]()
        for peer, account in accounts.items():
            earned[peer] += self._close_periods(peer, account) * rate
        planned = self.found.spec.steps * self.found.spec.global_batch
        work = sum(account.paid for account in accounts.values() if account.payroll) if self.last else planned
        for peer, account in accounts.items():
            payments += distribute(account, facts.wallets[peer], earned[peer], rate, last=self.last, work=work)
        rewards = Counter(self.previous.rewards())
        funds = facts.job.reward - facts.job.validator_fee + self._compensation - rewards.total()
        rewards.update(_within(funds, payments))
        return dict(+rewards)

    def _compensate(self) -> Counter[str]:
        """Pay for newly posted steps of the voided log, which keeps growing until the rollback is final."""
        carry, owed = self._carry, Counter[str]()
        entries = self.found.evidence.records.extend(carry.voided) if carry.voided.swarm else []
        steps = steps_of(entries)
        for step in steps:
            for peer in step.signed:
                account, samples = self.found.account(peer), min(step.samples(peer), self.found.spec.global_batch)
                count(account.lost, "voided", max(0, samples))
                owed[peer] += 0 if account.offence else max(0, samples) * self._facts.terms.rate_per_sample
        paid = Counter(_within(int(carry.fund), owed))
        carry.voided = advanced(carry.voided, entries, len(steps))
        carry.fund, carry.compensated = str(int(carry.fund) - paid.total()), str(int(carry.compensated) + paid.total())
        return paid

    def _blocked(self, peer: str, account: Account) -> set[int]:
        """Return the pay periods that lack a drawn contribution or, at the end, a document."""
        claims = (step.claims.get(peer) for step in self._carry.open if peer in step.owed)
        hidden = {account.period} if self.last and peer in self._behind else set()
        return hidden | {claim.period for claim in claims if claim and claim.drawn}

    def _close_periods(self, peer: str, account: Account) -> int:
        """Settle the pay periods that are complete, and return their paid samples."""
        before, blocked = account.paid, self._blocked(peer, account)
        finished = self.last or peer in self._facts.left or self.found.steps == self.found.spec.steps
        closed = account.period + (finished and peer not in self._behind)
        for number in [number for number in map(int, account.periods) if number < closed and number not in blocked]:
            period = account.periods.pop(str(number))
            if period.forfeited or account.offence:
                count(account.lost, period.forfeited or "banned", period.accepted)
            else:
                deducted = min(account.debt, period.accepted)
                count(account.lost, "uncleared", deducted)
                account.debt -= deducted
                account.paid += period.accepted - deducted
        return account.paid - before

    def _statement(self, peer: str, account: Account) -> TrainerStatement:
        unpaid, blocked = Counter(account.lost), self._blocked(peer, account)
        hidden = any(post.peer == peer for post in self.found.evidence.unread)
        for number, period in account.periods.items():
            unpaid["missing" if int(number) in blocked else "pending"] += period.accepted
        for step in self._carry.open:
            if peer in step.owed:
                unpaid["missing" if peer in step.claims or hidden else "unposted"] += step.samples(peer)
        return TrainerStatement(
            account=self._facts.wallets[peer],
            peer=peer,
            samples=account.paid + unpaid.total(),
            samples_paid=account.paid,
            unpaid={"banned": unpaid.total()} if account.offence else dict(+unpaid),
            offence=account.offence,
            posts=account.posts,
            confirmed=account.confirmed,
            verdicts=account.verdicts,
            left_out=dict(Counter(dict(sorted(account.left_out.items()))).most_common(MAX_LEADERS)),
            for_browsers=str(sum(map(int, (account.withheld, *account.payees.values()))) or ""),
        )


def _within(funds: int, amounts: Mapping[str, int]) -> dict[str, int]:
    """Scale `amounts` down so that they total at most `funds`."""
    return dict(zip(amounts, split(min(max(0, funds), sum(amounts.values())), list(amounts.values())), strict=True))
