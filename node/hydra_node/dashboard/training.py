"""Build the JSON with which the dashboard shows a training job: its progress, curves, scores, audits and pay."""

from collections import Counter
from collections.abc import Sequence
from itertools import pairwise
from typing import Any

import msgspec

from hydra_node.chain.bindings import events
from hydra_node.chain.bindings.structs import Result
from hydra_node.chain.contracts.lifecycle import WAITING_FOR_TRAINERS, opening_event, phase_of
from hydra_node.compute.spec import MAX_SPEC_BYTES, TrainingSpec, describe_model, job_title, parse_published
from hydra_node.dashboard.view import ChainView
from hydra_node.dashboard.wording import without_flags
from hydra_node.datasets.exporting.provenance import pseudonym
from hydra_node.evaluation import outcome_text, validation_text
from hydra_node.evaluation.curve import ValidationCurve
from hydra_node.evaluation.results import MIN_ROWS, Assessment, Outcome, Slice, SliceKind
from hydra_node.evaluation.speakers import rename_in_outcome
from hydra_node.ipfs.blocks import Blocks
from hydra_node.ipfs.ipld.cid import Cid
from hydra_node.networks.computers import Computer, ComputerState, count_trainers
from hydra_node.protocol import settlements
from hydra_node.protocol.campaigns.documents import FETCH_TIMEOUT
from hydra_node.protocol.jobs.certification_timing import committee_timing, describe_best_effort
from hydra_node.protocol.jobs.certified_head import Certification, CertifiedHead, certified_head_of
from hydra_node.protocol.jobs.registration import enrollment
from hydra_node.protocol.jobs.segments import fetch_segment
from hydra_node.protocol.learning_curve import SCALE, StepMetrics, extend
from hydra_node.protocol.settlements import SettlementDocument
from hydra_node.system.terminal import pluralize
from hydra_node.web.cache import CachedDocument

MAX_TRAINERS = 200
MAX_SCORED_JOBS = 50
MAX_FALSE_STEPS = 20
MAX_SEGMENTS = 32
"""The most segments that the dashboard downloads to draw a job's training loss, besides the latest one.

A segment is a file with the records of consecutive training steps. Of a job with more, evenly spaced ones are chosen.
"""
_PACE_SEGMENTS = 10  # from which the end of training is extrapolated
_NO_RESULT = SettlementDocument([])


def describe_summary(view: ChainView, number: int) -> dict[str, Any]:
    """Return the JSON of a training job's row in the overview: its title, progress, cost and validation score."""
    spec = _spec(view, number)
    head = certified_head_of(view.history, number)
    opening_fee = opening_event(view.history, number).opening_fee
    is_waiting = view.is_hosted and phase_of(view.projection, view.now, number).label == WAITING_FOR_TRAINERS
    return {
        "waits_for": describe_wait(spec, view.computers()) if spec and is_waiting else "",
        "title": spec and job_title(spec),
        "description": spec and describe_model(spec),
        "progress": _progress(view, number, head),
        "spent_wei": str(opening_fee + _spent(view, number, spec, head)),
        "budget_wei": str(opening_fee + view.projection.jobs[number].reward),
        "opening_fee_wei": str(opening_fee),
        "validation": _validation(view.run_of(number).curve()),
    }


def describe_wait(spec: TrainingSpec, computers: Sequence[Computer]) -> str:
    """Say in a few words why a job on a hosted network has not begun to train, given the network's `computers`."""
    ready = [each for each in computers if each.state is ComputerState.READY]
    missing = spec.min_trainers - count_trainers(ready, takes_tabs=spec.browsers)
    if missing <= 0:
        return "the computers are loading the model and the data"
    if count_trainers(computers, takes_tabs=spec.browsers) >= spec.min_trainers:
        return "waiting for computers that train another job"
    if any(each.is_tab for each in ready):  # which are of no use, or together count as one trainer
        return f"waiting for {pluralize(missing, 'computer')} with Hydra installed"
    return f"waiting for {pluralize(missing, 'more computer')}" if ready else "waiting for computers"


def scored_jobs(view: ChainView) -> list[dict[str, Any]]:
    """Return the JSON of the latest jobs whose models this machine has compared with a baseline, newest first."""
    jobs = []
    for number in sorted(view.projection.trainings, reverse=True)[:MAX_SCORED_JOBS]:
        best = view.run_of(number).curve().best
        assessment = view.assessment_of(best.checkpoint) if best else None
        if assessment:
            spec = _spec(view, number)
            score = {"metric": assessment.metric, "trained": assessment.trained, "change": assessment.change}
            jobs.append({"number": number, "title": spec and job_title(spec), "score": score})
    return jobs


def is_trained(view: ChainView, number: int) -> bool:
    """Return whether a job's training is over, and this machine has its last checkpoint. The audit may still go on."""
    step = certified_head_of(view.history, number).step
    is_closing = bool(view.history.find(events.RoundOpened, job_id=number, closing=True))
    is_canceled = bool(view.projection.jobs[number].canceled_at)
    is_over = is_closing or is_canceled or step == view.projection.trainings[number].steps
    return is_over and step in view.run_of(number).checkpoints.steps()


def describe_details(view: ChainView, number: int) -> dict[str, Any]:
    """Return the JSON of a training job's page: its summary, curves, scores, and the trainers' conduct and pay."""
    terms = view.projection.trainings[number]
    spec = _spec(view, number)
    result = view.projection.rewards.get(number)
    loaded = _document(view, number, result) if result else CachedDocument(_NO_RESULT)
    final = audited = loaded.value or _NO_RESULT
    current = view.projection.rounds.get(number)
    # A result that can still be appealed is newer than the final one. The page shows it, and marks it as not final.
    if current and current.appeal_end:
        proposed = view.history.find(events.ResultProposed, job_id=number)[-1].result
        audited = _document(view, number, proposed).value or final
    head = certified_head_of(view.history, number)
    sampled = _sample_metrics(view, head.certifications)
    curve = view.run_of(number).curve()
    best_outcome = view.outcome_of(curve.best.checkpoint) if curve.best else None
    stopped = view.stopped_job(number)
    # The plan that the page has shown was a dry run, which may have had no baseline.
    warning = curve.baseline and validation_text.warn_of_strong_baseline(curve.baseline, is_paid=not view.is_hosted)
    return {
        **describe_summary(view, number),
        "stopped": stopped and {"text": without_flags(stopped.describe()), "follow_up": stopped.follow_up},
        "warning": warning,
        "curves": _curves(curve, final, sampled, terms.steps),
        "audits": {
            "final": audited is final,
            "error": loaded.error,
            "settled": min(max(0, final.steps), terms.steps),
            "rate": spec and spec.audit_rate,
            "best_effort": spec and describe_best_effort(spec, view.chain_id, audited),
            "false_steps": audited.false_steps[-MAX_FALSE_STEPS:],
            "trainers": _trainers(view, number, head, audited),
        },
        "model": final.model[:128],
        "assessment": _assessment(view, curve),
        "outcome": describe_outcome(best_outcome or view.outcome_of(final.model)),
        "holds_out_data": spec and spec.validation_split > 0,
    }


def _spent(view: ChainView, number: int, spec: TrainingSpec | None, head: CertifiedHead) -> int:
    """Return the wei used of a job's reward. Until it ends, this is an estimate that gives each step a full batch."""
    job = view.projection.jobs[number]
    if job.ended_at:
        return job.reward - view.history.find(events.JobEnded, job_id=number)[0].refund
    if not head.step:
        return 0
    result = view.projection.rewards.get(number)
    pay = result.total if result else 0
    if spec:
        pay = head.step * spec.global_batch * view.projection.trainings[number].rate_per_sample
    return min(job.reward, pay + job.validator_fee)


def _spec(view: ChainView, number: int) -> TrainingSpec | None:
    terms = opening_event(view.history, number).terms
    return view.load(_read_spec, terms.spec_cid, terms.spec_hash).value


def _read_spec(ipfs: Blocks, cid: str, digest: bytes) -> TrainingSpec:
    return parse_published(ipfs.cat(Cid.parse(cid), MAX_SPEC_BYTES, timeout=FETCH_TIMEOUT), digest)


def _document(view: ChainView, number: int, result: Result) -> CachedDocument[SettlementDocument]:
    # A result is not hashable, so it cannot be part of a cache key.
    return view.load(_read_document, number, result.root, result.total, result.evidence_cid)


def _read_document(ipfs: Blocks, number: int, root: bytes, total: int, cid: str) -> SettlementDocument:
    return settlements.fetch(ipfs, number, Result(root, total, False, [], cid), FETCH_TIMEOUT)


def _progress(view: ChainView, number: int, head: CertifiedHead) -> dict[str, Any]:
    """Count the certified steps, and extrapolate the end of training from the times of the latest certificates.

    A job has stalled if no certificate has come for twice as long as usual.
    """
    job = view.projection.jobs[number]
    terms = view.projection.trainings[number]
    progress = {"steps": terms.steps, "certified": head.step}
    starts = [(0, each.timestamp) for each in view.history.find(events.Restarted, job_id=number, number=1)]
    certified = view.history.find(events.Certified, job_id=number)
    marks = [*starts, *((each.certificate.step, each.timestamp) for each in certified)][-_PACE_SEGMENTS:]
    is_closed = job.ended_at or job.canceled_at or view.now >= job.work_end
    is_training = bool(marks) and head.step < terms.steps and not is_closed
    end_at = stalled_at = None
    if is_training:
        (first, start), (last, latest) = marks[0], marks[-1]
        longest_gap = max((later - earlier for (_, earlier), (_, later) in pairwise(marks)), default=0)
        if view.now > latest + 2 * max(longest_gap, committee_timing(view.chain_id).min_stall_seconds):
            stalled_at = latest
        elif last > first:
            end_at = min(job.work_end, latest + (latest - start) * (terms.steps - last) // (last - first))
    return progress | {"end_at": end_at, "stalled_at": stalled_at}


def _sample_metrics(view: ChainView, certifications: Sequence[Certification]) -> list[StepMetrics]:
    """Start fetching the last segment and up to `MAX_SEGMENTS` others, and return the metrics that have arrived."""
    stride = 1
    while len(certifications) > stride * MAX_SEGMENTS:
        stride *= 2  # which keeps half of the cached choice
    chosen = [*certifications[:-1:stride], *certifications[-1:]]
    loaded = [view.load(_read_metrics, certification) for certification in chosen]
    return [metrics for each in loaded for metrics in each.value or ()]


def _read_metrics(ipfs: Blocks, certification: Certification) -> list[StepMetrics]:
    return [step.metrics() for step in fetch_segment(ipfs, certification, FETCH_TIMEOUT)]


def _curves(
    curve: ValidationCurve, final: SettlementDocument, sampled: list[StepMetrics], steps: int
) -> dict[str, list[tuple[int, float]]]:
    """Return the training loss and the held-out metrics, as pairs of a step and a value."""
    later = [each for each in sampled if each.step >= final.steps]
    curves = {"loss": [(point.step, point.value / SCALE) for point in extend(final.losses, later, steps)]}
    measured = {point.step: curve.metrics_at(point) for point in curve.points}
    for name in ("loss", "accuracy", "rmse"):
        curves[f"validation_{name}"] = [(step, each[name]) for step, each in measured.items() if name in each]
    return curves


def _validation(curve: ValidationCurve) -> dict[str, Any] | None:
    """Return a job's validation score at its best checkpoint, and the baseline's score in the same metric."""
    best = curve.best
    scored = curve.score_at(best) if best else None
    if best is None or scored is None:
        return None
    metric, score = scored
    baseline = curve.baseline
    return {
        "metric": metric.name.lower(),
        "value": score.value,
        "low": score.low,
        "high": score.high,
        "step": best.step,
        "samples": curve.samples,
        "baseline": baseline and {"value": baseline.held_out.value, "method": baseline.method},
    }


def _assessment(view: ChainView, curve: ValidationCurve) -> dict[str, Any] | None:
    """Return the comparison of a job's best checkpoint with its baseline or, until then, the baseline's score."""
    assessment = view.assessment_of(curve.best.checkpoint) if curve.best else None
    if assessment:
        conclusion, *scores = validation_text.describe_assessment(assessment)
        return {
            "conclusion": conclusion,
            "has_failed": assessment.has_failed,
            "scores": scores,
            "caveats": assessment.caveats,
            "examples": assessment.examples,
            "outcome": describe_outcome(_as_outcome(view, assessment)),
        }
    if curve.baseline is None:
        return None
    scores = [f"baseline, cross-validated: {validation_text.describe_baseline(curve.baseline)}"]
    conclusion = "the trained model is compared with the baseline when it is exported"
    return {"conclusion": conclusion, "has_failed": False, "scores": scores, "caveats": [], "examples": []}


def _names_by_pseudonym(view: ChainView) -> dict[str, str]:
    """Return the names that the organizer knows for the speakers in a model's results."""
    networks = {each.terms.network for each in view.reviews.folder.all()}  # a collection keeps that of its first chain
    return {pseudonym(network, account): name for network in networks for account, name in view.names.items()}


def describe_comparison(view: ChainView, outcome: Outcome) -> dict[str, Any] | None:
    """Return the JSON of a comparison of two jobs, with known speakers' names for pseudonyms."""
    names = _names_by_pseudonym(view)
    return describe_outcome(rename_in_outcome(outcome, lambda each: names.get(each, each)))


def _as_outcome(view: ChainView, assessment: Assessment) -> Outcome:
    """Convert a job's validation results to the format of test results, with known speakers' names for pseudonyms."""
    names = _names_by_pseudonym(view)
    slices = []
    for part in (*assessment.voices[1:], *assessment.classes, *(assessment.pairs.groups if assessment.pairs else ())):
        _, _, value = part.name.partition("=")  # of "speaker=person-1a2b" or "class=positive"
        slices.append(msgspec.structs.replace(part, name=names.get(value, value)))
    return Outcome(
        job=None,
        model="the trained model",
        reference="the baseline" if assessment.baseline else "the untrained model",
        test="rows that the model has not learned from",
        metric=assessment.metric,
        overall=Slice("all", SliceKind.ALL, assessment.trained.rows, assessment.trained, assessment.change),
        slices=slices,
    )


def _trainers(view: ChainView, number: int, head: CertifiedHead, document: SettlementDocument) -> list[dict[str, Any]]:
    history = view.history
    rewards = document.rewards()
    banned = {event.trainer: event.slashed for event in history.find(events.TrainerBanned, job_id=number)}
    joined = enrollment(history, number, view.chain_id, view.training_registry).seated_in
    expelled = head.expelled
    statements = {each.account: each for each in document.trainers}
    trainers = []
    for account in sorted(joined, key=lambda each: each.lower() not in statements)[:MAX_TRAINERS]:
        statement = statements.get(account.lower(), settlements.TrainerStatement(account))
        trainers.append(
            {
                "name": view.name(account),
                "account": account,
                "samples": statement.samples,
                "expelled": account in expelled,
                "offense": statement.offense[:300],
                "earned_wei": str(rewards.get(account.lower(), 0)),
                "slashed_wei": str(banned[account]) if account in banned else None,
            }
        )
    return trainers


def describe_outcome(outcome: Outcome | None) -> dict[str, Any] | None:
    """Convert a model's evaluation results to the JSON that the dashboard shows. None stays None.

    The scores by class and by group are arranged in `sections`, each with a limited number of rows.
    """
    if outcome is None:
        return None
    fields = msgspec.structs.asdict(outcome) | {
        "sections": [section._asdict() for section in outcome_text.sections(outcome)],
        "min_rows": MIN_ROWS,
        "answers": describe_outcome(outcome.answers),
        "verdicts": dict(Counter(str(each.change.verdict) for each in outcome.slices if each.change)),
    }
    del fields["slices"]
    return dict(msgspec.to_builtins(fields))
