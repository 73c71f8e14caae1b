"""Results by class and group, from scores that a test has made up."""

from collections.abc import Sequence

from hydra_node.evaluation import groups
from hydra_node.evaluation.metrics import Metric, Prediction
from hydra_node.evaluation.results import Slice
from hydra_node.evaluation.statistics import score_slices


def summarize(
    classes: Sequence[str],
    scores: Sequence[float],
    reference: Sequence[float] = (),
    metric: Metric = Metric.ACCURACY,
) -> list[Slice]:
    """Return the slice of all rows and then one for each class, given each row's score under one or two models."""
    parts = groups.split_into_slices(range(len(classes)), groups.by_name("label", classes), [])
    ours, theirs = ([Prediction(float(score), 1) for score in each] for each in (scores, reference))
    return score_slices(metric, parts, ours, theirs)
