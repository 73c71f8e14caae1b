"""Score a model's predictions on all rows, and on each class, group or speaker."""

from collections.abc import Sequence

from msgspec.structs import replace

from hydra_node.evaluation import statistics
from hydra_node.evaluation.groups import Members
from hydra_node.evaluation.metrics import Metric, Prediction
from hydra_node.evaluation.results import Slice, WordScore
from hydra_node.evaluation.transcripts import count_word_errors, repeats_itself


def score_slices(
    metric: Metric,
    parts: Sequence[Members],
    predictions: Sequence[Prediction],
    reference: Sequence[Prediction] = (),
    *,
    variance_factor: float = 1.0,
) -> list[Slice]:
    """Return the score of each part, of which the first has all rows, with its change from any `reference`."""

    def within(part: Members, scored: Sequence[Prediction]) -> list[Prediction]:
        return [scored[row] for row in part.rows]

    def score_words(part: Members, scored: Sequence[Prediction]) -> WordScore | None:
        if metric is not Metric.CHARACTER_ERROR or not scored:
            return None
        texts = [(each.truth, each.answer) for each in within(part, scored)]
        counts = [Prediction(*count_word_errors(*pair)) for pair in texts]
        error = statistics.estimate(Metric.WORD_ERROR, counts, variance_factor=variance_factor)
        return WordScore(error, loops=sum(repeats_itself(*pair) for pair in texts))

    slices = []
    for part in parts:
        score = statistics.estimate(metric, within(part, predictions), variance_factor=variance_factor)
        words = score_words(part, predictions), score_words(part, reference)
        slices.append(Slice(part.name, part.kind, len(part.rows), score, None, *words))
    if not reference:
        return slices
    overall, *changes = (
        statistics.compare(metric, within(part, predictions), within(part, reference), variance_factor=variance_factor)
        for part in parts
    )
    # The comparison on all rows is the one question that was asked beforehand, so the groups must not dilute it.
    changes = [overall, *(statistics.control_false_discoveries(metric, changes) if changes else ())]
    return [replace(each, change=change) for each, change in zip(slices, changes, strict=True)]
