"""Extend a job's certified log with the records in untrusted segments."""

import contextlib
from collections import Counter
from collections.abc import Collection, Iterable, Iterator, Sequence
from functools import lru_cache

from msgspec import structs

from hydra_node.collective.errors import CollectiveError
from hydra_node.collective.protocol import certificate, record
from hydra_node.collective.protocol.keys import DOMAIN
from hydra_node.collective.protocol.log import Entry, Log
from hydra_node.collective.protocol.record import EPOCH_VIEWS, NO_DIGEST, Record, StepRecord, View, ViewRecord
from hydra_node.collective.protocol.ruling import Ruling
from hydra_node.collective.tensor.sharding import layout
from hydra_node.p2p.identity import verify
from hydra_validator.audit.carryover import Branch, Step

_verify = lru_cache(maxsize=1 << 16)(verify)  # unsettled records are checked again whenever evidence arrives


class _Verifier:
    """Verification-only keys."""

    def sign(self, message: bytes) -> bytes:
        raise NotImplementedError("an auditor does not vote")

    def verify(self, peer: str, message: bytes, signature: bytes) -> bool:
        return _verify(peer, message, signature, domain=DOMAIN)


_KEYS = _Verifier()


class Records:
    """The posted records of a job with `steps` steps that name only its `trainers`, with unverified certificates."""

    def __init__(self, trainers: Collection[str], steps: int) -> None:
        self._trainers = frozenset(trainers)
        self._steps = steps
        self._after: dict[bytes, dict[bytes, list[Entry]]] = {}  # by the digests of the parent and of the record
        self._by_digest: dict[bytes, list[Entry]] = {}
        self._seen: dict[tuple[bytes, bytes], Record] = {}

    def add(self, raw: bytes, proof: bytes) -> Record:
        """Add and return a record. Raises CollectiveError if it or its certificate is malformed."""
        if (raw, proof) not in self._seen:
            made, parsed = record.decode(raw), certificate.decode(proof)
            members = made.next.members if isinstance(made, ViewRecord) else (*made.members, *made.ranges)
            if made.step < self._steps and self._trainers.issuperset(members):
                votes = {peer: vote for peer, vote in parsed.votes.items() if peer in self._trainers}
                rivals = self._after.setdefault(made.previous_digest, {})
                rivals.setdefault(record.digest(made), []).append(Entry(made, structs.replace(parsed, votes=votes)))
                self._by_digest[record.digest(made)] = rivals[record.digest(made)]
            self._seen[raw, proof] = made
        return self._seen[raw, proof]

    def extend(self, branch: Branch) -> list[Entry]:
        """Return the certified entries after `branch`, up to the first missing one or a `conflict`.

        At a fork, a takeover recorded on chain wins, then the record that the swarm has extended, then the one with
        more votes, then the higher digest. An anchored view that lost its state starts over, so the longest log wins
        until a step is verified.
        """
        if branch.proof:
            return list(self._grow(_open(branch, branch.proof)))
        return max(([log.lineage[0], *self._grow(log)] for log in self._beginnings(branch)), key=len, default=[])

    def conflict(self, branch: Branch, entries: Sequence[Entry]) -> set[str]:
        """Return the peers that voted for two rivals after the extension `entries`, if the swarm has extended both.

        Only Byzantine voters can cause this. Either branch may be a copy of the other's gradients, so neither counts.
        """
        if not (proof := branch.proof or entries[:1]):
            return set()
        log = _open(branch, proof)
        for entry in entries if branch.proof else entries[1:]:
            log.append_checked(entry)
        votes = Counter(peer for entry in self._candidates(log) for peer in self.voters(entry.record))
        return {peer for peer, count in votes.items() if count > 1}

    def path(self, branch: Branch, made: Record) -> list[Entry] | None:
        """Return the certified entries that lead from `branch` toward a record, or None if it forks earlier."""
        tip = branch.proof[-1].record if branch.proof else None
        end, digest = record.digest(tip) if tip else NO_DIGEST, record.digest(made)
        ancestors = Records(self._trainers, self._steps)
        while digest != end and digest in self._by_digest:
            made = self._by_digest[digest][0].record
            passed = tip and (made.height <= tip.height or made.view // EPOCH_VIEWS < tip.view // EPOCH_VIEWS)
            if passed or made.swarm != branch.swarm:
                return None
            ancestors._after[made.previous_digest], digest = {digest: self._by_digest[digest]}, made.previous_digest
        return ancestors.extend(branch)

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
            for made in self._seen.values()
        )

    def voters(self, made: Record, attempt: int | None = None) -> set[str]:
        """Return the peers that provably voted for a record, in any attempt or the given one."""
        entries = self._after.get(made.previous_digest, {}).get(record.digest(made), ())
        return {peer for each in entries if attempt in {None, each.certificate.attempt} for peer in _voters(each)}

    def accountable(self, made: StepRecord) -> tuple[str, ...]:
        """Return the owners that summed a shard alone and voted for it in that attempt, so nobody else supplied it."""
        shards, voters = layout(made.members, made.owners), self.voters(made, made.attempt)
        return tuple(owner for owner in made.owners if owner in voters and shards.column(owner) == (owner,))

    def double_votes(self, branch: Branch) -> Iterator[tuple[str, int, tuple[str, ...]]]:
        """Yield the peer, height and view members (empty if unknown) of two votes with the same parent and attempt."""
        signed: dict[tuple[str, int, int, int, bytes], dict[bytes, Record]] = {}
        forks = (rivals for parent, rivals in self._after.items() if parent != NO_DIGEST and len(rivals) > 1)
        for entry in (entry for rivals in forks for entries in rivals.values() for entry in entries):
            made = entry.record
            for peer in _voters(entry) if made.swarm == branch.swarm else ():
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

    def _grow(self, log: Log) -> Iterator[Entry]:
        while len(candidates := self._candidates(log)) == 1:
            log.append_checked(candidates[0])
            yield candidates[0]

    def _candidates(self, log: Log) -> list[Entry]:
        """Return the log's next entry, if any, or all that conflict."""
        valid = [entry for rivals in self._after.get(log.head, {}).values() for entry in _first_valid(log, rivals)]
        if len(valid) <= 1:
            return valid
        best = max(valid, key=lambda each: self._rank(log, each.record))
        extended = [entry for entry in valid if self._is_extended(entry.record)]
        return [best] if _view_after(best.record).epoch > log.view.epoch or not extended else extended

    def _rank(self, log: Log, made: Record) -> tuple[int, int, bytes]:
        return _view_after(made).epoch, len(self.voters(made).intersection(log.view.members)), record.digest(made)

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


def steps_of(entries: Iterable[Entry]) -> list[Step]:
    """Return the steps among certified entries, ready to be audited."""
    return [step_of(entry.record) for entry in entries if isinstance(entry.record, StepRecord)]


def step_of(made: StepRecord) -> Step:
    columns = zip(record.signed_by_contributors(made), made.contribution_digests, made.samples, strict=True)
    signed = {each[0]: digest for each, digest, samples in columns if samples and _KEYS.verify(*each)}
    return Step(made, record.digest(made), signed, list(signed))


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
