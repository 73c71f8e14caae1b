"""The list of training jobs, and one job's progress, curves, configuration and audits."""

from __future__ import annotations

from itertools import islice
from typing import Any

from hydra_node import settlements
from hydra_node.campaigns.documents import FETCH_TIMEOUT, Loaded
from hydra_node.chain.bindings import events
from hydra_node.chain.bindings.structs import Result
from hydra_node.chain.contracts.lifecycle import opening
from hydra_node.chain.events.base import JobEvent
from hydra_node.curves import SCALE, Curves, StepMetrics
from hydra_node.dashboard.pages.phases import phase_of
from hydra_node.dashboard.snapshot import Snapshot
from hydra_node.jobs.attestations import Attestations
from hydra_node.settlements import SettlementDocument
from hydra_node.storage.ipld.cid import Cid
from hydra_node.storage.kubo.client import IpfsClient
from hydra_node.training.config.spec import InvalidSpecError, TrainingSpec, describe_model, parse_published
from hydra_node.training.journal.journal import read_segment

MAX_JOBS, MAX_TRAINERS = 50, 200
MAX_REPORTERS, MAX_POSTS, MAX_POST_BYTES = 3, 16, 8 << 20
"""Bounds on the unsettled posts that are read for a curve: trainers, posts of each, and bytes of each post."""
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
    if (current := snapshot.projection.rounds.get(number)) and current.appeal_end:
        proposed = history.find(events.ResultProposed, job_id=number)[-1].result
        audited = _document(snapshot, number, proposed).value or final
    own = [event for event in history.all() if isinstance(event, JobEvent) and event.job_id == number]
    settled = min(max(0, final.steps), terms.steps)
    posts, attested = _current_posts(own)
    return {
        "title": spec and describe_model(spec),
        "progress": _progress(snapshot, number, posts, settled, attested),
        # Without the result, it is unknown which posts are still needed.
        "curves": _curves(snapshot, final.curves, posts if loaded.value or loaded.error else [], settled, terms.steps),
        "audits": {
            "final": audited is final,
            "error": loaded.error,
            "rollback": audited.rollback[:300],
            "trainers": _trainers(snapshot, number, audited),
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
    return settlements.fetch(ipfs, number, Result(root, total, 0, False, False, [], cid), FETCH_TIMEOUT)


def _current_posts(own: list[JobEvent]) -> tuple[list[events.RecordPosted], int]:
    """Return the posts since the latest rollback, except those of banned trainers, and their attested steps."""
    rollbacks = (each.block for each in own if isinstance(each, events.RoundSettled) and each.result.rollback)
    since, tally = max(rollbacks, default=-1), Attestations(own)
    banned = {event.trainer for event in own if isinstance(event, events.TrainerBanned)}
    posts = {index: post for index, post in enumerate(tally.posts) if post.block > since and post.last_step}
    attested = max((posts[index].last_step + 1 for index in posts.keys() & tally.attested), default=0)
    return [post for post in posts.values() if post.trainer not in banned], attested


def _progress(
    snapshot: Snapshot, number: int, posts: list[events.RecordPosted], settled: int, attested: int
) -> dict[str, Any]:
    """Count the steps, and extrapolate the end of training from the times of the latest posts."""
    job, steps = snapshot.projection.jobs[number], snapshot.projection.trainings[number].steps
    # Anyone who has joined can post any step, so a post that validators do not confirm counts only for a while.
    confirmed = max(settled, attested)
    posts = [post for post in posts if post.last_step < confirmed or snapshot.now < post.timestamp + job.window]
    anchors = snapshot.history.find(events.ViewRecorded, job_id=number, number=0)
    marks = [(min(post.first_step for post in posts), anchors[-1].timestamp)] if posts and anchors else []
    for post in posts:
        if not marks or post.last_step >= marks[-1][0]:
            marks.append((post.last_step + 1, post.timestamp))
    marks = marks[-10:]
    posted, end_at, stalled_at = max([confirmed, *(step for step, _ in marks)]), None, None
    if len(marks) > 1 and posted < steps and not job.ended_at and snapshot.now < job.work_end:
        (first, start), (last, latest) = marks[0], marks[-1]
        if snapshot.now > latest + max(60, 3 * (latest - start) / (len(marks) - 1)):
            stalled_at = latest
        else:
            end_at = min(job.work_end, latest + (latest - start) * (steps - last) // (last - first))
    return {"steps": steps, "verified": confirmed, "posted": posted, "end_at": end_at, "stalled_at": stalled_at}


def _curves(
    snapshot: Snapshot, curves: Curves, posts: list[events.RecordPosted], settled: int, steps: int
) -> dict[str, Any]:
    """Extend the final result's curves with unsettled posts, spread evenly over the earliest trainers' work."""
    unsettled: dict[str, list[events.RecordPosted]] = {}
    for post in posts:
        if post.last_step >= settled:
            unsettled.setdefault(post.trainer, []).append(post)
    reports, missing = list[tuple[str, int, StepMetrics]](), 0
    for trainer, own in islice(unsettled.items(), MAX_REPORTERS):
        # A power of two keeps most of the cached choice as posts arrive.
        stride = 1 << ((len(own) - 1) // MAX_POSTS).bit_length()
        for post in [*own[:-1:stride], own[-1]]:
            loaded = snapshot.load(read_metrics, post.cid, post.digest)
            missing += bool(loaded.error)
            reports += [(trainer, step, each) for step, each in loaded.value or () if step >= settled]
    curves = curves.extend(reports, steps)
    series = {name: [(p.step, p.value / SCALE) for p in getattr(curves, name)] for name in Curves.__struct_fields__}
    return {"settled": settled, "missing": missing, **series}


def read_metrics(ipfs: IpfsClient, cid: str, digest: bytes) -> list[tuple[int, StepMetrics]]:
    """Return the metrics of a posted segment by step. Blocking; raises StorageError or InvalidJournalError."""
    segment = read_segment(ipfs.cat(Cid.parse(cid), MAX_POST_BYTES, timeout=FETCH_TIMEOUT), digest)
    return [(entry.step, entry.metrics) for entry in segment.entries]


def _trainers(snapshot: Snapshot, number: int, document: SettlementDocument) -> list[dict[str, Any]]:
    history, rewards = snapshot.history, document.rewards()
    banned = {event.trainer: event.slashed for event in history.find(events.TrainerBanned, job_id=number)}
    joined = dict.fromkeys(each.trainer for each in history.find(events.TrainerJoined, job_id=number))
    statements = {each.account: each for each in document.trainers}
    trainers = []
    for account in sorted(joined, key=lambda each: each.lower() not in statements)[:MAX_TRAINERS]:
        statement = statements.get(account.lower(), settlements.TrainerStatement(account))
        unpaid = [(statement.unpaid.get(key), reason) for key, (reason, _) in settlements.REASONS.items()]
        trainers.append(
            {
                "name": snapshot.name(account),
                "account": account,
                "samples": statement.samples,
                "samples_paid": statement.samples_paid,
                "verdicts": [(name[:40], count) for name, count in islice(statement.verdicts.items(), 16)],
                "unpaid": [each for each in unpaid if each[0]],
                "offence": statement.offence[:300],
                "earned_wei": str(rewards.get(account.lower(), 0)),
                "slashed_wei": str(banned[account]) if account in banned else None,
            }
        )
    return trainers
