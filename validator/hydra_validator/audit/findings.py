"""The result of an audit: verdicts, proven offenses, and the work whose pay must wait."""

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass

from hydra_node.training.journal.journal import record_id
from hydra_validator.audit.certified_log import CertifiedLog, Promise
from hydra_validator.audit.replay import Auditor, Replay, Shown, Step, Verdict
from hydra_validator.audit.sampling import drawn

Key = tuple[int, str]
"""A contribution's step and peer ID."""


@dataclass(frozen=True, slots=True)
class Findings:
    """Everything that a settlement depends on.

    Attributes:
        replay: The verdict on each contribution to a replayed step.
        offences: A description of each cheater's offense, by peer ID.
        left_out: How often each leader excluded a peer's assigned work, by peer ID. This exposes censorship.
        held: Why a contribution is not paid ("pending", "missing", "unposted" or "diverged"), and its samples.
        awaited: Peers that can still earn more by posting or providing evidence.
        missing: Digests of the documents and vectors that the audit needs but does not have.
        undrawn: Contributions that no draw can select any more, with the `record_id` of their step.
        newest_post: Index of the first post that claims the latest claimed step.
    """

    replay: Replay
    offences: Mapping[str, str]
    left_out: Mapping[str, Mapping[str, int]]
    held: Mapping[Key, tuple[str, int]]
    awaited: frozenset[str]
    missing: tuple[bytes, ...]
    undrawn: Mapping[Key, int]
    newest_post: int


def find(auditor: Auditor, log: CertifiedLog, promises: Sequence[Promise]) -> Findings:
    """Judge the available evidence. Auditors with the same evidence get the same findings."""
    steps, replayable, rate = log.certified(), log.chain(), auditor.spec.audit_rate
    shown = log.shown(steps, promises)
    replay = auditor.judge(replayable, shown)
    held = _held(steps, shown, promises, replay, rate, uncertified=log.uncertified(steps, promises))
    # Trainers post in order, so a step before a trainer's latest claim was lost in a crash and will not come.
    posted = {peer: step + 1 for step, peer in sorted(shown)}
    awaited = {
        peer for (step, peer), (why, n) in held.items() if n and (why == "missing" or step >= posted.get(peer, 0))
    }
    missing = [step.result for step in steps[len(replayable) :][:1]]
    missing += [
        steps[n].digests[peer] for (n, peer), each in shown.items() if not each.here and each.needed(n, peer, rate)
    ]
    incomplete = {promise.peer for promise in promises if promise.records is None or promise.steps.stop > len(steps)}
    undrawn = {
        (step, peer): record_id(steps[step].digest)
        for (step, peer), each in shown.items()
        if not (
            peer in incomplete
            or each.candidate
            or each.needed(step, peer, rate)
            or drawn(each.possible_sums, step, "", rate, of="sum")
        )
    }
    confirmed = [step for (step, _), each in shown.items() if each.sums]
    return Findings(
        replay=replay,
        offences=_offences(log, steps, replay),
        left_out=left_out(steps),
        held=held,
        awaited=frozenset(awaited),
        missing=tuple(missing),
        undrawn=undrawn,
        newest_post=_first_claim(promises, steps[max(confirmed)]) if confirmed else -1,
    )


def _first_claim(promises: Sequence[Promise], step: Step) -> int:
    return next(n for n, promise in enumerate(promises) if (promise.records or {}).get(step.step) == step.digest)


def _offences(log: CertifiedLog, steps: Sequence[Step], replay: Replay) -> dict[str, str]:
    offences = {peer: f"voted for two records at height {height}" for peer, height in log.double_votes().items()}
    for step, owner in replay.false_sums:
        if log.vouched(steps[step], owner):
            offences.setdefault(owner, f"signed a false sum in step {step}")
    for (step, peer), judgement in replay.judgements.items():
        if judgement.verdict is Verdict.CONTRADICTED:
            offences.setdefault(peer, f"sent a false gradient in step {step}")
    return offences


def _held(
    steps: Sequence[Step],
    shown: Mapping[Key, Shown],
    promises: Sequence[Promise],
    replay: Replay,
    rate: float,
    *,
    uncertified: Iterable[Promise],
) -> dict[Key, tuple[str, int]]:
    replayed = replay.steps
    # Anyone can claim to have had another state, so that must cost as much as withholding.
    diverged = {(key[1], shown[key].period) for key, j in replay.judgements.items() if j.verdict is Verdict.DIVERGED}
    closed = {(each.peer, each.period) for each in promises if each.closes}
    closed -= {(each.peer, each.period) for each in promises if each.steps.stop > replayed}
    blocked = {
        (peer, each.period)
        for (step, peer), each in shown.items()
        if not (each.here and step < replayed) and each.gradient_drawn(step, peer, rate)
    }
    blocked |= {(each.peer, each.period) for each in uncertified}
    # A missing document also blocks later periods, or its author could choose between two sets of draws for them.
    unread = {each.peer: each.period for each in reversed(promises) if each.records is None}

    def reason(step: int, peer: str) -> str:
        if (each := shown.get((step, peer))) is None:
            return "missing" if peer in unread else "unposted"
        if (peer, each.period) in diverged:
            return "diverged"
        if (peer, each.period) in blocked or (peer in unread and each.period >= unread[peer]):
            return "missing"
        if step >= replayed or (not each.here and each.sums_drawn(step, rate)):
            return "missing"
        return "" if (peer, each.period) in closed else "pending"

    return {
        (step.step, peer): (why, samples)
        for step in steps
        for peer, samples in step.weights.items()
        if (why := reason(step.step, peer))
    }


def left_out(steps: Iterable[Step]) -> dict[str, dict[str, int]]:
    """Count how often each peer was left out by each leader."""
    found: dict[str, dict[str, int]] = {}
    for step in steps:
        for peer, ranges in step.ranges.items():
            if ranges and peer not in step.contributors:
                by_leader = found.setdefault(peer, {})
                by_leader[step.leader] = by_leader.get(step.leader, 0) + 1
    return found
