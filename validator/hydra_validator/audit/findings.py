"""What an audit amounts to: the judgement of every contribution, and who proved to be false."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass

from hydra_validator.audit.certified_log import CertifiedLog, Promise
from hydra_validator.audit.replay import Auditor, Replay, Step, Verdict


@dataclass(frozen=True, slots=True)
class Findings:
    """The replay, and by peer id the worst that each cheat did, in words for people.

    `left_out` counts by peer and leader the steps in which the leader decided without a contribution that it had asked
    for. One left out by a single leader only is slow to it alone, or censored.
    """

    replay: Replay
    offences: Mapping[str, str]
    left_out: Mapping[str, Mapping[str, int]]


def find(auditor: Auditor, log: CertifiedLog, promises: Iterable[Promise]) -> Findings:
    """Judge everything at hand. Pure: every auditor with the same log and promises finds the same."""
    steps = log.chain()
    replay = auditor.judge(steps, log.shown(steps, promises))
    offences = {peer: f"voted for two records at height {height}" for peer, height in log.double_votes().items()}
    for step, owner in replay.false_sums:
        if log.vouched(steps[step], owner):
            offences.setdefault(owner, f"summed falsely in step {step}")
    for (step, peer), judgement in replay.judgements.items():
        if judgement.verdict is Verdict.CONTRADICTED:
            offences.setdefault(peer, f"sent a false gradient in step {step}")
    return Findings(replay, offences, left_out(steps))


def left_out(steps: Iterable[Step]) -> dict[str, dict[str, int]]:
    """How often each peer was left out by each leader."""
    found: dict[str, dict[str, int]] = {}
    for step in steps:
        for peer, ranges in step.ranges.items():
            if ranges and peer not in step.contributors:
                by_leader = found.setdefault(peer, {})
                by_leader[step.leader] = by_leader.get(step.leader, 0) + 1
    return found
