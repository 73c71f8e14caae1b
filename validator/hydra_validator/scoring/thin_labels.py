"""What can still be said about the labels of a class that the reference hardly knows?

Whatever the class is like, it is unlike the other classes. So the items that a submission gives its label must differ,
as a group, from those with any other label. That exposes common items under a thin label, and thin labels that were
drawn at random. If thin labels were swapped throughout, the reference's few examples are the ones that do not fit.
Nothing here exposes a different topic.
"""

import math

import numpy as np

from hydra_validator.scoring.evidence import percentile, select_junk
from hydra_validator.scoring.rows import Features, Mask, Rows, Values

_AT_ONCE = 256  # items of a submission that vouch for each other
_LEAST_MEMBERS, _LEAST_PEERS = 3, 8
_TYPICAL_PERCENTILE = 80
_LEAST_EXAMPLES, _MISPLACED = 5, 0.75  # how many examples show a swap, if more than this share of them is misplaced
_HONEST_RATE, _JUNK_RATE = 0.5, 0.85  # the first is for classes that overlap; distinct ones have far fewer flags


def find_indistinct(reference: Rows, rows: Rows, *, is_distrusted: bool) -> Mask:
    """Return the items of one submission whose thin label is rejected.

    Args:
        reference: A sample of the reference.
        rows: At least one item, in random order.
        is_distrusted: Whether the submission has other wrong labels. Then a single flag rejects an item.
    """
    parts = np.array_split(np.arange(len(rows)), math.ceil(len(rows) / _AT_ONCE))
    likeness = np.concatenate([_likeness_to_rival(reference, rows.take(part)) for part in parts])
    measured = ~np.isnan(likeness)
    flagged = likeness[measured] > 0
    rejected = np.zeros(len(rows), np.bool_)
    rejected[measured] = select_junk(likeness[measured], flagged, _HONEST_RATE, _JUNK_RATE) | (flagged & is_distrusted)
    return rejected


def _likeness_to_rival(reference: Rows, rows: Rows) -> Values:
    """Return by how much (n,) each item is more like its nearest other class than that class's own outliers are.

    It is NaN where the label is not thin, or where a class has too few members to tell.
    """
    likeness = np.full(len(rows) + len(reference), np.nan)
    labels = np.concatenate([rows.labels, reference.labels])
    classes = np.flatnonzero(np.bincount(labels) >= _LEAST_MEMBERS)
    is_thin = np.concatenate([rows.thin, reference.thin])
    is_judged = is_thin & np.isin(labels, classes) & np.isin(labels, rows.labels)
    if len(classes) < 2:
        return likeness[: len(rows)]

    is_member = labels[:, None] == classes
    to_center = _to_centers(np.concatenate([rows.features, reference.features]), is_member)
    rivals = np.where(is_member, np.inf, to_center).argmin(axis=1)
    for place in np.flatnonzero(is_judged):
        own, rival = is_member[place].argmax(), rivals[place]
        # If the item really belongs to the rival, it leans toward its label no more than the rival's members do.
        lean = to_center[:, rival] - to_center[:, own]
        # The submission's own are the better measure: they share its conditions, and its mistakes.
        peers = np.flatnonzero(is_member[: len(rows), rival])
        usual = lean[peers] if len(peers) >= _LEAST_PEERS else lean[is_member[:, rival]]
        likeness[place] = percentile(usual, _TYPICAL_PERCENTILE) - lean[place]

    # An example may resemble the rest of the reference, whose camera or dialect it shares. That shows no swap.
    is_misplaced = (likeness > 0) & np.isin(classes[rivals], rows.labels[rows.thin])
    examples = len(rows) + np.flatnonzero(is_judged[len(rows) :])
    if len(examples) >= _LEAST_EXAMPLES and is_misplaced[examples].mean() > _MISPLACED:
        likeness[is_judged] = np.inf
    return likeness[: len(rows)]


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
