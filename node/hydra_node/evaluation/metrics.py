"""The metrics of Hydra's tasks, and the plain data in which scores and comparisons are reported."""

import math
from collections.abc import Sequence
from enum import StrEnum, auto
from typing import NamedTuple

import msgspec

from hydra_node.system.terminal import format_number


class Metric(StrEnum):
    """The metric by which a model is scored, such as accuracy or character error.

    Each but chrF is computed from a sum over the rows, divided by another such sum; see `Prediction`.
    """

    ACCURACY = "accuracy"
    """The share of the rows whose class is predicted correctly."""
    RMSE = "root mean squared error"
    """For regression, in the unit of the label."""
    BITS_PER_BYTE = "bits per byte"
    """For language models. Unlike the loss per token, it can be compared between models with different tokenizers."""
    CHRF = "chrF"
    """For a language model's translations: sacrebleu's F-score of character n-grams, from 0 to 100. See `chrf`."""
    EXACT_MATCH = "exact match"
    """For a language model's short answers: the share that equal the reference, apart from case and outer marks."""
    NUMBER_MATCH = "exact match of final numbers"
    """For a language model's calculations: the share of the answers that end with the reference's number."""
    CHARACTER_ERROR = "character error"
    """For transcription: the substituted, missing and inserted characters for each one of the true transcripts."""
    WORD_ERROR = "word error"
    """For transcription: the substituted, missing and inserted words for each word of the true transcripts.

    It is only reported, and no decision rests on it: in a language with long words, it hides early progress.
    """
    LOSS = "loss"
    """The training objective, which stands in for the task's metric where that is too costly or unknown."""

    @property
    def sign(self) -> int:
        """1 if a higher value of the metric is better, as for accuracy, and -1 if a lower one is, as for errors."""
        return 1 if self.counts_correct or self is Metric.CHRF else -1

    @property
    def counts_correct(self) -> bool:
        """Whether the metric is the share of the answers that are right."""
        return self in (Metric.ACCURACY, Metric.EXACT_MATCH, Metric.NUMBER_MATCH)

    @property
    def is_percentage(self) -> bool:
        """Whether people read the metric in percent."""
        return self.counts_correct or self in (Metric.CHARACTER_ERROR, Metric.WORD_ERROR)

    def format_value(self, value: float) -> str:
        """Format a value of the metric for display, such as `84.2%`."""
        if self is Metric.CHRF:
            return f"{value:.1f}"
        return f"{value:.1%}" if self.is_percentage else format_number(value)

    def format_difference(self, difference: float) -> str:
        """Format the difference between two values for display, such as `+3.1 points`."""
        if self is Metric.CHRF:
            return f"{difference:+.1f}"
        return f"{100 * difference:+.1f} points" if self.is_percentage else format_number(difference, sign="+")


class Prediction(NamedTuple):
    """A model's answer for one row of data, and that row's contribution to the model's score.

    Attributes:
        total: The row's part of the metric's numerator: 1 for a correct class, the squared error of a number, the bits
            of a text, or the errors in a transcript.
        size: The row's part of the denominator: 1, the bytes of a text, or the characters of a transcript. A row of
            size 0 could not be scored, for example because it is empty.
        answer: The model's class, number or text. A language model writes a text for only a few rows.
        truth: The correct answer.
        prompt: What a language model has read before it wrote its `answer`.
    """

    total: float
    size: float
    answer: str = ""
    truth: str = ""
    prompt: str = ""


UNSCORED = Prediction(0, 0)


def predict_label(answer: str | float, truth: str | float) -> Prediction:
    """Score a model's `answer` against the `truth`: a class name as right or wrong, a number by squared error."""
    total = answer == truth if isinstance(answer, str) else (answer - float(truth)) ** 2
    return Prediction(float(total), 1, str(answer), str(truth))


def gives_one_answer(predictions: Sequence[Prediction]) -> bool:
    """Return whether a model has given the same answer for all rows, although their true answers differ."""
    scored = [each for each in predictions if each.size]
    return len({each.answer for each in scored}) == 1 and len({each.truth for each in scored}) > 1


class Estimate(msgspec.Struct, frozen=True):
    """A model's score with its uncertainty: the metric's `value`, its 95% interval, and the number of `rows` behind it.

    `low` and `high` are None if the rows are too few or too alike to give an interval.
    """

    value: float
    low: float | None
    high: float | None
    rows: int

    def format_interval(self, metric: Metric) -> str:
        """Format the interval for display, such as `70.1% to 79.5%`."""
        if self.low is None or self.high is None:
            return "no interval"
        return f"{metric.format_value(self.low)} to {metric.format_value(self.high)}"

    def format(self, metric: Metric) -> str:
        """Format the estimate for display, such as `75.0% (70.1% to 79.5%) on 300 rows`."""
        rows = "1 row" if self.rows == 1 else f"{self.rows:,} rows"
        return f"{metric.format_value(self.value)} ({self.format_interval(metric)}) on {rows}"


class Verdict(StrEnum):
    """Whether a paired test finds a model better or worse than another on the same rows, or cannot tell them apart."""

    BETTER = auto()
    WORSE = auto()
    WITHIN_CHANCE = "within chance"


class Change(msgspec.Struct, frozen=True):
    """The comparison of a model with a reference model on the same rows.

    Attributes:
        reference: The score of the reference model.
        difference: The model's score minus that of the reference.
        margin: Half the width of the difference's 95% interval, or None if the rows allow no interval.
        p_value: The probability of so large a difference between two equally good models.
        verdict: Whether the difference is real, at a significance level of 5%.
    """

    reference: Estimate
    difference: float
    margin: float | None
    p_value: float
    verdict: Verdict

    def format(self, metric: Metric) -> str:
        """Format the difference with its interval for display, such as `+3.1 points, give or take 4.0 points`."""
        text = metric.format_difference(self.difference)
        if not metric.is_percentage:
            text += f" {metric}" if metric in (Metric.BITS_PER_BYTE, Metric.CHRF) else f" in {metric}"
        if self.margin is None:
            return text
        scale = 100 if metric is Metric.CHRF else 1 if metric.counts_correct else math.inf
        # Such a margin says nothing, or contradicts the verdict, which a handful of rows cannot justify.
        if self.margin > scale or (self.verdict is Verdict.WITHIN_CHANCE and self.margin < abs(self.difference)):
            return f"{text}, on too few rows to tell"
        return f"{text}, give or take {metric.format_difference(self.margin).removeprefix('+')}"
