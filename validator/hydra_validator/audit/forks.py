"""Find the steps that were certified on two branches, either of which may be a copy of the other's gradients."""

from collections.abc import Sequence
from typing import NamedTuple

from hydra_node.collective.protocol import record
from hydra_node.collective.protocol.log import Entry
from hydra_node.collective.protocol.record import StepRecord
from hydra_validator.audit.carryover import Branch
from hydra_validator.audit.certified_log import Records, epoch_of, is_certified
from hydra_validator.audit.evidence import Evidence


class Fork(NamedTuple):
    """The first contested step, and the members that voted on both branches without restarting in between."""

    step: int
    equivocators: set[str]


def find_fork(start: Branch, entries: Sequence[Entry], evidence: Evidence) -> Fork | None:
    """Return where a posted rival contests the `entries` that extend `start`, if anywhere.

    A rival counts only if its parent is a rival too, because one Byzantine member can have a single one certified.
    """
    records, forks = evidence.records, []
    known = {record.digest(entry.record) for entry in (*start.proof, *entries)}
    ours = {entry.record.step: entry.record for entry in entries if isinstance(entry.record, StepRecord)}
    for segment in evidence.segments:
        off_log = (each for digest, each in segment.entries.items() if digest not in known)
        overlap = (each for each in off_log if each.record.swarm == start.swarm and each.record.step in ours)
        rivals = [each for each in overlap if not _prevails(records, ours[each.record.step], each.record)]
        if not rivals or (last := rivals[-1].record).previous_digest in known:
            continue
        if is_certified(start, segment.views, Entry(last, rivals[-1].certificate)):
            forks.append(Fork(rivals[0].record.step, _equivocators(records, ours[last.step], last)))
    return min(forks, key=lambda each: each.step, default=None)


def _prevails(records: Records, ours: StepRecord, rival: StepRecord) -> bool:
    """Return whether `ours` was attested, or the order of epochs and posts shows that it is the original."""
    if record.digest(ours) in records.attested:
        return True
    if epoch_of(ours) < epoch_of(rival):
        return record.digest(ours) in records.timely
    return epoch_of(ours) > epoch_of(rival) and record.digest(rival) not in records.timely


def _equivocators(records: Records, ours: StepRecord, rival: StepRecord) -> set[str]:
    processes = (set(zip(made.members, made.incarnations, strict=False)) for made in (ours, rival))
    stayed = {peer for peer, _ in set.intersection(*processes) if epoch_of(ours) == epoch_of(rival)}
    return stayed & records.voters(ours) & records.voters(rival)
