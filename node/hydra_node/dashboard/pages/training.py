"""The list of training jobs, and one job's progress, curves, configuration and audits."""

from __future__ import annotations

from typing import Any

from hydra_node import settlements
from hydra_node.campaigns.documents import FETCH_TIMEOUT, Loaded
from hydra_node.chain.bindings import events
from hydra_node.chain.bindings.structs import Result
from hydra_node.chain.contracts.lifecycle import opening
from hydra_node.curves import SCALE, Curves, StepMetrics
from hydra_node.dashboard.pages.phases import phase_of
from hydra_node.dashboard.snapshot import Snapshot
from hydra_node.jobs.accusation_outcome import outcome_of
from hydra_node.jobs.head import Certification, Head, head_of
from hydra_node.jobs.segments import fetch_segment
from hydra_node.settlements import SettlementDocument
from hydra_node.storage.kubo.client import IpfsClient
from hydra_node.training.config.spec import InvalidSpecError, TrainingSpec, describe_model, parse_published

MAX_JOBS, MAX_TRAINERS = 50, 200
MAX_ROWS = 20
"""Of the latest restarts, accusations and false steps."""
MAX_SEGMENTS = 32
"""Bounds the unsettled segments that are read for a curve."""
_PACE_SEGMENTS = 10  # from which the end of training is extrapolated
_NO_RESULT = SettlementDocument([])


def page(snapshot: Snapshot) -> dict[str, Any]:
    """Return the latest training jobs, and then older ones that local wallets sponsor."""
    jobs, numbers = snapshot.projection.jobs, sorted(snapshot.projection.trainings, reverse=True)
    own = [number for number in numbers[MAX_JOBS:] if snapshot.is_mine(jobs[number].sponsor)]
    return {"jobs": [_row(snapshot, number) for number in numbers[:MAX_JOBS] + own[:MAX_JOBS]]}


def _row(snapshot: Snapshot, number: int) -> dict[str, Any]:
    job, spec = snapshot.projection.jobs[number], _spec(snapshot, number)
    return {
        "number": number,
        **phase_of(snapshot, number),
        "title": spec and describe_model(spec),
        "sponsor": snapshot.name(job.sponsor),
        "reward_wei": str(job.reward),
    }


def details(snapshot: Snapshot, number: int) -> dict[str, Any]:
    """Return the sections of a training job's page."""
    terms, spec, history = snapshot.projection.trainings[number], _spec(snapshot, number), snapshot.history
    result = snapshot.projection.rewards.get(number)
    loaded = _document(snapshot, number, result) if result else Loaded(_NO_RESULT)
    final = audited = loaded.value or _NO_RESULT
    current = snapshot.projection.rounds.get(number)
    if current and current.appeal_end:
        proposed = history.find(events.ResultProposed, job_id=number)[-1].result
        audited = _document(snapshot, number, proposed).value or final
    head = head_of(history, number)
    settled = min(max(0, final.steps), terms.steps)
    unsettled = [each for each in head.certifications if each.first_step >= settled]
    if not loaded.value and not loaded.error:
        unsettled = []  # until the result has arrived, it is unknown which segments are needed
    return {
        "title": spec and describe_model(spec),
        "progress": _progress(snapshot, number, head),
        "curves": _curves(snapshot, final.curves, unsettled, settled, terms.steps),
        "attempts": _attempts(snapshot, head),
        "audits": {
            "final": audited is final,
            "error": loaded.error,
            "false_steps": audited.false_steps[-MAX_ROWS:],
            "trainers": _trainers(snapshot, number, head, audited),
            "accusations": _accusations(snapshot, number),
        },
        "model": final.model[:128],
        "configuration": {
            "rate_wei": str(terms.rate_per_sample),
            "stake_wei": str(terms.stake),
            # A seed exceeds JavaScript's integers.
            "spec": spec and spec.model_dump(mode="json") | {"seed": str(spec.seed)},
        },
    }


def _spec(snapshot: Snapshot, number: int) -> TrainingSpec | None:
    terms = opening(snapshot.history, number).terms
    document = snapshot.document(terms.spec_cid)
    try:
        return parse_published(document, terms.spec_hash) if isinstance(document, bytes) else None
    except InvalidSpecError:
        return None


def _document(snapshot: Snapshot, number: int, result: Result) -> Loaded[SettlementDocument]:
    # A result is not hashable, so it cannot be part of a cache key.
    return snapshot.load(_read_document, number, result.root, result.total, result.evidence_cid)


def _read_document(ipfs: IpfsClient, number: int, root: bytes, total: int, cid: str) -> SettlementDocument:
    return settlements.fetch(ipfs, number, Result(root, total, False, [], cid), FETCH_TIMEOUT)


def _progress(snapshot: Snapshot, number: int, head: Head) -> dict[str, Any]:
    """Count the certified steps, and extrapolate the end of training from the latest moves of the committee."""
    job, terms = snapshot.projection.jobs[number], snapshot.projection.trainings[number]
    progress = {"steps": terms.steps, "certified": head.step, "attempt": head.attempt}
    starts = [(0, each.timestamp) for each in snapshot.history.find(events.Restarted, job_id=number, number=1)]
    certified = snapshot.history.find(events.Certified, job_id=number)
    marks = [*starts, *((each.certificate.step, each.timestamp) for each in certified)][-_PACE_SEGMENTS:]
    is_training = bool(marks) and head.step < terms.steps and not job.ended_at and snapshot.now < job.work_end
    end_at = stalled_at = None
    if is_training:
        (first, start), (last, latest) = marks[0], marks[-1]
        # Validators certify or restart at least once in `stall_seconds`.
        if snapshot.now > latest + 2 * terms.stall_seconds:
            stalled_at = latest
        elif last > first:
            end_at = min(job.work_end, latest + (latest - start) * (terms.steps - last) // (last - first))
    return progress | {"end_at": end_at, "stalled_at": stalled_at}


def _curves(
    snapshot: Snapshot, curves: Curves, unsettled: list[Certification], settled: int, steps: int
) -> dict[str, Any]:
    """Extend the final result's curves with some of the unsettled segments, spread evenly."""
    stride = 1
    while len(unsettled) > stride * MAX_SEGMENTS:
        stride *= 2  # which keeps half of the cached choice
    metrics: list[StepMetrics] = []
    missing = 0
    for certification in unsettled[:-1:stride] + unsettled[-1:]:
        loaded = snapshot.load(_read_metrics, certification)
        metrics += loaded.value or ()
        if loaded.error:
            missing += 1
    curves = curves.extend(metrics, steps)
    series = {name: [(p.step, p.value / SCALE) for p in getattr(curves, name)] for name in Curves.__struct_fields__}
    return {"settled": settled, "missing": missing, **series}


def _read_metrics(ipfs: IpfsClient, certification: Certification) -> list[StepMetrics]:
    return [step.metrics() for step in fetch_segment(ipfs, certification, FETCH_TIMEOUT)]


def _attempts(snapshot: Snapshot, head: Head) -> list[dict[str, Any]]:
    rows = [
        {
            "number": number,
            "step": restart.step,
            "roster": [snapshot.name(account) for account in restart.attempt.roster],
            "expelled": [snapshot.name(account) for account in restart.attempt.expelled],
        }
        for number, restart in enumerate(head.restarts, start=1)
    ]
    return rows[-MAX_ROWS:]


def _accusations(snapshot: Snapshot, number: int) -> list[dict[str, Any]]:
    return [
        {
            "at": accused.timestamp,
            "name": snapshot.name(accused.accuser),
            "account": accused.accuser,
            "outcome": outcome_of(snapshot.history, accused).value,
        }
        for accused in snapshot.history.find(events.Accused, job_id=number)[-MAX_ROWS:]
    ]


def _trainers(snapshot: Snapshot, number: int, head: Head, document: SettlementDocument) -> list[dict[str, Any]]:
    history, rewards, expelled = snapshot.history, document.rewards(), head.expelled
    banned = {event.trainer: event.slashed for event in history.find(events.TrainerBanned, job_id=number)}
    joined = dict.fromkeys(each.trainer for each in history.find(events.TrainerJoined, job_id=number))
    statements = {each.account: each for each in document.trainers}
    trainers = []
    for account in sorted(joined, key=lambda each: each.lower() not in statements)[:MAX_TRAINERS]:
        statement = statements.get(account.lower(), settlements.TrainerStatement(account))
        trainers.append(
            {
                "name": snapshot.name(account),
                "account": account,
                "samples": statement.samples,
                "expelled": account in expelled,
                "offence": statement.offence[:300],
                "earned_wei": str(rewards.get(account.lower(), 0)),
                "slashed_wei": str(banned[account]) if account in banned else None,
            }
        )
    return trainers
