"""What trainers posted, put together: the log of committed steps as its certificates prove it, and the contributions.

Everything here comes from strangers. A record counts when the one before it is in the log, its certificate holds and
only trainers of the job are its members; a result when it hashes to the record's digest, whoever posted it; a
contribution when its sender signed for its digest and posted its bytes. Nobody's segment speaks for another.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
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
from hydra_node.training.journal.journal import SegmentDocument, SegmentEntry
from hydra_validator.audit.replay import Shown, Step
from hydra_validator.audit.spool import Spool


@dataclass(frozen=True, slots=True)
class Part:
    """What belongs at one place of a segment's file: the vector with this digest, in this step.

    Without a digest nothing there is of use: the entry was refused.
    """

    step: int
    digest: bytes


@dataclass(frozen=True, slots=True)
class Contents:
    """What a segment's files must hold, in their order, and what was wrong with single entries."""

    results: tuple[Part, ...]
    contributions: tuple[Part, ...]
    faults: tuple[str, ...]


@dataclass(frozen=True, slots=True)
class Promise:
    """One post on chain, by which `peer` says that it can show what it contributed in `steps`.

    `records` are the digests of the records of those steps, as its document has them; None when that cannot be read.
    `seed` draws what must be shown.
    """

    peer: str
    steps: range
    seed: bytes
    records: Mapping[int, bytes] | None = None


@dataclass(slots=True)
class _Candidate:
    """A record that was shown, with the certificates that were shown for it."""

    record: Record
    digest: bytes
    certificates: dict[bytes, Certificate] = field(default_factory=dict)


class _Following(NamedTuple):
    """An entry that can come next in the log, after what decides between it and its rivals."""

    takes_over: bool
    votes: int
    digest: bytes
    entry: Entry


@dataclass(slots=True)
class CertifiedLog:
    """The segments of one job so far; `trainers` are the peers who joined it, `swarm` the job's swarm, `spool` where
    vectors are kept. `rule` says which takeovers the chain knows.

    Every auditor ends with the same, in whatever order segments and files arrive.
    """

    swarm: bytes
    trainers: Collection[str]
    steps: int
    spool: Spool
    rule: RulingProvider = no_chain
    _after: dict[bytes, dict[bytes, _Candidate]] = field(default_factory=dict)  # by digest of the record before
    _results: set[bytes] = field(default_factory=set)  # by digest
    _log: Log | None = None
    _steps: list[Step] = field(default_factory=list)

    def add(self, segment: SegmentDocument) -> Contents:
        """Take in a segment's document, whose hash and author have been checked."""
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
            results.append(Part(entry.step, result))
            if entry.sent:
                contributions.append(Part(entry.step, contribution))
        return Contents(tuple(results), tuple(contributions), tuple(faults))

    def lacks(self, results: Iterable[Part]) -> bool:
        """Whether one of these results is not known yet."""
        return any(part.digest and part.digest not in self._results for part in results)

    def add_results(self, parts: Sequence[Part], digests: Sequence[bytes]) -> list[int]:
        """Take in a file of results, whose vectors are in the spool; the steps in which it lacks the recorded one."""
        found = [*digests, *[b""] * len(parts)]  # a file may be too short
        right = {part for part, digest in zip(parts, found, strict=False) if part.digest == digest}
        self._results.update(part.digest for part in right)
        return [part.step for part in parts if part.digest and part not in right]

    def chain(self) -> list[Step]:
        """The committed steps from 0 on, as far as records and results are known without a gap.

        Where two records can follow, which takes members who signed both or a swarm of its own, the one with more
        votes counts, then the one with the higher digest. A takeover that the chain knows counts before all others.
        A swarm that lost its state begins anew: of first views with as many votes the one that came furthest counts.
        """
        if self._log is None or any(len(rivals) > 1 for rivals in self._after.values()):
            # What came since may have decided between them otherwise; without rivals the log only grows.
            firsts = self._following(None)
            begun = [
                Log(self.swarm, _KEYS, 0, each.entry, self.rule) for each in firsts if each.votes == firsts[0].votes
            ]
            grown = [(log, self._grow(log)) for log in begun]
            self._log, self._steps = max(grown, key=lambda each: len(each[1]), default=(None, []))
        else:
            self._steps += self._grow(self._log)
        return list(self._steps)

    def _grow(self, log: Log) -> list[Step]:
        """Adds to a log all that is known to follow; the steps among it."""
        steps = []
        while following := self._following(log):
            entry = following[0].entry
            log.append_checked(entry)
            if isinstance(entry.record, StepRecord):
                steps.append(_step(entry.record))
        return steps

    def shown(self, steps: Sequence[Step], promises: Iterable[Promise]) -> dict[tuple[int, str], Shown]:
        """What the senders of contributions promised to show, by (step, peer), and whether it is here.

        A post that does not name a step's record may be older than the step, its seed known while the step was
        computed. It obliges, but only one that names it can show anything. The first one that names it, whose ever it
        is, draws the step's sums: so everybody's contribution can be fetched as soon as it is posted.
        """
        seeds: dict[tuple[int, str], list[bytes]] = {}
        sums: dict[int, tuple[bytes, ...]] = {}
        named: set[tuple[int, str]] = set()
        for promise in promises:
            for step in steps[promise.steps.start : promise.steps.stop]:
                key = step.step, promise.peer
                if promise.records is None:
                    seeds.setdefault(key, []).append(promise.seed)
                elif promise.records.get(step.step) == step.digest:
                    seeds.setdefault(key, []).append(promise.seed)
                    sums.setdefault(step.step, (promise.seed,))
                    named.add(key)
        return {
            key: Shown(
                seeds=tuple(seeds[key]),
                sums=sums.get(step.step, ()),
                named=key in named,
                here=key in named and digest in self.spool,
            )
            for step in steps
            for peer, digest in step.digests.items()
            if (key := (step.step, peer)) in seeds
        }

    def vouched(self, step: Step, owner: str) -> bool:
        """Whether `owner` signed the result of a step in the attempt in which it alone summed a shard of it.

        In a later attempt members also vote for what others summed, and anybody may pass on a part in an owner's name.
        In a swarm of several groups an owner goes on from what others summed.
        """
        candidate = next(each[step.digest] for each in self._after.values() if step.digest in each)
        shown = candidate.record
        assert isinstance(shown, StepRecord)
        return layout(shown.members, shown.owners).column(owner) == (owner,) and any(
            proof.attempt == shown.attempt and owner in proof.votes and _valid_votes(proof, shown, [owner])
            for proof in candidate.certificates.values()
        )

    def double_votes(self) -> dict[str, int]:
        """Who signed two records in one attempt, with their height.

        Only records after the same record are compared: there an honest member votes once an attempt.
        """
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
            raise InvalidRecordError("the record is of another swarm")
        if not set(members) <= set(self.trainers):
            raise InvalidRecordError("the record names members who are no trainers of the job")
        parsed = certificate.decode(proof)
        digest = record.digest(shown)
        known = self._after.setdefault(shown.previous_digest, {})
        candidate = known.setdefault(digest, _Candidate(shown, digest))
        candidate.certificates.setdefault(proof, parsed)
        return candidate

    def _take_step(self, entry: SegmentEntry) -> StepRecord:
        if not 0 <= entry.step < self.steps:
            raise InvalidRecordError(f"the job has no step {entry.step}")
        shown = self._take(entry.record, entry.certificate).record
        if not isinstance(shown, StepRecord) or shown.step != entry.step:
            raise InvalidRecordError(f"the record is not of step {entry.step}")
        return shown

    def _following(self, log: Log | None) -> list[_Following]:
        """What can come next in the log, the best first."""
        found = []
        candidates = self._after.get(log.head if log else NO_DIGEST, {})
        for candidate in candidates.values():
            if isinstance(candidate.record, StepRecord) and candidate.record.result_digest not in self._results:
                continue
            votes, entry = _proved(candidate, log, rivals=len(candidates) > 1)
            takes_over = isinstance(candidate.record, ViewRecord) and candidate.record.takes_over
            if entry is not None:
                found.append(_Following(takes_over, votes, candidate.digest, entry))
        return sorted(found, key=lambda each: each[:3], reverse=True)


class _Verifier:
    """Checks signatures; an auditor signs nothing here."""

    def sign(self, message: bytes) -> bytes:
        raise NotImplementedError("an auditor does not vote")

    def verify(self, peer: str, message: bytes, signature: bytes) -> bool:
        return verify(peer, message, signature, domain=DOMAIN)


_KEYS = _Verifier()


def _proved(candidate: _Candidate, log: Log | None, *, rivals: bool) -> tuple[int, Entry | None]:
    """The most valid votes that any certificate shows, with the entry it makes; (0, None) if none holds.

    Votes matter among rivals only: without any, the first certificate that holds will do.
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
