"""Find the items of a submission whose labels are probably wrong, even where the reference set knows little.

A Gaussian process on one-hot labels (Rasmussen and Williams 2006, sections 6.5 and 5.4.2) gives each class a score, and
all scores shrink to zero far from its data. That allows two tests that an honest but unfamiliar population passes:

- Does a label contradict the reference where the reference is sure?
- Is a label still unsupported when the classifier also learns from the other items of its submission? Honest labels
  agree with each other.

An invited contributor may know better than the reference. Its label stands if its own other items support it, which
they do for a truth that the reference lacks, and do not for a slip.
"""

import math
from collections.abc import Sequence
from dataclasses import dataclass
from enum import IntEnum
from typing import NamedTuple, Self

import numpy as np

from hydra_node.datasets.columns import with_role
from hydra_node.datasets.items import Item
from hydra_node.protocol.campaigns.row_view import RowView
from hydra_validator.scoring.flag_rates import percentile, rate, select_junk
from hydra_validator.scoring.linalg import invert, multiply
from hydra_validator.scoring.neighbors import squared_distances, typical_distance
from hydra_validator.scoring.rows import Features, Integers, Mask, Rows, Values

_MAX_KNOWN = 2048  # reference items; fitting takes cubic time
_AT_ONCE = 256  # items that vouch for each other, which bounds their weight against the reference
# The Gaussian process's noise variances. A submitted label is trusted less than one of the reference.
_REFERENCE_NOISE, _SUBMISSION_NOISE = 0.3, 1.0
# The percentiles of its confidence on the reference above which the classifier is sure, and below which it is unsure.
_SURE_PERCENTILE, _UNSURE_PERCENTILE = 40, 15
_CAUGHT, _CONSISTENT = 1 / 12, 0.8  # shares of a submission: of rejected labels, and of those that it supports itself
_IMPLAUSIBLE = 0.03  # the largest share of honest labels that may be unsupported, for that to cost pay
_CLASS_PRIOR = 10  # the weight of all classes in the error rate of one, in items
_MISHEARD_ALONE, _MISHEARD_TOGETHER = 0.35, 0.1
"""The further share of a new voice's transcripts that may be unsupported, without and with its other takes."""
# A transcript needs this many recordings in a submission for them to support each other.
_VOUCHING_TAKES = 3
_ABSURD_WIDTHS = 100  # of the reference's range; prices and incomes have long tails


class LabelVerdict(IntEnum):
    """The outcome of checking one submitted item's label: rejected, kept almost unpaid, or accepted."""

    REJECTED = 0
    IMPLAUSIBLE = 1
    """The label is unlikely, but the evidence is too weak to reject the item, so it is kept with the lowest score.

    If such items earned full pay, a contributor could profit from adding a few with random labels to a good submission.
    """
    PLAUSIBLE = 2


class LabelAssessment(NamedTuple):
    """How well a classifier agrees with the given labels of `n` items.

    Attributes:
        rank: How many classes score higher than the given label, (n,). 0 means that the classifier agrees.
        doubt: The best score of another class, less that of the given label, (n,).
        confidence: The lead of the best class over the second best, whatever the label, (n,).
    """

    rank: Integers
    doubt: Values
    confidence: Values

    @classmethod
    def of(cls, scores: Values, one_hot: Mask) -> Self:
        """Return the assessment of labels, given as `one_hot` (n, classes), by a classifier's `scores` (n, classes)."""
        own = scores[one_hot]
        ordered = np.sort(scores)
        best_other = np.where(one_hot, -np.inf, scores).max(axis=1)
        return cls((scores > own[:, None]).sum(axis=1), best_other - own, ordered[:, -1] - ordered[:, -2])

    def take(self, which: Mask) -> LabelAssessment:
        """Return the assessment of only the items that the mask `which` (n,) selects."""
        return LabelAssessment(self.rank[which], self.doubt[which], self.confidence[which])

    @classmethod
    def join(cls, parts: list[Self]) -> Self:
        """Concatenate the assessments of consecutive groups of items into one."""
        return cls(*(np.concatenate(columns) for columns in zip(*parts, strict=True)))


class LabelChecker:
    """Finds wrong labels in submissions, with a Gaussian process classifier that is fitted on the reference set.

    Attributes:
        known: The reference items on which the classifier is fitted.
        width: The length scale of the kernel.
        precision: The inverse of the covariance matrix of the `known` items.
        usual: The classifier's assessment of each `known` item when that item is left out. It shows how often honest
            labels look wrong.
    """

    def __init__(self, reference: Rows) -> None:
        """Fit on a reference with at least two classes."""
        self.known = reference.take(_from_every_class(reference.labels, _MAX_KNOWN))
        self._classes = len(np.unique(self.known.labels))
        self._shortlist = math.isqrt(self._classes)  # a label is supported if it is among this many best classes
        self.width = typical_distance(self.known.features)
        self.precision, scores, one_hot = self._cross_validate(self.known)
        self.usual = LabelAssessment.of(scores, one_hot)

    def assess(self, rows: Rows) -> tuple[LabelAssessment, LabelAssessment]:
        """Compare the labels of one submission with two classifiers, and return both assessments.

        The first classifier knows only the reference set. The second also learns from the submission's other items.
        """
        alone, together = [], []
        for part in _parts(rows):
            classes = np.union1d(self.known.labels, part.labels)
            one_hot = part.labels[:, None] == classes
            similarity = _kernel(part.features, self.known.features, self.width)
            weights = multiply(similarity, self.precision)
            scores = multiply(weights, self.known.labels[:, None] == classes)
            alone.append(LabelAssessment.of(scores, one_hot))

            # Condition on the reference first. Only a matrix of the submission's size must then be inverted.
            covariance = _kernel(part.features, part.features, self.width) - multiply(weights, similarity.T)
            precision = invert(covariance + _SUBMISSION_NOISE * np.eye(len(part)))
            together.append(LabelAssessment.of(one_hot - _left_out_errors(precision, one_hot - scores), one_hot))
        return LabelAssessment.join(alone), LabelAssessment.join(together)

    def judge(self, rows: Rows, *, is_invited: bool) -> tuple[Integers, bool]:
        """Find the items of one submission whose labels are probably wrong.

        Items of rare classes count as evidence here, but `rare_labels` decides about them.

        Args:
            rows: The submission's `n` items, in random order.
            is_invited: Whether the sponsor vouches for the contributor, whose labels then need only agree with each
                other.

        Returns:
            The `LabelVerdict` (n,) on each item, and whether so many labels are wrong that the others are judged
            strictly.
        """
        alone, together = self.assess(rows)
        is_self_supported = self._is_self_supported(rows)
        if is_invited:
            alone.rank[is_self_supported] = together.rank[is_self_supported] = 0
        judged = ~rows.rare
        verdicts = np.full(len(rows), LabelVerdict.PLAUSIBLE)
        verdicts[judged] = self._verdicts(rows.labels[judged], alone.take(judged), together.take(judged))

        # Chance excuses a few flags in every submission. If a cheat kept that excuse after it was caught, it would
        # collect it once for each of its wallets. A population that merely differs still agrees with itself.
        is_caught = (verdicts == LabelVerdict.REJECTED).sum() > max(_CAUGHT * judged.sum(), _CAUGHT * len(rows) / 2, 1)
        is_distrusted = bool(is_caught and is_self_supported.mean() < _CONSISTENT)
        if is_distrusted:
            # An invited label has been compared with its own submission, which is a fair test for a rare one too.
            verdicts[(judged | is_invited) & (together.rank > 0)] = LabelVerdict.REJECTED
        return verdicts, is_distrusted

    def _verdicts(self, labels: Integers, alone: LabelAssessment, together: LabelAssessment) -> Integers:
        verdicts = np.full(len(labels), LabelVerdict.PLAUSIBLE)
        is_telling = self._rates(self.usual.rank >= self._shortlist, labels) < _IMPLAUSIBLE
        verdicts[is_telling & (together.rank >= self._shortlist)] = LabelVerdict.IMPLAUSIBLE
        verdicts[self._contradicted(labels, alone, together)] = LabelVerdict.REJECTED
        verdicts[self._unsupported(labels, alone, together)] = LabelVerdict.REJECTED
        return verdicts

    def _is_self_supported(self, rows: Rows) -> Mask:
        """Return which labels (n,) a classifier of only the other `rows` predicts."""
        supported = []
        for part in _parts(rows):
            _, scores, one_hot = self._cross_validate(part)
            supported.append(scores[one_hot] == scores.max(axis=1))
        return np.concatenate(supported)

    def _cross_validate(self, rows: Rows) -> tuple[Values, Values, Mask]:
        """Fit on `rows`. Return the inverse covariance (n, n), and the leave-one-out scores and one-hot labels."""
        one_hot = rows.labels[:, None] == np.unique(rows.labels)
        precision = invert(_kernel(rows.features, rows.features, self.width) + _REFERENCE_NOISE * np.eye(len(rows)))
        return precision, one_hot - _left_out_errors(precision, one_hot.astype(np.float64)), one_hot

    def _contradicted(self, labels: Integers, alone: LabelAssessment, together: LabelAssessment) -> Mask:
        """Return a mask (n,) of the labels to reject because the reference is sure of another class."""
        sure = percentile(self.usual.confidence, _SURE_PERCENTILE)
        flagged = (alone.confidence >= sure) & (alone.rank > 0)
        usual_flags = (self.usual.confidence >= sure) & (self.usual.rank > 0)
        junk_rate = 1 - _SURE_PERCENTILE / 100
        junk = select_junk(alone.doubt + together.doubt, flagged, self._rates(usual_flags, labels), junk_rate)
        return junk & (flagged | (together.rank > 0))

    def _unsupported(self, labels: Integers, alone: LabelAssessment, together: LabelAssessment) -> Mask:
        """Return a mask (n,) of the labels to reject because neither the reference nor the submission supports them.

        The items on which the reference is unsure are judged apart: they are harder, and junk gathers among them.
        """
        flagged, usual_flags = together.rank >= self._shortlist, self.usual.rank >= self._shortlist
        junk_rate = 1 - self._shortlist / self._classes
        edges = [percentile(self.usual.confidence, each) for each in (_UNSURE_PERCENTILE, _SURE_PERCENTILE)]
        strata, usual_strata = np.digitize(alone.confidence, edges), np.digitize(self.usual.confidence, edges)
        junk = np.zeros(len(labels), np.bool_)
        for stratum in range(len(edges)):
            members = strata == stratum
            honest_rate = np.maximum(
                rate(usual_flags[usual_strata == stratum]), self._rates(usual_flags, labels[members])
            )
            junk[members] = select_junk(together.doubt[members], flagged[members], honest_rate, junk_rate)
        return junk & (together.rank > 0)

    def _rates(self, usual_flags: Mask, labels: Integers) -> Values:
        """Return how often reference items with each of these labels are flagged, since rare labels surprise more."""
        size = int(labels.max(initial=0)) + 1
        flags = np.bincount(self.known.labels[usual_flags], minlength=size)[labels]
        items = np.bincount(self.known.labels, minlength=size)[labels]
        return (flags + _CLASS_PRIOR * rate(usual_flags)) / (items + _CLASS_PRIOR)


class TranscriptChecker(LabelChecker):
    """Finds recordings with a wrong transcript, by treating the reference set's recurring transcripts as classes.

    A classifier that is fitted on one speaker's recordings recognizes nearly all of that speaker's words, but may be
    confidently wrong about another voice. So this checker ignores the classifier's confidence, and tolerates more
    errors in a submission than the classifier makes on the reference set.
    """

    def _verdicts(self, labels: Integers, alone: LabelAssessment, together: LabelAssessment) -> Integers:
        junk_rate = (self._classes - self._shortlist) / (self._classes - 1)
        usual_rate = self._rates(self.usual.rank >= self._shortlist, labels)
        has_other_takes = np.bincount(labels)[labels] >= _VOUCHING_TAKES
        unaided = np.full(len(labels), _MISHEARD_ALONE)
        allowances = unaided, np.where(has_other_takes, _MISHEARD_TOGETHER, unaided)
        verdicts = np.full(len(labels), LabelVerdict.PLAUSIBLE)
        for assessment, allowance in zip((alone, together), allowances, strict=True):
            honest_rate = usual_rate + (1 - usual_rate) * allowance
            junk = select_junk(assessment.doubt, assessment.rank >= self._shortlist, honest_rate, junk_rate)
            verdicts[junk & (assessment.rank > 0)] = LabelVerdict.REJECTED
        return verdicts


@dataclass(frozen=True, slots=True)
class LabelRange:
    """The very wide bounds outside which a submitted item's numeric label, such as a price, is rejected as absurd.

    Training jobs scale the label by the reference set, so one huge value would overflow their loss.

    Attributes:
        view: Reads the cells of an item.
        column: The name of the label's column.
        low: The smallest accepted value.
        high: The largest accepted value.
    """

    view: RowView
    column: str
    low: float
    high: float

    @classmethod
    def fit(cls, view: RowView, reference: Sequence[Item]) -> Self | None:
        """Return bounds that lie 100 times the reference set's range of labels below and above that range.

        Returns None unless the label is a number that varies in the reference.
        """
        name = next((each.name for each in with_role(view.columns, "label") if each.kind == "number"), None)
        if name is None:
            return None
        values = [view.cells(item)[name] for item in reference]
        margin = _ABSURD_WIDTHS * (max(values) - min(values))
        return cls(view, name, min(values) - margin, max(values) + margin) if margin else None

    def find_absurd(self, items: Sequence[Item]) -> Mask:
        """Return a mask (n,) of the items whose numeric label lies outside the bounds."""
        values = np.array([self.view.cells(item)[self.column] for item in items])
        return (values < self.low) | (values > self.high)


def _parts(rows: Rows) -> list[Rows]:
    return [rows.take(places) for places in np.array_split(np.arange(len(rows)), math.ceil(len(rows) / _AT_ONCE))]


def _kernel(first: Features, second: Features, width: float) -> Values:
    """Return the rational quadratic kernel, which resembles the Gaussian one but needs no exponential function."""
    base = 1 / (1 + squared_distances(first, second) / (2 * width * width))
    return np.square(np.square(base))


def _left_out_errors(precision: Values, targets: Values) -> Values:
    """Return the error (n, classes) of predicting each of the `targets` from the others."""
    return multiply(precision, targets) / np.diagonal(precision)[:, None]


def _from_every_class(labels: Integers, count: int) -> Integers:
    """Return the places of up to `count` items, taken from the classes in turn."""
    by_class = np.argsort(labels, kind="stable")
    turn = np.arange(len(labels)) - np.searchsorted(labels[by_class], labels[by_class])
    return np.sort(by_class[np.argsort(turn, kind="stable")[:count]])
