"""Find the submissions that contradict the reference or other contributors. These are pure functions of arrays.

Counting a classifier's errors would single out the very people whom a campaign is for: a model of the reference also
errs on honest items from a group that the reference lacks. So an item is compared only with *witnesses* that resemble
it, and a submission stands out only if it has far more contradictions than the witnesses have among themselves.
Nobody is a witness for their own items, since wrong labels can be consistent.
"""

from collections import Counter, defaultdict
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any, NamedTuple, Self

import numpy as np
from numpy.typing import NDArray
from scipy.stats import binom
from sklearn.linear_model import LogisticRegression

Mask = NDArray[np.bool_]
Numbers = NDArray[np.int64]

REFERENCE = 0
"""The number of the reference, both as a submission and as a contributor."""
NOT_COMPARED = -1
_SIGNIFICANCE = 0.002
_MARGIN = 0.15  # by which an honest contributor's share of contradictions may exceed the witnesses'
_MAJORITY = 0.5
_FAR_SHARE = 0.1  # of the witnesses lie beyond the distance up to which items are compared
_FEW_EXAMPLES = 10  # with fewer examples, a class or a group is thin
_EXTREME_SHARE = 0.02
_BEST_AGREEING_SHARE = 0.25
_FOLDS = 4
_CONTRIBUTOR_FOLDS = 10
_MAX_WITNESSES_OF_CLASS = 400


@dataclass(frozen=True)
class LabeledItems:
    """What the `n` items of a campaign claim, including those of its reference. Equal values have equal numbers.

    Attributes:
        values: Each item's class, or its answer to a prompt, as (n,).
        submissions: Each item's submission, as (n,).
        contributors: Each item's contributor, as (n,).
        groups: Each item's values in the group columns, as (n, columns).
        is_table: Whether each feature is a fact of its own, such as an age, and so can define a group too.
    """

    values: Numbers
    submissions: Numbers
    contributors: Numbers
    groups: Numbers
    is_table: bool = False


class Testimony(NamedTuple):
    """What witnesses say about each of `n` items.

    Attributes:
        expected: The value that they would give it, or `NOT_COMPARED`, as (n,).
        usual_rate: How often they contradict an honest item of its kind, as (n,).
    """

    expected: Numbers
    usual_rate: NDArray[np.float64]

    @classmethod
    def empty(cls, count: int) -> Self:
        return cls(np.full(count, NOT_COMPARED), np.zeros(count))


class Contradictions(NamedTuple):
    """The `expected` value of each item, and the items of the submissions that stand out, each as (n,)."""

    expected: Numbers
    of_reference: Mask
    of_others: Mask


def compare_labels(answers: LabeledItems, features: NDArray[Any]) -> Contradictions:
    """Compare each item's class with that of similar items, given their `features` (n, width)."""
    centered = features - features.mean(axis=0)
    scaled = centered / (np.sqrt((centered**2).sum(axis=1).mean()) or 1)
    is_reference = answers.submissions == REFERENCE

    by_reference = Testimony.empty(len(features))
    populations = _populations(answers)
    for members in _each(populations, np.ones_like(is_reference)):
        _testify(answers, scaled, members & is_reference, members & ~is_reference, into=by_reference)
    of_reference = _standing_out(answers, by_reference)

    by_others = Testimony.empty(len(features))
    folds = answers.contributors % _CONTRIBUTOR_FOLDS  # so that many contributors need only a few classifiers
    for members in _each(populations, ~of_reference):
        for judged in _each(folds, members & ~is_reference):
            _testify(answers, scaled, members & ~judged, judged, into=by_others)
    suspects = _standing_out(answers, by_others)
    expected = np.where(of_reference, by_reference.expected, by_others.expected)
    return Contradictions(expected, of_reference, suspects)


def compare_answers(answers: LabeledItems, prompts: Numbers, *, classes: int | None) -> Contradictions:
    """Compare each answer with those that others of its group gave to the same one of the `prompts` (n,).

    The reference's answer decides, and otherwise the most common one. In a tie, nobody is contradicted by a majority,
    but two people who alone answered a prompt contradict each other. Honest people do no worse than a guess among the
    number of `classes`, which is None for free answers.
    """
    by_prompt = defaultdict(list)
    for index, key in enumerate(np.column_stack([prompts, answers.groups])):
        by_prompt[key.tobytes()].append(index)
    testimony = Testimony.empty(len(prompts))
    is_settled = np.zeros(len(prompts), np.bool_)
    for indices in by_prompt.values():
        # Repeating an answer gives a contributor no further vote.
        given = set(zip(answers.contributors[indices], answers.values[indices], strict=True))
        if len({contributor for contributor, _ in given}) < 2:
            continue
        known = Counter(value for contributor, value in given if contributor == REFERENCE)
        votes = known or Counter(value for _, value in given)
        is_settled[indices] = bool(known)
        most = max(votes.values())
        for index in indices:
            own = answers.values[index]
            rival = max(sorted(votes.keys() - {own}), key=votes.__getitem__, default=own)
            is_supported = votes[own] == most and (bool(known) or most > 1)
            testimony.expected[index] = own if is_supported else rival

    # Free answers nearly always differ, so the usual rate is that of the contributors who agree best.
    compared = (testimony.expected != NOT_COMPARED) & (answers.contributors != REFERENCE)
    differs = testimony.expected != answers.values
    rates = np.zeros(len(prompts))
    for given_by_one in _each(answers.contributors, compared):
        rates[given_by_one] = differs[given_by_one].mean()
    usual = float(np.quantile(rates[compared], _BEST_AGREEING_SHARE)) if compared.any() else 0
    testimony.usual_rate[:] = min(usual, 1 - 1 / classes) if classes else usual
    by_reference = testimony._replace(expected=np.where(is_settled, testimony.expected, NOT_COMPARED))
    of_reference = _standing_out(answers, by_reference)
    return Contradictions(testimony.expected, of_reference, _standing_out(answers, testimony) & ~of_reference)


def _populations(answers: LabeledItems) -> Numbers:
    """Number the sets of items that may judge each other: one for the reference's groups, and one for each other."""
    further = np.zeros((len(answers.values), 1), np.int64)
    for column in answers.groups.T:
        examples = np.bincount(column[answers.submissions == REFERENCE], minlength=column.max() + 1)
        further = np.column_stack([further, np.where(examples[column] < _FEW_EXAMPLES, column, -1)])
    return np.unique(further, axis=0, return_inverse=True)[1].ravel()


def _testify(answers: LabeledItems, features: NDArray[Any], witnesses: Mask, judged: Mask, *, into: Testimony) -> None:
    """Fill in what the `witnesses` say about the `judged` items."""
    labels = answers.values
    random = np.random.default_rng(0)
    members = [random.permutation(np.flatnonzero(own))[:_MAX_WITNESSES_OF_CLASS] for own in _each(labels, witnesses)]
    members = [each for each in members if len(each) > 1]  # one example cannot be cross-validated
    if len(members) < 2 or not judged.any():
        return
    known = np.concatenate(members)

    # How well do the witnesses predict each other? They are sorted by class, so each fold leaves some of every class.
    guesses = np.zeros(len(known), np.int64)
    distances = np.zeros(len(known))
    for fold in range(_FOLDS):
        held = np.arange(len(known)) % _FOLDS == fold
        rest = known[~held]
        guesses[held], distances[held] = _classify(features[rest], labels[rest], features[known[held]])
    errors = np.bincount(labels[known], guesses != labels[known], minlength=labels.max() + 1)
    counts = np.bincount(labels[known], minlength=len(errors))
    usual_rates = (errors + 1) / (counts + 2)
    # Holding out one of two or three examples makes their class look harder than it is.
    is_thin = counts < _FEW_EXAMPLES
    usual_rates[is_thin] = np.minimum(usual_rates[is_thin], max(_MAJORITY, errors.sum() / counts.sum()))

    expected, distance = _classify(features[known], labels[known], features[judged])
    is_far = distance > np.quantile(distances, 1 - _FAR_SHARE)
    is_familiar = ~is_far & (counts[labels[judged]] > 0)
    # A few examples do not show all of a thin class, so many of its honest items are taken for a common one.
    # Only an item that is typical of that common class counts as contradicted.
    claims_thin_class = is_thin[labels[judged]]
    for common in np.flatnonzero(~is_thin):
        typical = np.median(distances[labels[known] == common])
        is_familiar &= ~(claims_thin_class & (expected == common) & (distance > typical))
    if answers.is_table:
        # A few old people among the witnesses do not speak for all old people, so the extremes do not count.
        extremes = min(_FEW_EXAMPLES, int(_EXTREME_SHARE * len(known)))
        lowest, highest = np.sort(features[known], axis=0)[[extremes, -1 - extremes]]
        is_familiar &= ((lowest <= features[judged]) & (features[judged] <= highest)).all(axis=1)
    into.expected[judged] = np.where(is_familiar, expected, NOT_COMPARED)

    # A contributor with many far items comes from elsewhere, and then the witnesses err even on its near ones, such
    # as a photo with the background of another class. It takes a majority of contradictions to mark it.
    rates = usual_rates[labels[judged]]
    for own in _each(answers.contributors[judged], np.ones_like(is_far)):
        if is_far[own].mean() > 2 * _FAR_SHARE:
            rates[own] = np.maximum(rates[own], _MAJORITY - _MARGIN)
    into.usual_rate[judged] = rates


def _classify(known: NDArray[Any], labels: Numbers, unknown: NDArray[Any]) -> tuple[Numbers, NDArray[np.float64]]:
    """Return the class of each unknown item, and its mean squared distance from the known items of that class.

    Neither depends much on how many examples a class has, or thin classes would always seem wrong and far away.
    """
    guesses = LogisticRegression(class_weight="balanced", tol=1e-3, max_iter=500).fit(known, labels).predict(unknown)
    distances = np.zeros(len(unknown))
    for label in np.unique(guesses):
        members = known[labels == label]
        offsets = unknown[guesses == label] - members.mean(axis=0)
        distances[guesses == label] = (offsets**2).sum(axis=1) + members.var(axis=0).sum()
    return guesses, distances


def _standing_out(answers: LabeledItems, testimony: Testimony) -> Mask:
    """Return the items of the submissions that have too many contradictions, alone or with their contributor's rest."""
    compared = (testimony.expected != NOT_COMPARED) & (answers.submissions != REFERENCE)
    contradicted = compared & (testimony.expected != answers.values)
    tolerated = np.minimum(testimony.usual_rate + _MARGIN, 1)

    def is_significant(items: Mask) -> bool:
        chance = binom.sf(contradicted[items].sum() - 1, items.sum(), tolerated[items].mean())
        # Another population has more errors in one class and fewer in the next. Wrong labels have more in all.
        rates = [contradicted[own].mean() - tolerated[own].mean() for own in _each(answers.values, items)]
        return bool(chance < _SIGNIFICANCE and np.mean(rates) > 0)

    found = []
    for everything in _each(answers.contributors, compared):
        # Splitting items among small submissions must not hide them.
        is_suspect = is_significant(everything)
        for own in _each(answers.submissions, everything):
            if is_significant(own) or (is_suspect and contradicted[own].mean() > tolerated[own].mean()):
                found.append(answers.submissions[own][0])
    return np.isin(answers.submissions, found)


def _each(numbers: Numbers, among: Mask) -> Iterator[Mask]:
    """Split the items `among` by their numbers."""
    for number in np.unique(numbers[among]):
        yield among & (numbers == number)
