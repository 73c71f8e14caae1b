"""A member's replica of the log: current view, next position and history retained for catch-up."""

import itertools
import math
from collections import deque
from collections.abc import Iterable

import msgspec

from hydra_node.allreduce.core import commit_proof
from hydra_node.allreduce.core import record as records
from hydra_node.allreduce.core.commit_proof import CommitProof, SigningKeys
from hydra_node.allreduce.core.policy import MembershipPolicy
from hydra_node.allreduce.core.record import (
    EPOCH_VIEWS,
    TAKEOVER_ATTEMPT,
    MembershipView,
    Record,
    StepRecord,
    ViewRecord,
)
from hydra_node.allreduce.errors import InvalidRecordError
from hydra_node.allreduce.tensor.vectors import from_bytes, vector_digest

MAX_RETAINED = 1024
CATCH_UP_BYTES = 512 * 1024 * 1024
"""Retention limit that overrides a smaller `history_bytes` while a learner needs the results."""
CATCH_UP_RESULTS = 6
"""Results retained for a learner at any size. A snapshot takes about as long to send as three of them."""
TAKEN_OVER = "taken over"
"""Removal reason for the members that must rejoin after a takeover."""


class Entry(msgspec.Struct, frozen=True):
    """A committed record, its commit proof and its result bytes (empty for a view change)."""

    record: Record
    commit_proof: CommitProof
    result: memoryview = memoryview(b"")


class CommitPoint(msgspec.Struct, frozen=True):
    """The log position just after a committed step or takeover, with the entry that proves it."""

    height: int
    last_digest: bytes
    last: Entry


def is_genesis(record: ViewRecord, swarm: bytes, policy: MembershipPolicy) -> bool:
    """Return whether `record` may begin the swarm's log."""
    view = record.next
    expected = records.genesis(swarm, view.members, view.incarnations, record.attempt, policy.first_step)
    return policy.accepts_founders(view.members) and record == expected


class Log:
    """Hash-chained log of entries, each committed by the view current at its height.

    `height` and `step` are the next to commit, and `head` is the latest record's digest. `view_entries` holds all view
    entries. `genesis`, the digest of the first, distinguishes swarms with the same ID.
    `needed_from` is the lowest height that a learner still needs.

    Views are numbered 1, 2, 3 and so on, unless the `policy` allows a takeover to start a new epoch.
    """

    def __init__(
        self, swarm: bytes, keys: SigningKeys, history_bytes: int, first: Entry, policy: MembershipPolicy
    ) -> None:
        self._swarm = swarm
        self._keys = keys
        self._budget = history_bytes
        self._policy = policy
        self._retained: deque[Entry] = deque()
        self._retained_bytes = 0
        self._commit_points: dict[int, CommitPoint] = {}
        record = first.record
        if not isinstance(record, ViewRecord):
            raise InvalidRecordError("the first log entry must be a view record, got a step record")
        records.check_well_formed(record)
        if not is_genesis(record, swarm, policy):
            raise InvalidRecordError("the first log entry is not a genesis record of this swarm")
        self.view: MembershipView = record.next
        self._check_proof(first)
        self.height = 1
        self.step = record.step
        self.last_digest = records.digest(record)
        self.view_entries: list[Entry] = [first]
        self.genesis = self.last_digest
        self.size = 0
        self.needed_from = math.inf
        self._retain(first)
        self._commit_points[self.step] = CommitPoint(1, self.last_digest, first)

    @property
    def workers(self) -> set[str]:
        """Peers that may have been assigned samples for the next step: all members since the last committed step."""
        workers = set(self.view.members)
        for before, entry in itertools.pairwise(self.view_entries):
            if isinstance(before.record, ViewRecord) and entry.record.step == self.step:
                workers.update(before.record.next.members)
        return workers

    def _check_proof(self, entry: Entry) -> None:
        commit_proof.check(entry.commit_proof, entry.record, self.view, self._keys, self._policy)

    def check_follows(self, record: Record) -> None:
        """Raise InvalidRecordError unless the record extends the log."""
        records.check_well_formed(record)
        if (record.swarm, record.height, record.view) != (self._swarm, self.height, self.view.number):
            raise InvalidRecordError(
                f"unexpected record at height {record.height}, view {record.view}",
                expected=f"height {self.height}, view {self.view.number}",
            )
        if record.previous_digest != self.last_digest or record.step != self.step:
            raise InvalidRecordError(f"record at height {record.height} does not follow the previous record")
        if isinstance(record, ViewRecord):
            self._check_next(record.next)
        else:
            self._check_members(record)

    def _check_members(self, record: StepRecord) -> None:
        if (record.members, record.incarnations) != (self.view.members, self.view.incarnations):
            raise InvalidRecordError(f"members of step {record.step} do not match view {self.view.number}")

    def _check_next(self, view: MembershipView) -> None:
        """Raise InvalidRecordError unless `view` succeeds the current view, or starts an epoch with its founder."""
        if self._policy.allows_takeover and view.epoch > self.view.epoch:
            if view.number != view.epoch * EPOCH_VIEWS or len(view.members) != 1:
                raise InvalidRecordError(f"view {view.number} cannot start an epoch", expected="one founder")
        elif view.number != self.view.number + 1:
            raise InvalidRecordError(f"view {view.number} cannot follow view {self.view.number}")

    def takeover(self, epoch: int, founder: str, incarnation: int) -> ViewRecord:
        """Build the record with which `founder` starts `epoch` at the current head."""
        return ViewRecord(
            swarm=self._swarm,
            height=self.height,
            view=self.view.number,
            attempt=TAKEOVER_ATTEMPT,
            step=self.step,
            next=MembershipView(epoch * EPOCH_VIEWS, (founder,), (incarnation,)),
            removed={peer: TAKEN_OVER for peer in self.view.members if peer != founder},
            previous_digest=self.last_digest,
        )

    def check_committed(self, entry: Entry) -> None:
        """Check all of the next entry but its result; raise InvalidRecordError or InvalidCommitProofError."""
        self.check_follows(entry.record)
        self._check_proof(entry)

    def append(self, entry: Entry) -> None:
        """Validate and append an entry; raise InvalidRecordError or InvalidCommitProofError."""
        self.check_committed(entry)
        self.append_committed(entry)

    def append_committed(self, entry: Entry) -> None:
        """Append an entry that has passed `check_committed`; raise InvalidRecordError if its result is false."""
        record = entry.record
        if isinstance(record, StepRecord):
            result = from_bytes(entry.result) if len(entry.result) == 4 * record.size else None
            if result is None or vector_digest(result) != record.result_digest:
                raise InvalidRecordError(f"result of step {record.step} does not match the digest in its record")
        self.append_checked(entry)

    def append_checked(self, entry: Entry) -> None:
        """Append an entry that the caller has already validated."""
        record = entry.record
        self.height += 1
        self.last_digest = records.digest(record)
        if isinstance(record, ViewRecord):
            self.view = record.next
            self.view_entries.append(entry)
            if record.takes_over:
                self._commit_points[self.step] = CommitPoint(self.height, self.last_digest, entry)
        else:
            self.step += 1
            self.size = record.size
            bare = Entry(record, entry.commit_proof)
            self._commit_points[self.step] = CommitPoint(self.height, self.last_digest, bare)
            self._commit_points.pop(self.step - MAX_RETAINED, None)
        self._retain(entry)

    def since(self, height: int, budget: int) -> list[Entry] | None:
        """Return up to `budget` bytes of entries from `height` (at least one), or None if they were compacted."""
        oldest = self._retained[0]
        # A log restored from a snapshot has the preceding step's commit proof but not its result.
        lacks_result = isinstance(oldest.record, StepRecord) and not oldest.result
        if height < oldest.record.height or (height == oldest.record.height and lacks_result):
            return None
        chosen: list[Entry] = []
        for entry in self._retained:
            if entry.record.height < height:
                continue
            if chosen and budget < len(entry.result):
                break
            budget -= len(entry.result)
            chosen.append(entry)
        return chosen

    def commit_point(self, step: int) -> CommitPoint | None:
        """Return the commit point just before `step`, or None if it was compacted."""
        return self._commit_points.get(step)

    def proof(self, commit_point: CommitPoint) -> list[Entry]:
        """Return a self-contained proof of a commit point: the views up to it, then its last step."""
        views = [entry for entry in self.view_entries if entry.record.height < commit_point.height]
        return views if isinstance(commit_point.last.record, ViewRecord) else [*views, commit_point.last]

    @classmethod
    def from_proof(
        cls, swarm: bytes, keys: SigningKeys, history_bytes: int, proof: Iterable[Entry], policy: MembershipPolicy
    ) -> "Log":
        """Rebuild a log from a snapshot's proof; raise InvalidRecordError or InvalidCommitProofError."""
        entries = iter(proof)
        latest = first = next(entries, None)
        if latest is None:
            raise InvalidRecordError("snapshot proof is empty")
        log = cls(swarm, keys, history_bytes, latest, policy)
        for entry in entries:
            if isinstance(latest.record, StepRecord):
                raise InvalidRecordError(f"snapshot proof contains step {latest.record.step} before its last entry")
            latest = entry
            record = entry.record
            if record.swarm != swarm or record.view != log.view.number or record.height < log.height:
                raise InvalidRecordError(f"snapshot proof is out of sequence at height {record.height}")
            records.check_well_formed(record)
            log._check_proof(entry)
            if isinstance(record, ViewRecord):
                log._check_next(record.next)
                log.view = record.next
                log.view_entries.append(entry)
            else:
                # The head must determine the view, or a member could vote after it again as another incarnation.
                log._check_members(record)
                log.size = record.size
            log.height = record.height + 1
            log.last_digest = records.digest(record)
        last = latest.record
        if latest is not first and isinstance(last, ViewRecord) and not last.takes_over:
            raise InvalidRecordError("snapshot proof must end with a step or a takeover")
        log.step = last.step + 1 if isinstance(last, StepRecord) else last.step
        log._retained.clear()
        log._retain(latest)
        log._commit_points = {log.step: CommitPoint(log.height, log.last_digest, latest)}
        return log

    def _retain(self, entry: Entry) -> None:
        self._retained.append(entry)
        self._retained_bytes += len(entry.result)
        while len(self._retained) > MAX_RETAINED or self._retention_limit() < self._retained_bytes:
            self._retained_bytes -= len(self._retained.popleft().result)

    def _retention_limit(self) -> int:
        """Return the retention limit, in bytes, given the oldest retained entry."""
        oldest = self._retained[0]
        catch_up = max(CATCH_UP_BYTES, CATCH_UP_RESULTS * 4 * self.size)
        needed = catch_up if oldest.record.height >= self.needed_from else 0
        # Always retain the latest result: a peer may have missed only that one.
        return max(self._budget, needed, len(oldest.result))
