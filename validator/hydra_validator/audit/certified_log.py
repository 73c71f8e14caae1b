"""Extend a job's certified log with the records in untrusted segments."""

import contextlib
import math
from bisect import bisect_right
from collections.abc import Collection, Iterable, Iterator, Sequence
from functools import lru_cache
from itertools import accumulate

from msgspec import msgpack, structs

from hydra_node.collective.allreduce import unsigned_shards
from hydra_node.collective.errors import CollectiveError
from hydra_node.collective.protocol import certificate, record
from hydra_node.collective.protocol.keys import DOMAIN
from hydra_node.collective.protocol.log import Entry, Log
from hydra_node.collective.protocol.record import EPOCH_VIEWS, NO_DIGEST, Record, StepRecord, View, ViewRecord
from hydra_node.collective.protocol.ruling import Ruling
from hydra_node.collective.tensor.piece import measure
from hydra_node.collective.tensor.vectors import Vector
from hydra_node.p2p.identity import verify
from hydra_validator.audit.carryover import Branch, Step

MAX_LINEAGE_BYTES = 64 << 20  # of a log's view changes, which every later round carries over
_verify = lru_cache(maxsize=1 << 16)(verify)  # unsettled records are checked again whenever evidence arrives


class _Verifier:
    """Verification-only keys."""

    def sign(self, message: bytes) -> bytes:
        raise NotImplementedError("an auditor does not vote")

    def verify(self, peer: str, message: bytes, signature: bytes) -> bool:
        return _verify(peer, message, signature, domain=DOMAIN)


_KEYS = _Verifier()


def unsigned_sums(made: StepRecord, result: Vector) -> list[str]:
    """Return the owners that did not sign their shard of a step's result."""
    return unsigned_shards(made, measure(result, made.size, norms=False).digests, _KEYS.verify)


class Records:
    """The posted records of a job with `steps` steps that name only its `trainers`, with unverified certificates.

    Attributes:
        timely: The digests of the steps that were posted within their epoch, and of the views just before them.
        attested: The digests of the attested records and their ancestors, with the order in which they became so.
    """

    def __init__(self, trainers: Collection[str], steps: int) -> None:
        self._trainers = frozenset(trainers)
        self._steps = steps
        self._after: dict[bytes, dict[bytes, list[Entry]]] = {}  # by the digests of the parent and of the record
        self._by_digest: dict[bytes, list[Entry]] = {}
        self._unfiltered: dict[bytes, list[Entry]] = {}  # by digest: as trainers accept them, whoever they name
        self._seen: dict[tuple[bytes, bytes], Entry] = {}
        self._voters: dict[bytes, set[str]] = {}
        self.timely: set[bytes] = set()
        self.attested: dict[bytes, int] = {}

    def add(self, raw: bytes, proof: bytes) -> Entry:
        """Add and return a record with its certificate. Raises CollectiveError if either is malformed."""
        if (raw, proof) not in self._seen:
            made, parsed = record.decode(raw), certificate.decode(proof)
            votes = {peer: vote for peer, vote in parsed.votes.items() if peer in self._trainers}
            self._seen[raw, proof] = entry = Entry(made, structs.replace(parsed, votes=votes))
            variants = [entry] if votes == parsed.votes else [entry, Entry(made, parsed)]
            self._unfiltered.setdefault(record.digest(made), []).extend(variants)
            members = made.next.members if isinstance(made, ViewRecord) else (*made.members, *made.ranges)
            if made.step < self._steps and self._trainers.issuperset(members):
                self._voters.clear()
                rivals = self._after.setdefault(made.previous_digest, {})
                rivals.setdefault(record.digest(made), []).append(entry)
                self._by_digest[record.digest(made)] = rivals[record.digest(made)]
        return self._seen[raw, proof]

    def mark_timely(self, made: StepRecord, attested: int | None) -> None:
        """Record that a step was posted within its epoch. Call this in ascending order of `attested`."""
        for digest, ancestor in self._ancestry(made):
            if digest in self.timely or (isinstance(ancestor, StepRecord) and ancestor.step < made.step):
                break
            self.timely.add(digest)
        for digest, _ in self._ancestry(made):
            if attested is None or digest in self.attested:
                break
            self.attested[digest] = attested

    def extend(self, branch: Branch) -> list[Entry]:
        """Return the certified entries after `branch`, up to the first missing one.

        At a fork, the record that was attested first wins, then a timely one of the earliest epoch, then a takeover,
        then a record that the swarm has extended, then the one with more votes, then the higher digest.
        The log also ends before the view change that exceeds MAX_LINEAGE_BYTES.
        """
        entries = self._extend(branch)
        totals = list(accumulate(map(_lineage_bytes, (*branch.proof, *entries))))[len(branch.proof) :]
        return entries[: bisect_right(totals, MAX_LINEAGE_BYTES)]

    def _extend(self, branch: Branch) -> list[Entry]:
        if branch.proof:
            return list(self._grow(_open(branch, branch.proof)))
        logs = ([log.lineage[0], *self._grow(log)] for log in self._beginnings(branch))
        return max(logs, key=lambda each: (self._priority(record.digest(each[0].record)), len(each)), default=[])

    def path(self, branch: Branch, made: Record) -> list[Entry] | None:
        """Return the certified entries that lead from `branch` toward a record, or None if it forks earlier.

        They include whatever an honest trainer would have accepted, even if the log cannot.
        """
        tip = branch.proof[-1].record if branch.proof else None
        end, digest = record.digest(tip) if tip else NO_DIGEST, record.digest(made)
        ancestors = Records(self._trainers, self._steps)
        while digest != end and digest in self._unfiltered:
            made = self._unfiltered[digest][0].record
            passed = tip and (made.height <= tip.height or epoch_of(made) < epoch_of(tip))
            if passed or made.swarm != branch.swarm:
                return None
            ancestors._after[made.previous_digest], digest = {digest: self._unfiltered[digest]}, made.previous_digest
        return ancestors._extend(branch)

    def forks_before(self, branch: Branch) -> bool:
        """Return whether the swarm has started over, or was taken over at a point before the end of `branch`."""
        if not branch.proof:
            return False
        log = _open(branch, branch.proof)
        return any(_restarted(branch.proof[0].record, other.view) for other in self._beginnings(branch)) or any(
            isinstance(made, ViewRecord)
            and made.takes_over
            and made.swarm == branch.swarm
            and made.height < log.height
            and log.view.epoch < made.next.epoch <= len(branch.founders)
            and branch.founders[made.next.epoch - 1] in self.voters(made)
            for made in (entries[0].record for entries in self._by_digest.values())
        )

    def voters(self, made: Record) -> set[str]:
        """Return the peers that provably voted for a record."""
        if (digest := record.digest(made)) not in self._voters:
            entries = self._after.get(made.previous_digest, {}).get(digest, ())
            self._voters[digest] = {peer for each in entries for peer in _voters(each)}
        return self._voters[digest]

    def double_votes(self, branch: Branch) -> Iterator[tuple[str, int, tuple[str, ...]]]:
        """Yield the peer, height and view members (empty if unknown) of two votes with the same parent and attempt."""
        signed: dict[tuple[str, int, int, int, bytes], dict[bytes, Record]] = {}
        forks = (rivals for parent, rivals in self._after.items() if parent != NO_DIGEST and len(rivals) > 1)
        for entry in (entry for rivals in forks for entries in rivals.values() for entry in entries):
            made = entry.record
            # A founder that crashes may start another epoch from the same record.
            takeover = isinstance(made, ViewRecord) and made.takes_over
            for peer in _voters(entry) if made.swarm == branch.swarm and not takeover else ():
                ballot = (peer, made.height, made.view, entry.certificate.attempt, made.previous_digest)
                signed.setdefault(ballot, {})[record.digest(made)] = made
        known = self._by_digest | {record.digest(entry.record): [entry] for entry in branch.proof}
        for (peer, height, _, _, parent), votes in signed.items():
            if len(votes) > 1:
                # A view record names only the next view, so its voters follow from its parent.
                steps = (made.members for made in votes.values() if isinstance(made, StepRecord))
                yield peer, height, _view_after(known[parent][0].record).members if parent in known else next(steps, ())

    def _beginnings(self, branch: Branch) -> list[Log]:
        logs = {}
        for digest, entries in sorted(self._after.get(NO_DIGEST, {}).items()):
            for entry in entries:
                with contextlib.suppress(CollectiveError):  # anyone can post an invalid record
                    logs[digest] = _open(branch, [entry])
        return list(logs.values())

    def _ancestry(self, made: Record) -> Iterator[tuple[bytes, Record]]:
        """Yield a record and its known ancestors. It may be uncertified and name any parent, hence the checks."""
        digest = record.digest(made)
        while digest in self._by_digest:
            parent = self._by_digest[digest][0].record
            if parent.swarm != made.swarm or parent.step > made.step or parent.view > made.view:
                return
            yield digest, (made := parent)
            digest = made.previous_digest

    def _grow(self, log: Log) -> Iterator[Entry]:
        while valid := [e for rivals in self._after.get(log.head, {}).values() for e in _first_valid(log, rivals)]:
            entry = max(valid, key=lambda each: self._rank(log, each.record)) if len(valid) > 1 else valid[0]
            log.append_checked(entry)
            yield entry

    def _priority(self, digest: bytes) -> float:
        return -self.attested.get(digest, math.inf)

    def _rank(self, log: Log, made: Record) -> tuple[float, bool, int, bool, int, bytes]:
        digest, epoch = record.digest(made), _view_after(made).epoch
        timely, votes = digest in self.timely, len(self.voters(made).intersection(log.view.members))
        return self._priority(digest), timely, -epoch if timely else epoch, self._is_extended(made), votes, digest

    def _is_extended(self, made: Record) -> bool:
        view = _view_after(made)
        children = (entries[0].record for entries in self._after.get(record.digest(made), {}).values())
        return any(len(self.voters(child).intersection(view.members)) >= view.majority for child in children)


def advanced(branch: Branch, entries: Sequence[Entry], steps: int) -> Branch:
    """Return the position after the first `steps` steps among the `entries` that extend `branch`."""
    if not steps:
        return branch
    last = [index for index, entry in enumerate(entries) if isinstance(entry.record, StepRecord)][steps - 1]
    views = [entry for entry in (*branch.proof, *entries[:last]) if isinstance(entry.record, ViewRecord)]
    return structs.replace(branch, proof=(*views, entries[last]))


def is_certified(branch: Branch, views: Iterable[Entry], entry: Entry) -> bool:
    """Return whether `views` lead from the anchored view of `branch` to one that certified the entry."""
    by_number = {
        each.record.next.number: each for each in (*branch.proof, *views) if isinstance(each.record, ViewRecord)
    }
    proof = [entry]
    while view := by_number.pop(proof[-1].record.view, None):
        proof.append(view)
    try:
        _open(branch, proof[::-1])
    except CollectiveError:
        return False
    return True


def epoch_of(made: Record) -> int:
    return made.view // EPOCH_VIEWS


def steps_of(entries: Iterable[Entry]) -> list[Step]:
    """Return the steps among certified entries, ready to be audited."""
    return [step_of(entry.record) for entry in entries if isinstance(entry.record, StepRecord)]


def step_of(made: StepRecord) -> Step:
    columns = zip(made.contributors, made.contribution_digests, made.samples, strict=True)
    signers = record.validly_signed(made, _KEYS.verify)
    signed = {peer: digest for peer, digest, samples in columns if samples and peer in signers}
    return Step(made, record.digest(made), signed, list(signed))


def _lineage_bytes(entry: Entry) -> int:
    return len(msgpack.encode(entry)) if isinstance(entry.record, ViewRecord) else 0


def _view_after(made: Record) -> View:
    return made.next if isinstance(made, ViewRecord) else View(made.view, made.members, made.incarnations)


def _restarted(genesis: Record, other: View) -> bool:
    """Return whether at least half of the first view has a later incarnation in `other`, unlike in an old genesis."""
    first = _view_after(genesis)
    later = sum((other.incarnation(peer) or 0) > (first.incarnation(peer) or 0) for peer in first.members)
    return 2 * later >= len(first.members)


def _open(branch: Branch, proof: Sequence[Entry]) -> Log:
    ruling = Ruling(branch.founders, anchor=frozenset(branch.anchor), first_step=branch.first_step)
    return Log.from_proof(branch.swarm, _KEYS, 0, proof, lambda: ruling)


def _first_valid(log: Log, entries: Iterable[Entry]) -> list[Entry]:
    for entry in entries:
        with contextlib.suppress(CollectiveError):  # another trainer may have posted a valid certificate
            log.check_follows(entry.record)
            certificate.check(entry.certificate, entry.record, log.view, _KEYS)
            return [entry]
    return []


def _voters(entry: Entry) -> list[str]:
    made, proof = entry.record, entry.certificate
    message = certificate.ballot(made.swarm, made.view, made.height, proof.attempt, record.digest(made))
    return [peer for peer, signature in proof.votes.items() if _KEYS.verify(peer, message, signature)]
