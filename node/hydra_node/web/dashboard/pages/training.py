"""A training job's row in the overview, and its progress, curves, configuration and audits.

Pages count steps as users do. With local steps, each step on chain stands for `inner_steps` of them.
"""

from __future__ import annotations

import math
from typing import Any

from hydra_node.chain.bindings import events
from hydra_node.chain.bindings.structs import Result
from hydra_node.chain.contracts.lifecycle import opening
from hydra_node.compute.spec import InvalidSpecError, TrainingSpec, describe_model, job_title, parse_published
from hydra_node.ipfs.kubo.client import IpfsClient
from hydra_node.protocol import settlements
from hydra_node.protocol.campaigns.documents import FETCH_TIMEOUT, Loaded
from hydra_node.protocol.curves import SCALE, Curves
from hydra_node.protocol.jobs.head import Head, head_of
from hydra_node.protocol.settlements import SettlementDocument
from hydra_node.web.dashboard.pages import segments
from hydra_node.web.dashboard.pages.phases import phase_of
from hydra_node.web.dashboard.pages.timeline import timeline
from hydra_node.web.dashboard.snapshot import Snapshot

MAX_TRAINERS = 200
MAX_FALSE_STEPS = 20
PAGE_SEGMENTS, ROW_SEGMENTS = 32, 4
"""Bound the segments that are read for a job's page, and for its row in the overview."""
ROW_POINTS = 40
_PACE_SEGMENTS = 10  # from which the end of training is extrapolated
_NO_RESULT = SettlementDocument([])


def row(snapshot: Snapshot, number: int) -> dict[str, Any]:
    """Return a job's title, progress, spend and a coarse version of its curves."""
    job = snapshot.projection.jobs[number]
    spec = spec_of(snapshot, number)
    head = head_of(snapshot.history, number)
    loaded = _final_document(snapshot, number)
    final = loaded.value or _NO_RESULT
    unsettled = [each for each in head.certifications if each.first_step >= final.steps]
    if not loaded.value and not loaded.error:
        unsettled = []  # until the result has arrived, it is unknown which segments are needed
    sampled = segments.sample(snapshot, unsettled, ROW_SEGMENTS)
    curves = _curves(final, sampled, snapshot.projection.trainings[number].steps, _inner_steps(spec))
    return {
        "number": number,
        **phase_of(snapshot, number),
        **_headline(snapshot, number, spec, head),
        "sponsor": snapshot.name(job.sponsor),
        "curves": {name: _thinned(points) for name, points in curves.items()},
    }


def details(snapshot: Snapshot, number: int) -> dict[str, Any]:
    """Return the sections of a training job's page."""
    terms = snapshot.projection.trainings[number]
    spec = spec_of(snapshot, number)
    inner_steps = _inner_steps(spec)
    loaded = _final_document(snapshot, number)
    final = audited = loaded.value or _NO_RESULT
    current = snapshot.projection.rounds.get(number)
    if current and current.appeal_end:
        proposed = snapshot.history.find(events.ResultProposed, job_id=number)[-1].result
        audited = _document(snapshot, number, proposed).value or final
    head = head_of(snapshot.history, number)
    sampled = segments.sample(snapshot, head.certifications, PAGE_SEGMENTS)
    return {
        **_headline(snapshot, number, spec, head),
        "curves": _curves(final, sampled, terms.steps, inner_steps),
        "timeline": timeline(snapshot, number, sampled, inner_steps),
        "segments": {"read": len(sampled), "certified": len(head.certifications)},
        "audits": {
            "final": audited is final,
            "error": loaded.error,
            "settled": min(max(0, final.steps), terms.steps) * inner_steps,
            "false_steps": [step * inner_steps for step in audited.false_steps[-MAX_FALSE_STEPS:]],
            "trainers": _trainers(snapshot, number, head, audited),
        },
        "model": final.model[:128],
        "configuration": {
            "rate_wei": str(terms.rate_per_sample),
            "stake_wei": str(terms.stake),
            # A seed exceeds JavaScript's integers.
            "spec": spec and spec.model_dump(mode="json") | {"seed": str(spec.seed)},
        },
    }


def _headline(snapshot: Snapshot, number: int, spec: TrainingSpec | None, head: Head) -> dict[str, Any]:
    return {
        "title": spec and job_title(spec),
        "description": spec and describe_model(spec),
        "progress": _progress(snapshot, number, head, _inner_steps(spec)),
        "reward_wei": str(snapshot.projection.jobs[number].reward),
        "spent_wei": str(_spent(snapshot, number, spec, head)),
    }


def _spent(snapshot: Snapshot, number: int, spec: TrainingSpec | None, head: Head) -> int:
    """Return a job's pay and fees in wei. Until it ends, every certified step counts as a full batch."""
    job = snapshot.projection.jobs[number]
    if job.ended_at:
        return job.reward - snapshot.history.find(events.JobEnded, job_id=number)[0].refund
    if not head.step:
        return 0
    result = snapshot.projection.rewards.get(number)
    pay = result.total if result else 0
    if spec:
        pay = head.step * spec.global_batch * snapshot.projection.trainings[number].rate_per_sample
    return min(job.reward, pay + job.validator_fee)


def _inner_steps(spec: TrainingSpec | None) -> int:
    return spec.inner_steps if spec else 1


def spec_of(snapshot: Snapshot, number: int) -> TrainingSpec | None:
    """Return a job's spec, or None if it is unavailable or invalid."""
    terms = opening(snapshot.history, number).terms
    document = snapshot.document(terms.spec_cid)
    try:
        return parse_published(document, terms.spec_hash) if isinstance(document, bytes) else None
    except InvalidSpecError:
        return None


def _final_document(snapshot: Snapshot, number: int) -> Loaded[SettlementDocument]:
    result = snapshot.projection.rewards.get(number)
    return _document(snapshot, number, result) if result else Loaded(_NO_RESULT)


def _document(snapshot: Snapshot, number: int, result: Result) -> Loaded[SettlementDocument]:
    # A result is not hashable, so it cannot be part of a cache key.
    return snapshot.load(_read_document, number, result.root, result.total, result.evidence_cid)


def _read_document(ipfs: IpfsClient, number: int, root: bytes, total: int, cid: str) -> SettlementDocument:
    return settlements.fetch(ipfs, number, Result(root, total, False, [], cid), FETCH_TIMEOUT)


def _progress(snapshot: Snapshot, number: int, head: Head, inner_steps: int) -> dict[str, Any]:
    """Count the certified steps, and extrapolate the end of training from the latest moves of the committee."""
    job, terms = snapshot.projection.jobs[number], snapshot.projection.trainings[number]
    progress = {"steps": terms.steps * inner_steps, "certified": head.step * inner_steps}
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
    final: SettlementDocument, sampled: list[segments.Segment], steps: int, inner_steps: int
) -> dict[str, list[tuple[int, float]]]:
    """Return the final result's curves, continued from later segments, as pairs of a step and a value."""
    later = [each for segment in sampled for each in segment.metrics if each.step >= final.steps]
    curves = final.curves.extend(later, steps)
    return {
        name: [(point.step * inner_steps, point.value / SCALE) for point in getattr(curves, name)]
        for name in Curves.__struct_fields__
    }


def _thinned(points: list[tuple[int, float]]) -> list[tuple[int, float]]:
    stride = max(1, math.ceil(len(points) / ROW_POINTS))
    return points[:-1:stride] + points[-1:]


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
