"""The log of one swarm as one member knows it: which view decides, what comes next, what others may still ask for."""

import itertools
import math
from collections import deque
from collections.abc import Sequence

import msgspec

from hydra_node.collective.errors import InvalidRecordError
from hydra_node.collective.protocol import certificate as certificates
from hydra_node.collective.protocol import record as records
from hydra_node.collective.protocol.certificate import Certificate
from hydra_node.collective.protocol.keys import Keys
from hydra_node.collective.protocol.record import EPOCH_VIEWS, TAKEOVER_ATTEMPT, StepRecord, View, ViewRecord
from hydra_node.collective.protocol.ruling import Rule, no_chain
from hydra_node.collective.tensor.vectors import from_bytes, vector_digest

MAX_KEPT = 1024
NEEDED_BYTES = 512 * 1024 * 1024
"""Results that are kept for somebody who is catching up, where `history_bytes` has no room for them."""
TAKEN_OVER = "taken over"
"""Why members are no longer in the first view of an epoch: until they have joined it."""


class Entry(msgspec.Struct, frozen=True):
    """A committed record, its proof, and the bytes of its result (empty for a view)."""

    record: StepRecord | ViewRecord
    certificate: Certificate
    result: memoryview = memoryview(b"")


class CommitPoint(msgspec.Struct, frozen=True):
    """The place in the log right after a step was committed, or somebody took over, and the proof of that."""

    height: int
    head: bytes
    last: Entry


class Log:
    """Appends only what is certified by the view in force and names the entry before.

    `height` and `step` are the next ones; `head` is the digest of the newest record; `lineage` holds the entries
    that made the views, the first of them signed by all its members. `genesis`, the digest of that first one, tells
    this swarm from another one of the same name. From `needed_from` on somebody who is catching up lacks entries.
    `rule` says which takeovers there were.
    """

    def __init__(self, swarm: bytes, keys: Keys, history_bytes: int, first: Entry, rule: Rule = no_chain) -> None:
        self._swarm = swarm
        self._keys = keys
        self._budget = history_bytes
        self._rule = rule
        self._kept: deque[Entry] = deque()
        self._kept_bytes = 0
        self._borders: dict[int, CommitPoint] = {}
        record = first.record
        if not isinstance(record, ViewRecord):
            raise InvalidRecordError("a log begins with its first view")
        records.check_whole(record)
        if record != records.genesis(swarm, record.next.members, record.next.incarnations, record.attempt):
            raise InvalidRecordError("a log begins with the first view of its swarm")
        certificates.check(first.certificate, record, record.next, keys)
        self.view: View = record.next
        self.height = 1
        self.step = 0
        self.head = records.digest(record)
        self.lineage: list[Entry] = [first]
        self.genesis = self.head
        self.size = 0
        self.needed_from = math.inf
        self._keep(first)
        self._borders[0] = CommitPoint(1, self.head, first)

    @property
    def workers(self) -> set[str]:
        """Who may have been given work for the next step: all who were members since the last one was committed."""
        workers = set(self.view.members)
        for before, entry in itertools.pairwise(self.lineage):
            if isinstance(before.record, ViewRecord) and entry.record.step == self.step:
                workers.update(before.record.next.members)
        return workers

    def check(self, entry: Entry) -> None:
        """Raises InvalidRecordError or InvalidCertificateError unless the entry comes next, is certified and whole."""
        record = entry.record
        self.check_follows(record)
        self._check_proof(entry)
        if isinstance(record, StepRecord):
            result = from_bytes(entry.result) if len(entry.result) == 4 * record.size else None
            if result is None or vector_digest(result) != record.result_digest:
                raise InvalidRecordError(f"the result of step {record.step} is not the one in its record")

    def _check_proof(self, entry: Entry) -> None:
        by_chain = self._rule().by_chain
        certificates.check(entry.certificate, entry.record, self.view, self._keys, by_chain=by_chain)

    def check_follows(self, record: StepRecord | ViewRecord) -> None:
        """Raises InvalidRecordError unless the record fits what was committed so far."""
        records.check_whole(record)
        if (record.swarm, record.height, record.view) != (self._swarm, self.height, self.view.number):
            raise InvalidRecordError(
                f"a record of height {record.height}, view {record.view}",
                expected=f"height {self.height}, view {self.view.number}",
            )
        if record.previous_digest != self.head or record.step != self.step:
            raise InvalidRecordError(f"the record of height {record.height} does not follow the one before")
        if isinstance(record, ViewRecord):
            self._check_next(record.next)
        elif (record.members, record.incarnations) != (self.view.members, self.view.incarnations):
            raise InvalidRecordError(f"step {record.step} names other members than its view")

    def _check_next(self, view: View) -> None:
        """Raises InvalidRecordError unless the view follows the one in force, or begins an epoch that the chain knows.

        Without a chain anybody may begin one: the entry's proof shows that all agreed.
        """
        if view.epoch > self.view.epoch:
            rule = self._rule()
            founder = rule.founder(view.epoch) if rule.by_chain else view.members[0]
            if (view.number, view.members) != (view.epoch * EPOCH_VIEWS, (founder,)):
                raise InvalidRecordError(f"the chain knows nothing of a takeover by {', '.join(view.members)}")
        elif view.number != self.view.number + 1:
            raise InvalidRecordError(f"view {view.number} after view {self.view.number}")

    def takeover(self, epoch: int, founder: str, incarnation: int) -> ViewRecord:
        """The entry by which the founder of an epoch goes on from here."""
        return ViewRecord(
            swarm=self._swarm,
            height=self.height,
            view=self.view.number,
            attempt=TAKEOVER_ATTEMPT,
            step=self.step,
            next=View(epoch * EPOCH_VIEWS, (founder,), (incarnation,)),
            removed={peer: TAKEN_OVER for peer in self.view.members if peer != founder},
            previous_digest=self.head,
        )

    def append(self, entry: Entry) -> None:
        """Takes the next entry; raises InvalidRecordError or InvalidCertificateError."""
        self.check(entry)
        self.append_checked(entry)

    def append_checked(self, entry: Entry) -> None:
        """Takes the next entry, whose proof the caller has checked itself."""
        record = entry.record
        self.height += 1
        self.head = records.digest(record)
        if isinstance(record, ViewRecord):
            self.view = record.next
            self.lineage.append(entry)
            if record.takes_over:
                self._borders[self.step] = CommitPoint(self.height, self.head, entry)
        else:
            self.step += 1
            self.size = record.size
            bare = Entry(record, entry.certificate)
            self._borders[self.step] = CommitPoint(self.height, self.head, bare)
            self._borders.pop(self.step - MAX_KEPT, None)
        self._keep(entry)

    def since(self, height: int, budget: int) -> list[Entry] | None:
        """Kept entries from `height` on, about `budget` bytes of them but at least one; None if they are gone."""
        oldest = self._kept[0]
        # a log that began with a state has the proof of the step before it, but not its result
        if height < oldest.record.height + (isinstance(oldest.record, StepRecord) and not oldest.result):
            return None
        chosen: list[Entry] = []
        for entry in self._kept:
            if entry.record.height < height:
                continue
            if chosen and budget < len(entry.result):
                break
            budget -= len(entry.result)
            chosen.append(entry)
        return chosen

    def border(self, step: int) -> CommitPoint | None:
        """The place in the log where `step` is the next step; None if it is too long ago."""
        return self._borders.get(step)

    def proof(self, border: CommitPoint) -> list[Entry]:
        """What convinces a stranger that the log reaches `border`: its views up to there, then its last step."""
        views = [entry for entry in self.lineage if entry.record.height < border.height]
        return views if isinstance(border.last.record, ViewRecord) else [*views, border.last]

    @classmethod
    def at_border(
        cls, swarm: bytes, keys: Keys, history_bytes: int, proof: Sequence[Entry], rule: Rule = no_chain
    ) -> "Log":
        """The log of someone who was given the state at a border with its proof; raises InvalidRecordError, InvalidCertificateError."""
        if not proof:
            raise InvalidRecordError("a state came without a proof")
        log = cls(swarm, keys, history_bytes, proof[0], rule)
        for entry in proof[1:]:
            record = entry.record
            if record.swarm != swarm or record.view != log.view.number or record.height < log.height:
                raise InvalidRecordError("the views of a proof do not follow each other")
            records.check_whole(record)
            log._check_proof(entry)
            if isinstance(record, ViewRecord):
                log._check_next(record.next)
                log.view = record.next
                log.lineage.append(entry)
            elif entry is not proof[-1]:
                raise InvalidRecordError("a proof names a step before its end")
            else:
                log.size = record.size
            log.height = record.height + 1
            log.head = records.digest(record)
        last = proof[-1].record
        if len(proof) > 1 and isinstance(last, ViewRecord) and not last.takes_over:
            raise InvalidRecordError("a proof must end with a step or a takeover")
        log.step = last.step + isinstance(last, StepRecord)
        log._kept.clear()
        log._keep(proof[-1])
        log._borders = {log.step: CommitPoint(log.height, log.head, proof[-1])}
        return log

    def _keep(self, entry: Entry) -> None:
        self._kept.append(entry)
        self._kept_bytes += len(entry.result)
        while len(self._kept) > MAX_KEPT or self._room() < self._kept_bytes:
            self._kept_bytes -= len(self._kept.popleft().result)

    def _room(self) -> int:
        """How many bytes may be kept, beginning with the oldest entry."""
        oldest = self._kept[0]
        needed = NEEDED_BYTES if oldest.record.height >= self.needed_from else 0
        # the newest result is always kept: somebody may have missed only that one
        return max(self._budget, needed, len(oldest.result))
