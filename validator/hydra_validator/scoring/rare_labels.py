"""Check the labels of *rare* classes, of which the reference set has too few examples to train a classifier.

Whatever such a class is like, it is unlike the other classes. So the items with its label must lean toward their own
mean more than other items do. An item's *rank* is the share of those others that lean less. Labels that say nothing
have a mean rank of one half (Mann and Whitney 1947), whereas even overlapping classes reach about three quarters.

That separates submissions, not items. It exposes common items under a rare label, and rare labels that were drawn at
random or swapped throughout. It does not expose a few wrong labels among right ones, nor a different topic.
"""

import math
from typing import NamedTuple

import numpy as np

from hydra_validator.scoring.linalg import sum_rows
from hydra_validator.scoring.rows import Features, Mask, Rows, Values

_AT_ONCE = 256  # items of a submission that vouch for each other
# The fewest items that allow a test: of one class, to compare it with, and of the reference's rare examples.
_LEAST_MEMBERS, _LEAST_OTHERS, _LEAST_EXAMPLES = 3, 14, 6
_INFORMATIVE, _CHANCE = 0.68, 0.4  # a mean rank, and how far below it chance may put a single item
_DISTINCT = 0.85  # a rank


class _Ranks(NamedTuple):
    """Ranks of the items with a rare label. They are NaN for other items, and where there is too little to compare.

    Attributes:
        in_reference: The ranks (n,) of the submitted items among the reference's items of covered classes.
        in_submission: The ranks (n,) of the submitted items among those that the submission labels otherwise.
        of_examples: The ranks (m,) of the reference's items among the items that the submission labels otherwise.
    """

    in_reference: Values
    in_submission: Values
    of_examples: Values


def reject_rare_labels(reference: Rows, rows: Rows, *, is_distrusted: bool) -> Mask:
    """Return a mask (n,) of one submission's items whose label names a rare class and seems to be no better than
    random.

    A class is rare if the reference set has too few examples of it for a classifier.

    Args:
        reference: A sample of the encoded reference set.
        rows: The submission's `n` encoded items, at least one, in random order.
        is_distrusted: Whether the submission has other wrong labels. Then each item must stand out by itself.
    """
    rejected = np.zeros(len(rows), np.bool_)
    for part in np.array_split(np.arange(len(rows)), math.ceil(len(rows) / _AT_ONCE)):
        ranks = _rank(reference, rows.take(part))
        if is_distrusted:
            rejected[part] = (ranks.in_reference < _DISTINCT) | (ranks.in_submission < _DISTINCT)
        elif _say_nothing(ranks.in_reference) or _say_nothing(ranks.in_submission) or _are_swapped(ranks):
            rejected[part] = rows.rare[part]
    return rejected


def _say_nothing(ranks: Values) -> bool:
    known = ranks[~np.isnan(ranks)]
    return math.fsum(known) < _INFORMATIVE * len(known) - _CHANCE * math.sqrt(len(known))


def _are_swapped(ranks: _Ranks) -> bool:
    """Return whether the submission's classes are distinct, and yet the reference's examples do not fall into them."""
    submitted = ranks.in_submission[~np.isnan(ranks.in_submission)]
    are_distinct = math.fsum(submitted) > _DISTINCT * len(submitted)
    has_examples = np.count_nonzero(~np.isnan(ranks.of_examples)) >= _LEAST_EXAMPLES
    return bool(are_distinct and has_examples and _say_nothing(ranks.of_examples))


def _rank(reference: Rows, rows: Rows) -> _Ranks:
    labels = np.concatenate([rows.labels, reference.labels])
    is_submitted = np.arange(len(labels)) < len(rows)
    is_covered = ~is_submitted & ~np.concatenate([rows.rare, reference.rare])
    classes = np.flatnonzero(np.bincount(labels) >= _LEAST_MEMBERS)
    to_center = _to_centers(np.concatenate([rows.features, reference.features]), labels[:, None] == classes)
    to_covered = to_center[:, np.isin(classes, labels[is_covered])].min(axis=1, initial=np.inf)
    given = np.isin(classes, rows.labels)
    to_given = sum_rows(to_center[:, given]) / max(1, int(given.sum()))

    in_reference, in_submission = np.full((2, len(labels)), np.nan)
    for column in np.flatnonzero(np.isin(classes, rows.labels[rows.rare])):
        members, to_own = labels == classes[column], to_center[:, column]
        if np.isfinite(to_covered).all():
            in_reference[members] = _share_below(to_covered - to_own, members, is_covered)
        if given.sum() > 1:
            in_submission[members] = _share_below(to_given - to_own, members, is_submitted & ~members)
    return _Ranks(in_reference[is_submitted], in_submission[is_submitted], in_submission[~is_submitted])


def _share_below(lean: Values, members: Mask, others: Mask) -> Values:
    """Return for each member the share of the others that lean less."""
    if others.sum() < _LEAST_OTHERS:
        return np.full(members.sum(), np.nan)
    return np.asarray(np.searchsorted(np.sort(lean[others]), lean[members]) / others.sum())


def _to_centers(features: Features, is_member: Mask) -> Values:
    """Return the squared distances (n, classes) to the classes' true means, estimated without the item itself.

    The distance to the mean of a few members would be too large, which would count against small classes.
    """
    values = features.astype(np.float64)  # whole numbers, exact in any order
    squares = np.einsum("ij,ij->i", values, values)
    to_members = np.outer(squares, is_member.sum(axis=0)) - 2 * (values @ (values.T @ is_member)) + squares @ is_member
    own_share = to_members * is_member
    others = is_member.sum(axis=0) - is_member
    among_others = own_share.sum(axis=0) - 2 * own_share
    return np.asarray(to_members / others - among_others / (2 * others * (others - 1)))
