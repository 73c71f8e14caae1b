"""Confidence intervals for scores, overall and by group, and paired tests of whether two models really differ."""

import math
from collections.abc import Mapping, Sequence
from typing import Any

import numpy as np
from msgspec.structs import replace
from numpy.typing import NDArray
from scipy import stats

from hydra_node.evaluation.groups import SliceRows
from hydra_node.evaluation.metrics import Change, Estimate, Metric, Prediction, Verdict
from hydra_node.evaluation.results import Slice, WordScore
from hydra_node.evaluation.transcripts import count_word_errors, repeats_itself
from hydra_node.models.speech.orthography import Orthography

CONFIDENCE = 0.95
SIGNIFICANCE = 1 - CONFIDENCE
CROSS_VALIDATION_VARIANCE = 1.5
"""The factor by which a cross-validated score varies more than a score on as many independent test rows.

The folds share their training rows, so their errors are correlated, and the usual interval is too narrow (Bates, Hastie
and Tibshirani 2021, arXiv 2104.00673). `benchmarks.intervals` measures the coverage that this factor gives.
"""
SELECTION_VARIANCE = 1.5
"""The factor by which a score's variance is multiplied if the checkpoint was chosen on the rows that also score it.

The best of ten checkpoints is ahead by chance more often than a single one would be, so it needs a stricter test. This
factor has about the effect of a correction for three comparisons. Ten strongly correlated tests count as about that
many, the square root of their number (Tukey, Ciminera and Heyse 1985).
"""
_QUANTILE = (1 + CONFIDENCE) / 2


def estimate(metric: Metric, predictions: Sequence[Prediction], *, variance_factor: float = 1.0) -> Estimate:
    """Return a metric's value on at least one scored row, with its 95% interval.

    An accuracy gets Wilson's interval, and any other metric that of Student's t.

    Args:
        metric: The metric that the predictions were made for.
        predictions: One for each row, all with a size above 0.
        variance_factor: How many times larger the score's variance is than it would be with independent rows.
    """
    values = _linearize(metric, predictions)
    rows = len(values)
    mean = float(values.mean())
    if _counts_correct_rows(metric, predictions):
        trials = math.ceil(rows / variance_factor)
        low, high = stats.binomtest(round(mean * trials), trials).proportion_ci(CONFIDENCE, method="wilson")
        return Estimate(mean, min(mean, float(low)), max(mean, float(high)), rows)
    root = math.sqrt if metric is Metric.RMSE else float
    if values.min() == values.max():  # an interval of no width would claim that a few flawless clips prove perfection
        return Estimate(root(mean), None, None, rows)
    margin = float(stats.t.ppf(_QUANTILE, rows - 1) * stats.sem(values)) * math.sqrt(variance_factor)
    # A sponsor's own loss may be negative. No other metric can be.
    may_be_negative = metric is Metric.LOSS and any(each.total < 0 for each in predictions)
    low = mean - margin if may_be_negative else max(0.0, mean - margin)
    high = min(100.0, mean + margin) if metric is Metric.CHRF else mean + margin
    return Estimate(root(mean), root(low), root(high), rows)


def compare(
    metric: Metric, predictions: Sequence[Prediction], reference: Sequence[Prediction], *, variance_factor: float = 1.0
) -> Change:
    """Compare a model's `predictions` with those of a `reference` model for the same rows, in the same order.

    Accuracies are compared with McNemar's test, and other metrics with a paired t-test. Pairing removes the variation
    that comes from some rows being harder than others, so a difference can be real although two intervals overlap.
    The `variance_factor` makes the test stricter, as in `estimate`.
    """
    score, before = estimate(metric, predictions), estimate(metric, reference)
    differences = _linearize(metric, predictions) - _linearize(metric, reference)
    rows = len(differences)
    changed = int(np.count_nonzero(differences))
    margin = None
    if _counts_correct_rows(metric, predictions):
        # One imaginary disagreement keeps a few rows from proving a difference, or from proving that there is none.
        standard_error = math.sqrt(variance_factor * (changed + 1)) / rows
        margin = float(stats.norm.ppf(_QUANTILE)) * standard_error
        p_value = float(2 * stats.norm.sf(abs(differences.mean()) / standard_error))
    elif np.allclose(differences, differences[0], atol=0):  # without any variance, only the bound below applies
        p_value = 0.0
    else:
        standard_error = math.sqrt(variance_factor) * float(stats.sem(differences))
        margin = float(stats.t.ppf(_QUANTILE, rows - 1)) * standard_error
        if metric is Metric.RMSE:  # the differences are those of squares, and a - b = (a^2 - b^2) / (a + b)
            margin /= score.value + before.value
        p_value = float(2 * stats.t.sf(abs(differences.mean()) / standard_error, rows - 1))
    # Both tests assume a normal distribution, which a handful of rows cannot justify. Without that assumption, even a
    # model that wins every changed row is only as unlikely as so many tosses of a coin that all fall alike.
    p_value = max(p_value, min(1.0, 2 * 0.5**changed))
    difference = score.value - before.value
    if metric is Metric.CHARACTER_ERROR and any(each.total > each.size > 0 for each in (*predictions, *reference)):
        # One transcript that repeats itself has so many errors that their variance hides any difference. So a second
        # test counts no transcript as worse than wholly wrong. Its p-value is doubled, since it is a second chance.
        capped = ([row._replace(total=min(row.total, row.size)) for row in each] for each in (predictions, reference))
        second = compare(metric, *capped, variance_factor=variance_factor)
        if second.difference * difference > 0 and 2 * second.p_value < p_value:
            p_value = 2 * second.p_value
            margin = margin if margin is not None and margin < abs(difference) else None
    return Change(before, difference, margin, p_value, _verdict(metric, difference, p_value))


def design_effect(copies: Mapping[Any, int]) -> float:
    """Return the `variance_factor` for rows that share inputs, given how many rows have each input.

    A model answers all copies of an input alike, so twenty copies of ten rows prove no more than the ten rows do
    (Kish 1965, "Survey Sampling").
    """
    return sum(count**2 for count in copies.values()) / sum(copies.values()) if copies else 1.0


def control_false_discoveries(metric: Metric, changes: Sequence[Change]) -> list[Change]:
    """Correct the p-values and verdicts of two models' comparisons on several groups of rows for multiple testing.

    Among forty groups, two equally good models would differ in two at the 5% level. The correction is that of Benjamini
    and Hochberg (1995).
    """
    p_values = np.atleast_1d(stats.false_discovery_control([each.p_value for each in changes])).tolist()
    return [
        replace(change, p_value=p_value, verdict=_verdict(metric, change.difference, p_value))
        for change, p_value in zip(changes, p_values, strict=True)
    ]


def score_slices(
    metric: Metric,
    parts: Sequence[SliceRows],
    predictions: Sequence[Prediction],
    reference: Sequence[Prediction] = (),
    *,
    variance_factor: float = 1.0,
) -> list[Slice]:
    """Return a model's score on each slice of a test set, such as a class or a speaker, with its interval.

    Args:
        metric: The metric that the predictions were made for.
        parts: The slices, of which the first has all rows.
        predictions: The model's prediction for each row.
        reference: Another model's predictions for the same rows, with which each slice is then compared.
        variance_factor: See `estimate`.
    """

    def within(part: SliceRows, scored: Sequence[Prediction]) -> list[Prediction]:
        return [scored[row] for row in part.rows]

    def score_words(part: SliceRows, scored: Sequence[Prediction]) -> WordScore | None:
        if metric is not Metric.CHARACTER_ERROR or not scored:
            return None
        texts = [(each.truth, each.answer) for each in within(part, scored)]
        orthography = Orthography.of(str(each.truth) for each in scored)
        counts = [Prediction(*count_word_errors(*pair, orthography)) for pair in texts]
        error = estimate(Metric.WORD_ERROR, counts, variance_factor=variance_factor)
        return WordScore(error, loops=sum(repeats_itself(*pair) for pair in texts))

    slices = []
    for part in parts:
        score = estimate(metric, within(part, predictions), variance_factor=variance_factor)
        words = score_words(part, predictions), score_words(part, reference)
        slices.append(Slice(part.name, part.kind, len(part.rows), score, None, *words))
    if not reference:
        return slices
    overall, *changes = (
        compare(metric, within(part, predictions), within(part, reference), variance_factor=variance_factor)
        for part in parts
    )
    # The comparison on all rows is the one question that was asked beforehand, so the groups must not dilute it.
    changes = [overall, *(control_false_discoveries(metric, changes) if changes else ())]
    return [replace(each, change=change) for each, change in zip(slices, changes, strict=True)]


def _counts_correct_rows(metric: Metric, predictions: Sequence[Prediction]) -> bool:
    """Return whether each row is simply right or wrong. A sponsor's own module may count correct tokens instead."""
    return metric.counts_correct and all(each.size == 1 and each.total in (0, 1) for each in predictions)


def _linearize(metric: Metric, predictions: Sequence[Prediction]) -> NDArray[np.float64]:
    """Return values whose mean and standard error are those of `sum(total) / sum(size)`, by the delta method."""
    if metric is Metric.CHRF:
        from hydra_node.evaluation import chrf  # only answers need sacrebleu

        return chrf.pseudo_values(predictions)
    totals = np.array([each.total for each in predictions], np.float64)
    sizes = np.array([each.size for each in predictions], np.float64)
    if (sizes == 1).all():
        return totals
    ratio = float(totals.sum() / sizes.sum())
    return ratio + (totals - ratio * sizes) / float(sizes.mean())


def _verdict(metric: Metric, difference: float, p_value: float) -> Verdict:
    if p_value > SIGNIFICANCE:
        return Verdict.WITHIN_CHANCE
    return Verdict.BETTER if metric.sign * difference > 0 else Verdict.WORSE
