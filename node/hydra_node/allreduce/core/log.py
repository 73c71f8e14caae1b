"""A peer's copy of the swarm's replicated log, in which each entry is a training step or a change of members."""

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
"""The most log entries that a peer keeps in memory for others that lag behind."""
CATCH_UP_BYTES = 512 * 1024 * 1024
"""The bytes of step results that a peer keeps while another catches up from it, even if `history_bytes` is less."""
CATCH_UP_RESULTS = 6
"""The number of averaged gradients that the log can keep for a peer that is catching up, however large they are.

They must cover the steps that pass while the peer downloads a snapshot of the training state, which takes as long as
downloading about three gradients.
"""
TAKEN_OVER = "taken over"
"""The reason that the log gives for removing the other members when one restarts a swarm that has lost its majority."""


class Entry(msgspec.Struct, frozen=True):
    """One entry of the swarm's log: a committed record, the votes that prove it, and the step's averaged gradient.

    `result` holds that gradient as float32 bytes. It is empty for a change of members, and where only the proof is
    needed.
    """

    record: Record
    commit_proof: CommitProof
    result: memoryview = memoryview(b"")


class CommitPoint(msgspec.Struct, frozen=True):
    """A log position at which the training state can be copied: just after a step, a founding or a takeover.

    Attributes:
        height: The number of entries before this position.
        last_digest: The digest of the last of those records.
        last: That entry, whose votes prove the position.
    """

    height: int
    last_digest: bytes
    last: Entry


def is_genesis(record: ViewRecord, swarm: bytes, policy: MembershipPolicy) -> bool:
    """Return whether `record` is a valid first record of the swarm's log, with founders that the `policy` accepts."""
    view = record.next
    expected = records.genesis(swarm, view.members, view.incarnations, record.attempt, policy.first_step)
    return policy.accepts_founders(view.members) and record == expected


class Log:
    """A peer's copy of the swarm's hash-chained log of training steps and changes of members.

    Each entry is committed by the votes of the *view*, the list of members, that is in force at its position. Views are
    numbered 1, 2, 3 and so on, unless the `policy` lets one member take over a swarm that has lost its majority, which
    starts a new *epoch* of view numbers. Only recent entries are retained with their results.

    Attributes:
        view: The current members.
        height: The index of the next entry.
        step: The number of the next training step.
        last_digest: The digest of the latest record.
        view_entries: All entries that changed the members, beginning with the first entry of the log.
        genesis: The digest of the first record, which distinguishes swarms with the same ID.
        size: The number of elements in the latest step's result, or 0 before the first step.
        needed_from: The lowest height that a peer which is catching up still needs.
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
        """The IDs of the peers to which the next step may assign samples.

        These are the current members, and the peers that were members at any time since the last committed step.
        """
        workers = set(self.view.members)
        for before, entry in itertools.pairwise(self.view_entries):
            if isinstance(before.record, ViewRecord) and entry.record.step == self.step:
                workers.update(before.record.next.members)
        return workers

    def _check_proof(self, entry: Entry) -> None:
        commit_proof.check(entry.commit_proof, entry.record, self.view, self._keys, self._policy)

    def check_follows(self, record: Record) -> None:
        """Raise InvalidRecordError unless `record` is well formed and can be the next one in this log."""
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
        """Build the record with which `founder` alone continues a swarm that has lost its majority.

        The record follows this log's last one, removes all other members, and starts `epoch`, in which old votes do not
        count.
        """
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
        """Check that an entry follows this log and has the votes that commit it. Its result is not checked.

        Raises:
            InvalidRecordError: The record is malformed, or does not follow.
            InvalidCommitProofError: The votes do not commit it.
        """
        self.check_follows(entry.record)
        self._check_proof(entry)

    def append(self, entry: Entry) -> None:
        """Check an entry's record, votes and result, and append it.

        Raises InvalidRecordError or InvalidCommitProofError.
        """
        self.check_committed(entry)
        self.append_committed(entry)

    def append_committed(self, entry: Entry) -> None:
        """Append an entry that has passed `check_committed`.

        Raises InvalidRecordError if its result has another digest.
        """
        record = entry.record
        if isinstance(record, StepRecord):
            result = from_bytes(entry.result) if len(entry.result) == 4 * record.size else None
            if result is None or vector_digest(result) != record.result_digest:
                raise InvalidRecordError(f"result of step {record.step} does not match the digest in its record")
        self.append_checked(entry)

    def append_checked(self, entry: Entry) -> None:
        """Append an entry without any check, because the caller has validated its record, votes and result."""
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
            # Commit points outlive the retained results, so they must not keep a result in memory.
            bare = Entry(record, entry.commit_proof)
            self._commit_points[self.step] = CommitPoint(self.height, self.last_digest, bare)
            self._commit_points.pop(self.step - MAX_RETAINED, None)
        self._retain(entry)

    def since(self, height: int, budget: int) -> list[Entry] | None:
        """Return the entries from index `height` on, or None if they are no longer retained.

        Their results have at most `budget` bytes together, but the first entry is returned whatever its size.
        """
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
        """Return the log position that matches the training state before `step`, or None if it is too old."""
        return self._commit_points.get(step)

    def proof(self, commit_point: CommitPoint) -> list[Entry]:
        """Return the entries that prove a log position to a stranger: all changes of members, then the last step."""
        views = [entry for entry in self.view_entries if entry.record.height < commit_point.height]
        return views if isinstance(commit_point.last.record, ViewRecord) else [*views, commit_point.last]

    @classmethod
    def from_proof(
        cls, swarm: bytes, keys: SigningKeys, history_bytes: int, proof: Iterable[Entry], policy: MembershipPolicy
    ) -> Log:
        """Verify the entries that `Log.proof` returned on another peer, and return a log that continues after them.

        This lets a peer start from a snapshot of the training state without the steps before it.

        Raises:
            InvalidRecordError: An entry is malformed or out of sequence.
            InvalidCommitProofError: An entry lacks the votes that commit it.
        """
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
                # The last record must determine the view, or a member could vote after it again as another incarnation.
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
