"""Reconstruct a job's certified log from untrusted segments, and draw the contributions to audit.

A record counts if it extends the log, has a valid certificate and lists only the job's trainers. A result counts if it
matches the record's digest, whoever provided it. A contribution counts if its sender signed and posted it.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import lru_cache
from itertools import takewhile
from typing import NamedTuple

from hydra_node.collective.errors import CollectiveError, InvalidRecordError
from hydra_node.collective.protocol import certificate, record
from hydra_node.collective.protocol.certificate import Certificate
from hydra_node.collective.protocol.keys import DOMAIN
from hydra_node.collective.protocol.log import Entry, Log
from hydra_node.collective.protocol.record import GENESIS_VIEW, NO_DIGEST, Record, StepRecord, View, ViewRecord
from hydra_node.collective.protocol.ruling import RulingProvider, no_chain
from hydra_node.collective.tensor.sharding import layout
from hydra_node.p2p.identity import verify
from hydra_node.training.journal.journal import SegmentDocument, SegmentEntry, UnconfirmedClaim
from hydra_validator.audit.replay import Shown, Step
from hydra_validator.audit.sampling import period_draws
from hydra_validator.audit.spool import Spool

_MEMBER_BYTES = 2048  # several times what one member adds to a record and its certificate


@dataclass(frozen=True, slots=True)
class Contents:
    """The digests of the vectors in a segment's files (empty for rejected entries), and the reasons for rejections."""

    results: tuple[bytes, ...]
    contributions: tuple[bytes, ...]
    faults: tuple[str, ...]


@dataclass(frozen=True, slots=True)
class Promise:
    """An on-chain post, by which `peer` commits to provide its contributions to `steps`.

    `records` holds the record digests of the steps that it claims, or None while its document is missing. `seed` draws
    the contributions to audit. The post belongs to pay period number `period`, and `closes` it if it is the last one.
    `states` holds the digest of the state from which the peer says it computed each step. `unconfirmed` claims
    contributions without naming their records.
    """

    peer: str
    steps: range
    seed: bytes
    records: Mapping[int, bytes] | None = None
    period: int = 0
    closes: bool = False
    states: Mapping[int, bytes] = field(default_factory=dict)
    unconfirmed: Sequence[UnconfirmedClaim] = ()


def assign_periods(promises: Iterable[Promise], period_steps: int) -> list[Promise]:
    """Group each trainer's posts into pay periods, using only on-chain data so that withholding cannot move them."""
    current: dict[str, tuple[int, int]] = {}
    assigned = []
    for promise in promises:
        period, steps = current.get(promise.peer, (0, 0))
        steps += len(promise.steps)
        assigned.append(replace(promise, period=period, closes=steps >= period_steps))
        current[promise.peer] = (period + 1, 0) if steps >= period_steps else (period, steps)
    return assigned


@dataclass(slots=True)
class _Candidate:
    """A posted record and its unverified certificates."""

    record: Record
    digest: bytes
    certificates: dict[bytes, Certificate] = field(default_factory=dict)


class _Following(NamedTuple):
    """An entry that can extend the log, preceded by its fork-choice keys."""

    takes_over: bool
    votes: int
    digest: bytes
    entry: Entry


@dataclass(slots=True)
class CertifiedLog:
    """The log that a job's segments prove, independent of the order in which they are added.

    `trainers` are the peers that joined the job, and `rule` returns the takeovers recorded on chain.
    """

    swarm: bytes
    trainers: Collection[str]
    steps: int
    spool: Spool
    rule: RulingProvider = no_chain
    _after: dict[bytes, dict[bytes, _Candidate]] = field(default_factory=dict)  # by digest of the record before
    _log: Log | None = None
    _steps: list[Step] = field(default_factory=list)

    def add(self, segment: SegmentDocument) -> Contents:
        """Add a segment document whose hash and author have been verified."""
        faults = []
        for view in segment.views:
            try:
                self._take(view.record, view.certificate)
            except CollectiveError as error:
                faults.append(f"view {view.number} of {segment.peer}: {error.what}")
        results, contributions = [], []
        for entry in segment.entries:
            result = contribution = b""
            try:
                shown = self._take_step(entry)
                result = shown.result_digest
                contribution = dict(zip(shown.contributors, shown.contribution_digests, strict=True)).get(
                    segment.peer, b""
                )
            except CollectiveError as error:
                faults.append(f"step {entry.step} of {segment.peer}: {error.what}")
            results.append(result)
            if entry.sent:
                contributions.append(contribution)
        return Contents(tuple(results), tuple(contributions), tuple(faults))

    def chain(self) -> list[Step]:
        """Return the certified steps up to the first missing result."""
        return list(takewhile(lambda step: step.result in self.spool, self.certified()))

    def certified(self) -> list[Step]:
        """Return the committed steps from 0 up to the first missing record.

        At a fork, a takeover recorded on chain wins, then the record with more votes, then the higher digest. A swarm
        that lost its state starts over, so among first views with equal votes the longest log wins.
        """
        if self._log is None or any(len(rivals) > 1 for rivals in self._after.values()):
            # New records can change the fork choice. Without forks, the log only grows.
            firsts = self._following(None)
            begun = [
                Log(self.swarm, _KEYS, 0, each.entry, self.rule) for each in firsts if each.votes == firsts[0].votes
            ]
            grown = [(log, self._grow(log)) for log in begun]
            self._log, self._steps = max(grown, key=lambda each: len(each[1]), default=(None, []))
        else:
            log, self._log = self._log, None  # after an error, rebuild instead of using a half-extended log
            self._steps += self._grow(log)
            self._log = log
        return list(self._steps)

    def _grow(self, log: Log) -> list[Step]:
        """Extend a log as far as possible and return the new steps."""
        steps = []
        while following := self._following(log):
            entry = following[0].entry
            log.append_checked(entry)
            if isinstance(entry.record, StepRecord):
                steps.append(_step(entry.record))
        return steps

    def shown(self, steps: Sequence[Step], promises: Iterable[Promise]) -> dict[tuple[int, str], Shown]:
        """Return the posted contributions with their draws, by (step, peer).

        A contribution belongs to the first post of its sender that names the step's record, because only such a post
        is provably younger than the work. The first such post by anyone draws the step's sums. An unconfirmed claim
        may be older than the work, so it is always audited and takes no part in any draw.
        """
        shown: dict[tuple[int, str], Shown] = {}
        sums: dict[int, list[bytes]] = {}
        unread: list[Promise] = []
        totals: Counter[tuple[str, int]] = Counter()
        for promise in promises:
            if promise.records is None:
                unread.append(promise)
                continue
            peer, seed = promise.peer, promise.seed
            claimed = [
                step
                for step in steps[promise.steps.start : promise.steps.stop]
                if promise.records.get(step.step) == step.digest
                and peer in step.digests
                and (step.step, peer) not in shown
            ]
            start = totals[peer, promise.period]
            total = totals[peer, promise.period] = start + sum(step.weights[peer] for step in claimed)
            picked, candidates = period_draws(seed, peer, start, {step.step: step.weights[peer] for step in claimed})
            for step in claimed:
                first, *possible = sums.setdefault(step.step, [seed, *(p.seed for p in unread if step.step in p.steps)])
                shown[step.step, peer] = Shown(
                    seeds=(seed,),
                    sums=(first,),
                    here=step.digests[peer] in self.spool,
                    period=promise.period,
                    share=step.weights[peer] / max(1, total),
                    picked=step.step in picked,
                    candidate=step.step in candidates,
                    state=promise.states.get(step.step, b""),
                    possible_sums=tuple(possible),
                )
            for claim in promise.unconfirmed:
                if 0 <= claim.step < len(steps) and steps[claim.step].digests.get(peer) == claim.digest:
                    here = claim.digest in self.spool
                    audited = Shown((seed,), (), here, promise.period, picked=True, state=claim.pre_digest)
                    shown.setdefault((claim.step, peer), audited)
        return shown

    def uncertified(self, steps: Sequence[Step], promises: Iterable[Promise]) -> list[Promise]:
        """Return the posts that claim a record which is neither among the certified `steps` nor void.

        Trainers that hold all certificates could otherwise choose how much of a post counts after seeing its seed.
        """
        decided = {step.digest for step in steps} | self._void()
        return [
            promise
            for promise in promises
            if any(step in promise.steps and digest not in decided for step, digest in (promise.records or {}).items())
        ]

    def _void(self) -> set[bytes]:
        """Return the records that can no longer join the log: those of earlier epochs or after another first view."""
        if self._log is None:
            return set()
        void, first = set(), record.digest(self._log.lineage[0].record)
        abandoned = self._after[NO_DIGEST].keys() - {first}
        while abandoned:
            void.add(digest := abandoned.pop())
            abandoned.update(self._after.get(digest, ()))
        epoch_start = self._log.view.epoch * record.EPOCH_VIEWS
        return void | {c.digest for each in self._after.values() for c in each.values() if c.record.view < epoch_start}

    def document_bytes(self, round_steps: int) -> int:
        """Return an upper bound on the total size of an honest trainer's documents for the certified log."""
        steps = len(self.certified())
        if self._log is None:
            return 0
        views = [each.record.next for each in self._log.lineage if isinstance(each.record, ViewRecord)]
        posts = steps // round_steps + len(views)  # a trainer that leaves posts a partial round
        return (steps + posts * len(views)) * _MEMBER_BYTES * (1 + max(len(view.members) for view in views))

    def vouched(self, step: Step, owner: str) -> bool:
        """Return whether `owner` summed a shard alone and voted for the result in the same attempt.

        Otherwise, another member may have produced or forwarded the shard.
        """
        candidate = next(each[step.digest] for each in self._after.values() if step.digest in each)
        shown = candidate.record
        assert isinstance(shown, StepRecord)
        return layout(shown.members, shown.owners).column(owner) == (owner,) and any(
            proof.attempt == shown.attempt and owner in proof.votes and _valid_votes(proof, shown, [owner])
            for proof in candidate.certificates.values()
        )

    def double_votes(self) -> dict[str, int]:
        """Return the height at which each peer signed two records with the same parent in one attempt."""
        signed: dict[tuple[str, int, int, int, bytes], set[bytes]] = {}
        for before, rivals in self._after.items():
            if before == NO_DIGEST or len(rivals) < 2:
                continue
            for candidate in rivals.values():
                shown = candidate.record
                for proof in candidate.certificates.values():
                    message = certificate.ballot(shown.swarm, shown.view, shown.height, proof.attempt, candidate.digest)
                    for peer, signature in proof.votes.items():
                        if _KEYS.verify(peer, message, signature):
                            ballot = (peer, shown.height, shown.view, proof.attempt, before)
                            signed.setdefault(ballot, set()).add(candidate.digest)
        return {peer: height for (peer, height, *_), digests in signed.items() if len(digests) > 1}

    def _take(self, raw: bytes, proof: bytes) -> _Candidate:
        shown = record.decode(raw)
        members = shown.next.members if isinstance(shown, ViewRecord) else shown.members
        if shown.swarm != self.swarm:
            raise InvalidRecordError("the record belongs to another swarm")
        if not set(members) <= set(self.trainers):
            raise InvalidRecordError("the record names members that are not trainers of the job")
        parsed = certificate.decode(proof)
        digest = record.digest(shown)
        known = self._after.setdefault(shown.previous_digest, {})
        candidate = known.setdefault(digest, _Candidate(shown, digest))
        candidate.certificates.setdefault(proof, parsed)
        return candidate

    def _take_step(self, entry: SegmentEntry) -> StepRecord:
        if not 0 <= entry.step < self.steps:
            raise InvalidRecordError(f"the job has no step {entry.step}")
        shown = record.decode(entry.record)
        if not isinstance(shown, StepRecord) or shown.step != entry.step:
            raise InvalidRecordError(f"the record is not of step {entry.step}")
        self._take(entry.record, entry.certificate)
        return shown

    def _following(self, log: Log | None) -> list[_Following]:
        """Return the entries that can extend the log, preferred first."""
        found = []
        candidates = self._after.get(log.head if log else NO_DIGEST, {})
        for candidate in candidates.values():
            votes, entry = _proved(candidate, log, rivals=len(candidates) > 1)
            takes_over = isinstance(candidate.record, ViewRecord) and candidate.record.takes_over
            if entry is not None:
                found.append(_Following(takes_over, votes, candidate.digest, entry))
        return sorted(found, key=lambda each: each[:3], reverse=True)


class _Verifier:
    """Verification-only keys."""

    def sign(self, message: bytes) -> bytes:
        raise NotImplementedError("an auditor does not vote")

    def verify(self, peer: str, message: bytes, signature: bytes) -> bool:
        return _verify(peer, message, signature, domain=DOMAIN)


_KEYS = _Verifier()
_verify = lru_cache(maxsize=1 << 15)(verify)  # the prefetcher and the audit each build a log


def _proved(candidate: _Candidate, log: Log | None, *, rivals: bool) -> tuple[int, Entry | None]:
    """Return the vote count and entry of the best valid certificate, or (0, None).

    Votes are counted only if the record has `rivals`.
    """
    best: tuple[int, Entry | None] = 0, None
    shown = candidate.record
    for proof in candidate.certificates.values():
        entry = Entry(shown, proof)
        try:
            if log is None:
                view = _first_view(shown)
            else:
                view = log.view
                log.check_follows(shown)
            certificate.check(proof, shown, view, _KEYS)
        except CollectiveError:
            continue
        if not rivals:
            return 1, entry
        votes = _valid_votes(proof, shown, view.members)
        if votes > best[0]:
            best = votes, entry
    return best


def _first_view(shown: Record) -> View:
    if not isinstance(shown, ViewRecord) or shown.view != GENESIS_VIEW or shown.height or shown.step:
        raise InvalidRecordError("a log begins with its first view")
    return shown.next


def _valid_votes(proof: Certificate, of: Record, members: Iterable[str]) -> int:
    message = certificate.ballot(of.swarm, of.view, of.height, proof.attempt, proof.digest)
    return sum(_KEYS.verify(peer, message, proof.votes[peer]) for peer in members if peer in proof.votes)


def _step(shown: StepRecord) -> Step:
    signed = {
        peer: digest
        for (peer, message, signature), digest in zip(
            record.signed_by_contributors(shown), shown.contribution_digests, strict=True
        )
        if _KEYS.verify(peer, message, signature)
    }
    return Step(
        step=shown.step,
        leader=shown.members[0],
        digest=record.digest(shown),
        ranges=shown.ranges,
        contributors=shown.contributors,
        weights=dict(zip(shown.contributors, shown.samples, strict=True)),
        clips=dict(zip(shown.contributors, shown.clip_factors, strict=True)),
        digests=signed,
        sums=layout(shown.members, shown.owners).results(shown.size),
        state_digest=shown.state_digest,
        result=shown.result_digest,
    )
