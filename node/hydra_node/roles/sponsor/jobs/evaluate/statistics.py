"""Intervals for scores, and tests of whether two models differ by more than chance."""

from collections import Counter
from collections.abc import Sequence

import numpy as np
from msgspec.structs import replace
from numpy.typing import NDArray
from scipy import stats
from sklearn.metrics import confusion_matrix

from hydra_node.roles.sponsor.jobs.evaluate.groups import Members
from hydra_node.roles.sponsor.jobs.evaluate.results import (
    BaselineComparison,
    Change,
    Confusion,
    Estimate,
    Metric,
    Slice,
)

CONFIDENCE = 0.95
FALSE_DISCOVERY_RATE = 0.05
MAX_CONFUSED_CLASSES = 20
OTHER_CLASSES = "(others)"

Scores = NDArray[np.float64]
"""A metric's value for each row. An accuracy is 0 or 1."""


def summarize(
    metric: Metric, parts: Sequence[Members], scores: Scores, baseline: Scores | None, weights: Scores | None = None
) -> list[Slice]:
    """Return the score of each part, with its change if there are a baseline's scores for the same rows.

    With `weights`, such as each row's number of words, a score is a weighted mean.
    """

    def within(part: Members, values: Scores) -> Scores:
        if weights is None:
            return values[part.rows]
        return _linearize(values[part.rows], weights[part.rows])

    slices = [Slice(part.name, part.kind, len(part.rows), _estimate(metric, within(part, scores))) for part in parts]
    if baseline is None:
        return slices
    differences = [within(part, scores) - within(part, baseline) for part in parts]
    # Among forty slices of two equally good models, two would differ at the 5% level (Benjamini and Hochberg 1995).
    p_values = np.atleast_1d(stats.false_discovery_control([_p_value(metric, each) for each in differences])).tolist()
    compared = []
    for part, each, p_value in zip(parts, slices, p_values, strict=True):
        before = _estimate(metric, within(part, baseline))
        difference = each.score.value - before.value
        compared.append(
            replace(each, change=Change(before, difference, p_value, _verdict(metric, difference, p_value)))
        )
    return compared


def _linearize(scores: Scores, weights: Scores) -> Scores:
    """Return values whose plain mean and standard error are those of the weighted mean, by the delta method."""
    mean = float(np.average(scores, weights=weights))
    return mean + (scores - mean) * weights / float(weights.mean())


def _estimate(metric: Metric, scores: Scores) -> Estimate:
    mean = float(scores.mean())
    if metric is Metric.ACCURACY:
        low, high = stats.binomtest(int(scores.sum()), len(scores)).proportion_ci(CONFIDENCE, method="wilson")
        return Estimate(mean, float(low), float(high))
    if scores.min() == scores.max():  # an interval of no width would claim that a few flawless clips prove perfection
        return Estimate(mean, None, None)
    margin = float(stats.t.ppf((1 + CONFIDENCE) / 2, len(scores) - 1) * stats.sem(scores))
    return Estimate(mean, max(0.0, mean - margin), mean + margin)


def _p_value(metric: Metric, differences: Scores) -> float:
    """Test paired scores: with McNemar's exact test for accuracies, and otherwise with a t-test."""
    changed = int(np.count_nonzero(differences))
    if not changed:
        return 1.0
    has_no_variance = np.allclose(differences, differences[0])
    if metric is Metric.ACCURACY or has_no_variance:
        return float(stats.binomtest(int((differences > 0).sum()), changed).pvalue)
    return float(stats.ttest_1samp(differences, 0).pvalue)


def _verdict(metric: Metric, difference: float, p_value: float) -> BaselineComparison:
    if p_value > FALSE_DISCOVERY_RATE:
        return BaselineComparison.WITHIN_CHANCE
    return BaselineComparison.BETTER if metric.sign * difference > 0 else BaselineComparison.WORSE


def confusion(actual: Sequence[str], predicted: Sequence[str]) -> Confusion:
    """Count the rows by actual and predicted class. Of too many classes, those with the most mistakes are kept."""
    mistakes = Counter(name for pair in zip(actual, predicted, strict=True) if pair[0] != pair[1] for name in pair)
    ranked = sorted({*actual, *predicted}, key=lambda name: (-mistakes[name], name))
    classes = sorted(ranked[:MAX_CONFUSED_CLASSES])
    others = len(classes)
    numbers = {name: number for number, name in enumerate(classes)}
    numbered = [[numbers.get(name, others) for name in names] for names in (actual, predicted)]
    counts = confusion_matrix(*numbered, labels=np.arange(others + 1))
    if len(ranked) > len(classes):
        return Confusion([*classes, OTHER_CLASSES], counts.tolist())
    return Confusion(classes, counts[:others, :others].tolist())
