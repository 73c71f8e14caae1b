"""What voters report about a training round, and what follows from their reports. Everything here is pure.

A report holds the outcome of everything that runs the model: the replay of each accusation, and the model's CID. A jury
adopts the outcomes that a quorum has reported, so its ballots need no replay and no state. However slow those are, and
whomever they were shown to, honest jurors cast the same ballot.
"""

from collections import Counter
from collections.abc import Callable, Sequence
from typing import Self, TypeVar

import msgspec

from hydra_node.protocol.jobs.accusations import Judgment
from hydra_node.protocol.jobs.segments import InvalidEvidenceError, decode_canonical
from hydra_validator.committee.judge import MAX_REPORT_BYTES, Inputs

T = TypeVar("T")


class Finding(msgspec.Struct, frozen=True, array_like=True):
    """The `judgment` of an accusation, and whether the step that it refutes `is_certified`."""

    judgment: Judgment = Judgment()
    is_certified: bool = False


class _Encoded(msgspec.Struct, array_like=True):
    """`Holdings` on chain, with pairs, because a canonical map has only text as keys."""

    segments: int
    findings: list[tuple[int, Finding]]
    undelivered: frozenset[int]
    model: str | None


class Holdings(msgspec.Struct, frozen=True):
    """One voter's report. It says nothing about an accusation that the voter had no time or no means to replay.

    Attributes:
        segments: How many of the new segments it holds and finds valid, from the first on.
        findings: What it has found, by the number of the accusation.
        undelivered: The accusations whose file has not arrived, or has broken the sandbox.
        model: None without the state at the round's head. Otherwise the model's CID, or "" in an interim round.
    """

    segments: int = 0
    findings: dict[int, Finding] = {}
    undelivered: frozenset[int] = frozenset()
    model: str | None = None

    def encode(self) -> bytes:
        """Return the report, without its last findings if the contract would refuse it with them."""
        report = _Encoded(self.segments, list(self.findings.items()), self.undelivered, self.model)
        while True:
            data = msgspec.msgpack.encode(report, order="deterministic")
            if len(data) <= MAX_REPORT_BYTES:
                return data
            report.findings.pop()

    @staticmethod
    def decode(data: bytes) -> "Holdings | None":
        """Return a stranger's report, or None if it is malformed."""
        try:
            report = decode_canonical(data, _Encoded)
        except InvalidEvidenceError:
            return None
        return Holdings(report.segments, dict(report.findings), report.undelivered, report.model)

    def upholds(self, number: int) -> bool:
        """Return whether this voter has found that an accusation convicts somebody."""
        return number in self.findings and bool(self.findings[number].judgment.culprits)

    def dismisses(self, number: int) -> bool:
        """Return whether this voter would burn an accusation's bond."""
        return (number in self.findings or number in self.undelivered) and not self.upholds(number)


class Reports:
    """The well-formed reports of one vote, with their weights."""

    def __init__(self, reports: Sequence[tuple[int, Holdings]], quorum: int, *, by_jury: bool) -> None:
        self._reports = reports
        self._quorum = quorum
        self._by_jury = by_jury

    @classmethod
    def of(cls, vote: Inputs) -> Self:
        """Decode the reports of a vote."""
        decoded = [(weight, Holdings.decode(data)) for weight, data in vote.reports]
        return cls([(weight, held) for weight, held in decoded if held is not None], vote.quorum, by_jury=vote.by_jury)

    @property
    def are_binding(self) -> bool:
        """Whether ballots adopt the reported outcomes. Members never do, since their stake backs what they vote for."""
        return self._by_jury and self._has_quorum(lambda _: True)

    def segments(self, certified: int) -> int:
        """Return how many of the newly `certified` segments count: all before the first that a quorum lacks."""
        return sum(map(self._has_segment, range(certified)))

    def hears(self, number: int) -> bool:
        """Return whether the result depends on an accusation's finding."""
        if self.are_binding:
            return self.finding(number) is not None
        return not self._has_quorum(lambda held: not held.upholds(number))

    def dismisses(self, number: int) -> bool:
        """Return whether an accusation loses its bond. One that is neither heard nor dismissed has no effect."""
        return self._has_quorum(lambda held: held.dismisses(number))

    def has_state(self) -> bool:
        """Return whether the state at the head is among the inputs."""
        if self.are_binding:
            return self.model() is not None
        return not self._has_quorum(lambda held: held.model is None)

    def finding(self, number: int) -> Finding | None:
        """Return the finding that a quorum has reported for an accusation, if any."""
        return self._agreed(lambda held: held.findings.get(number))

    def model(self) -> str | None:
        """Return the model that a quorum has reported, if any."""
        return self._agreed(lambda held: held.model)

    def _has_segment(self, index: int) -> bool:
        return not self._has_quorum(lambda held: held.segments <= index)

    def _has_quorum(self, says: Callable[[Holdings], bool]) -> bool:
        return sum(weight for weight, held in self._reports if says(held)) >= self._quorum

    def _agreed(self, value_of: Callable[[Holdings], T | None]) -> T | None:
        support = Counter[bytes]()
        for weight, held in self._reports:
            value = value_of(held)
            key = msgspec.msgpack.encode(value, order="deterministic")
            support[key] += weight
            if support[key] >= self._quorum:  # a quorum is a majority, so no other value can have one
                return value
        return None
