"""Compare a trained model with the baseline on held-out rows, and decide which of the two a job exports.

Taking whichever scores higher on the held-out rows fails when those are few: on 20 rows, the best of ten checkpoints
often beats a baseline that is really ten points better. Demanding a significant win fails too, because it would discard
a model that makes 1 mistake in 100 for one that makes 4. The decision is therefore a test of non-inferiority. The
trained model is exported if it scores at least as well, and if the rows also rule out that it is noticeably worse. With
few rows or many disagreements, only a clear win does that.
"""

import math
from collections.abc import Sequence

from scipy import stats

from hydra_node.datasets.columns import abbreviate
from hydra_node.evaluation import groups, statistics
from hydra_node.evaluation.curve import ValidationCurve
from hydra_node.evaluation.metrics import Change, Estimate, Metric, Prediction, Verdict, gives_one_answer
from hydra_node.evaluation.results import Assessment, Baseline, Example, Slice, Validation

TOLERATED_LOSS = 0.02
"""How much worse than the baseline a trained model may be, at the low end of its 95% interval, and still be exported.

For an accuracy, this means 2 percentage points. For an error metric, it means 2% of the baseline's error.
"""
EXAMPLES = 3
_FEW_ROWS = 30


def assess(
    metric: Metric,
    validation: Validation,
    trained: Sequence[Prediction],
    reference: Sequence[Prediction],
    further: Sequence[Prediction] = (),
) -> Assessment | None:
    """Score a trained model on its job's held-out rows, compare it with the baseline, and choose which to export.

    Args:
        metric: The metric of the job's task.
        validation: The held-out rows and the baseline, as the job's plan has prepared them.
        trained: The trained model's prediction for each of `validation.rows`.
        reference: The baseline's predictions for the same rows or, without a baseline, those of the untrained model.
        further: The trained model's predictions for rows of other classes, if the held-out rows all have one class.

    Returns:
        The scores, the decision and any warnings, or None if no row could be scored.
    """
    scored = [row for row, pair in enumerate(zip(trained, reference, strict=True)) if all(each.size for each in pair)]
    if not scored:
        return None
    pairs = [(trained[row], reference[row]) for row in scored]
    # The checkpoint was chosen on these same rows, so an ordinary interval would be too narrow.
    variance_factor = validation.design_effect * statistics.SELECTION_VARIANCE
    voices = []
    if metric is Metric.CHARACTER_ERROR:
        voices = _score_voices(validation.speaker_names, scored, trained, reference, variance_factor)
    classes = _score_classes(scored, trained, reference, variance_factor) if metric is Metric.ACCURACY else []
    trained = [ours for ours, _ in pairs]
    reference = [theirs for _, theirs in pairs]
    has_failed = metric is not Metric.BITS_PER_BYTE and gives_one_answer([*trained, *further])

    baseline = validation.baseline
    change = statistics.compare(metric, trained, reference, variance_factor=validation.design_effect)
    if baseline is None:
        # No cross-validation speaks for an untrained model, so it gets no benefit of the doubt.
        prefers_baseline = metric.sign * change.difference < 0
    elif baseline.has_failed != has_failed:
        prefers_baseline = has_failed
    else:
        prefers_baseline = not is_at_least_as_good(metric, change, _gain_from_refitting(baseline, len(pairs)))

    examples = []
    if metric in (Metric.BITS_PER_BYTE, Metric.CHARACTER_ERROR):
        written = [(ours, theirs) for ours, theirs in pairs[:EXAMPLES] if ours.truth]
        examples = [Example(ours.prompt, ours.truth, theirs.answer, ours.answer) for ours, theirs in written]
    score = statistics.estimate(metric, trained, variance_factor=variance_factor)
    exports_baseline = prefers_baseline and validation.may_export_baseline
    return Assessment(
        metric=metric,
        trained=score,
        change=statistics.compare(metric, trained, reference, variance_factor=variance_factor),
        baseline=baseline,
        has_failed=has_failed,
        prefers_baseline=prefers_baseline,
        exports_baseline=exports_baseline,
        speakers=validation.speakers,
        voices=voices,
        classes=classes,
        caveats=_find_caveats(validation, trained, baseline.score if baseline and exports_baseline else score),
        examples=examples,
    )


def assess_by_curve(validation: Validation, curve: ValidationCurve, checkpoint: str, failure: str) -> Assessment | None:
    """Choose which model to export by the scores that were measured during training, because `assess` has failed.

    These scores cannot be compared row by row, so the better one wins, and a tie goes to the baseline.

    Args:
        validation: The job's baseline, if it has one.
        curve: The scores of the job's checkpoints.
        checkpoint: The CID of the trained weights.
        failure: Why the models could not be compared row by row.

    Returns:
        None if the score of either model is unknown.
    """
    point = curve.point_of(checkpoint)
    scored = curve.score_at(point) if point else None
    baseline = validation.baseline
    start = curve.score_at(curve.points[0]) if curve.points and not curve.points[0].step else None
    rival = (baseline.metric, baseline.held_out) if baseline else start
    if scored is None or rival is None or scored[0] is not rival[0]:
        return None
    (metric, score), (_, reference) = scored, rival
    difference = score.value - reference.value
    gain = metric.sign * difference
    widths = [each.high - each.low for each in (score, reference) if each.high is not None and each.low is not None]
    margin = math.hypot(*widths) / 2 * math.sqrt(statistics.SELECTION_VARIANCE) if len(widths) == 2 else None
    p_value = (
        float(2 * stats.norm.sf(abs(difference) / margin * stats.norm.ppf((1 + statistics.CONFIDENCE) / 2)))
        if margin
        else 1.0
    )
    verdict = Verdict.WITHIN_CHANCE
    if p_value <= statistics.SIGNIFICANCE:
        verdict = Verdict.BETTER if gain > 0 else Verdict.WORSE
    prefers_baseline = gain <= 0 if baseline else gain < 0
    name = "the baseline" if baseline else "the untrained model"
    caveat = f"the comparison with {name} has failed ({failure}), so the scores from training have decided"
    return Assessment(
        metric=metric,
        trained=score,
        change=Change(reference, difference, margin, p_value, verdict),
        baseline=baseline,
        prefers_baseline=prefers_baseline,
        exports_baseline=prefers_baseline and validation.may_export_baseline,
        caveats=[caveat, *filter(None, [validation.caveat])],
    )


def _score_voices(
    names: Sequence[str],
    rows: Sequence[int],
    trained: Sequence[Prediction],
    reference: Sequence[Prediction],
    variance_factor: float,
) -> list[Slice]:
    """Return `Assessment.voices` for the scored `rows`, given the name of each held-out row's speaker."""
    parts = groups.split_into_slices(rows, (), [groups.by_name("speaker", names)] if any(names) else [])
    overall, *speakers = statistics.score_slices(
        Metric.CHARACTER_ERROR, parts, trained, reference, variance_factor=variance_factor
    )
    return [overall, *sorted(speakers, key=lambda each: -each.score.value)]


def _score_classes(
    rows: Sequence[int], trained: Sequence[Prediction], reference: Sequence[Prediction], variance_factor: float
) -> list[Slice]:
    """Return `Assessment.classes` for the scored `rows`."""
    parts = groups.split_into_slices(rows, groups.by_name("class", [each.truth for each in trained]), [])
    _, *classes = statistics.score_slices(Metric.ACCURACY, parts, trained, reference, variance_factor=variance_factor)
    return sorted(classes, key=lambda each: each.score.value)


def _find_caveats(validation: Validation, trained: Sequence[Prediction], exported: Estimate) -> list[str]:
    """Return warnings about a job's validation scores, such as too few rows or no gain over the most common class.

    `trained` holds the trained model's predictions, and `exported` is the score of the model that the user gets.
    """
    caveats = [validation.caveat] if validation.caveat else []
    written = [each for each in trained[:EXAMPLES] if each.prompt and each.truth.strip()]
    if blank := sum(not each.answer.strip() for each in written):
        caveats.append(f"the trained model's answer is blank in {blank} of {len(written)} examples")
    if len(trained) < _FEW_ROWS:
        caveats.append("so few held-out rows say little about the trained model; more data would help")
    baseline = validation.baseline
    if baseline and baseline.metric is Metric.ACCURACY:
        if (exported.low or 0) <= baseline.commonest_share:
            share = baseline.metric.format_value(baseline.commonest_share)
            caveats.append(f"always answering the most common class scores {share}, which this does not clearly beat")
        tested = {each.truth for each in trained}
        if len(tested) == 1:
            caveats.append("all held-out rows have the same class, so they say nothing about any other")
        elif untested := [name for name in baseline.classes if name not in tested]:
            caveats.append(f"the score says nothing about classes that no held-out row has: {abbreviate(untested)}")
    return caveats


def _gain_from_refitting(baseline: Baseline, held_out: int) -> float:
    """Estimate how much accuracy the exported baseline gains from being fitted on the `held_out` rows too.

    The comparison is with a baseline that has not seen those rows, but the user would get one that has. A
    classifier's error falls with about the square root of its rows, so a tenth more of them removes a twentieth of it.
    """
    if baseline.metric is not Metric.ACCURACY or not baseline.fitted_rows:
        return 0.0
    return (1 - baseline.score.value) * min(1, held_out / baseline.fitted_rows) / 2


def is_at_least_as_good(metric: Metric, change: Change, handicap: float = 0.0) -> bool:
    """Return whether a model passes the test of non-inferiority against a reference model, such as the baseline.

    It passes if it is significantly better. Otherwise it must score at least as well, and the 95% interval of the
    difference must rule out that it is worse by more than `TOLERATED_LOSS`.

    Args:
        metric: What the scores measure.
        change: The comparison of the two models on the same rows.
        handicap: An amount by which the reference's score is improved first, unless the model is significantly better.
    """
    if change.verdict is Verdict.BETTER:
        return True
    gain = metric.sign * change.difference - handicap
    tolerance = TOLERATED_LOSS if metric is Metric.ACCURACY else TOLERATED_LOSS * change.reference.value
    return gain >= 0 and change.margin is not None and gain - change.margin >= -tolerance
