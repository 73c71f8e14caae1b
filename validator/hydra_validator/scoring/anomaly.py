"""Find the submitted items that are off a campaign's topic, without rejecting those that are merely unfamiliar.

The anomaly detector tells which items are unlike the sponsor's reference set. An *absent group*, an honest population
that the reference lacks, is unfamiliar too, but it still has near relatives in the reference. An off-topic item is
about as far from its nearest relative as two arbitrary reference items are from each other.
"""

import math
from collections.abc import Sequence

import numpy as np
from sklearn.ensemble import IsolationForest

from hydra_validator.scoring.flag_rates import percentile, rate, select_junk
from hydra_validator.scoring.linalg import multiply
from hydra_validator.scoring.neighbors import nearest, typical_distance
from hydra_validator.scoring.rows import Features, Integers, Mask, Rows, Values

# Each measure is an integer in which the distance from the reference's median to its 90th percentile is this large.
_UNIT = 1000  # of a measure: the distance from the reference's median to its 90th percentile
_DISTANCE_STEPS = 16  # per step of a feature
_NEIGHBORS = 10
_FOLDS, _TREES = 2, 100
_FOREST_STEPS = 1_000_000  # hides the last bits of a sum; the seed keeps anybody from aiming at a boundary

# The limits of a topic. An "absent group" is an honest population that the reference lacks.
_UNFAMILIAR_PERCENTILE = 90
_REMOTE = 0.58  # of the way from the edge of the reference to an unrelated item
_CLASS_REACH = 1.12  # of the typical distance within a class
# The shares of the unfamiliar items that are remote: in an absent group, and in an off-topic submission.
_REMOTE_IN_ABSENT_GROUP, _REMOTE_OFF_TOPIC = 0.5, 0.8
_MARGIN = 1.05  # beyond the reference's own outliers
_KNOWN_CLASS = 10  # reference items
_WEAK_AFFINITY = 0.45  # of the usual one; absent groups keep more than half of it
_WEAK_IN_ABSENT_GROUP, _WEAK_OFF_TOPIC = 0.3, 0.7  # the first is in addition to the reference's own rate
_SAMPLE, _NOISE_ROWS = 1024, 64


class AnomalyDetector:
    """Scores how unlike a campaign's reference set an item is. A high score alone rejects nothing.

    The score is the sum of three measures, each in units of the reference's own spread:

    - The distance to the nearest reference item (Ramaswamy et al. 2000) is sharp if the reference is clean.
    - The mean distance to the ten nearest items of the `core` holds if the reference has anomalies itself.
    - An isolation forest (Liu et al. 2008) notices single features that are out of range. It has half the weight.

    Attributes:
        core: The features of the nine tenths of the reference that are least isolated.
        usual: The three measures (3, n) of the reference's items, each taken without the item itself.
        unfamiliar: The score that a tenth of the reference exceeds. Above it, an item's topic is examined.
    """

    def __init__(self, features: Features, seed: int) -> None:
        """Fit on the reference's `features` (n, d)."""
        self.features = features
        self.forests = [IsolationForest(n_estimators=_TREES, random_state=seed + fold) for fold in range(_FOLDS)]
        folds = np.arange(len(features)) % _FOLDS
        isolation = np.zeros(len(features), np.int64)
        for fold, forest in enumerate(self.forests):
            # A forest finds the rows that it was fitted on less isolated than new ones, so each is scored by another
            # forest.
            forest.fit(features[folds != fold].astype(np.float32))
            isolation[folds == fold] = _isolation(forest, features[folds == fold])
        in_core = np.argsort(np.argsort(isolation, kind="stable")) < len(features) * 9 // 10
        self.core = features[in_core]
        to_core = nearest(features, self.core, _NEIGHBORS + 1)
        # An item of the core is its own nearest neighbor there, which must not count.
        to_core = np.where(in_core[:, None], to_core[:, 1:], to_core[:, :-1])
        to_nearest = nearest(features, features, 1, leave_one_out=True)
        self.usual: Integers = np.stack([_total(to_nearest), _total(to_core), isolation])
        self.unfamiliar = percentile(self._combine(self.usual), _UNFAMILIAR_PERCENTILE)

    def score(self, features: Features) -> Integers:
        """Return the anomaly score (n,) of each item, given its `features` (n, d). It is about 0 for a typical item."""
        isolation = np.sum([_isolation(forest, features) for forest in self.forests], axis=0) // _FOLDS
        to_nearest = nearest(features, self.features, 1)
        to_core = nearest(features, self.core, _NEIGHBORS)
        return self._combine(np.stack([_total(to_nearest), _total(to_core), isolation]))

    def _combine(self, measures: Integers) -> Integers:
        """Return the anomaly scores (n,) for these `measures` (3, n)."""
        ordered = np.sort(self.usual)
        median = ordered[:, len(self.features) // 2, None]
        spread = np.maximum(1, ordered[:, len(self.features) * 9 // 10, None] - median)
        to_nearest, to_core, isolation = (measures - median) * _UNIT // spread
        return np.asarray(to_nearest + to_core + isolation // 2)


class ClassAffinity:
    """Finds off-topic items by their *affinity*: the largest dot product of their embedding with the mean of a class.

    If the reference set covers a broad topic, honest and off-topic items alike are far from the nearest reference item.
    Their similarity to the classes' means still tells them apart. If the items of a class have no common topic, many
    reference items have a low affinity too, and this check rejects nothing.

    Attributes:
        centers: The mean embeddings (d, classes) of the reference's classes that are not rare.
        limits: The affinity (classes,) below which an item is flagged.
        honest_rate: The share of flagged items to expect in an honest submission, even of a kind that the reference
            lacks.
    """

    def __init__(self, reference: Rows) -> None:
        """Fit on the items of classes that have several."""
        centers, limits, weak = [], [], []
        for label in np.unique(reference.labels):
            members = reference.features[reference.labels == label].astype(np.int64)
            total = members.sum(axis=0)
            usual = (members * (total - members)).sum(axis=1) / (len(members) - 1)
            centers.append(total / len(members))
            limits.append(_WEAK_AFFINITY * percentile(usual, 50))
            weak.append(usual < limits[-1])
        self.centers: Values = np.array(centers).T
        self.limits: Values = np.array(limits)
        self.honest_rate = rate(np.concatenate(weak)) + _WEAK_IN_ABSENT_GROUP

    def reject(self, features: Features) -> Mask:
        """Return a mask (n,) of the off-topic items of one submission, given their embeddings `features` (n, d)."""
        affinity = multiply(features.astype(np.float64), self.centers)
        shortfall = self.limits[affinity.argmax(axis=1)] - affinity.max(axis=1)
        return select_junk(shortfall, shortfall > 0, self.honest_rate, _WEAK_OFF_TOPIC)


class TopicBoundary:
    """Decides which texts or images are off a campaign's topic, by their distance to the sponsor's reference set.

    Attributes:
        reference: The encoded reference set.
        remote: The distance to the nearest reference item within which most of an honest but unfamiliar population
            stays.
        remote_by_class: Like `remote`, to the nearest item of the same class, for the classes that the reference knows
            well.
        unrelated: The distance to the nearest reference item beyond which an item is off topic in any submission.
        affinity: A further check of a whole submission, if the features are embeddings.
    """

    def __init__(self, reference: Rows, rare_classes: Sequence[int], *, are_embeddings: bool) -> None:
        """Find the limits for a reference in random order."""
        self.reference = reference
        usual = _to_nearest_other(reference.features[:_SAMPLE], reference.features)
        unrelated = min(typical_distance(reference.features), _distance_of_scrambled(reference))
        edge, extreme = percentile(usual, _UNFAMILIAR_PERCENTILE), percentile(usual, 98)
        self.unrelated = max(unrelated, _MARGIN * percentile(usual, 99))
        self.remote = max(extreme, edge + _REMOTE * (unrelated - edge))
        self.remote_by_class: dict[int, float] = {}
        for label in np.flatnonzero(np.bincount(reference.labels) >= _KNOWN_CLASS).tolist():
            spread = typical_distance(reference.features[reference.labels == label])
            self.remote_by_class[label] = max(extreme, min(self.remote, _CLASS_REACH * spread))
        covered = reference.take(~np.isin(reference.labels, rare_classes))
        self.affinity = ClassAffinity(covered) if are_embeddings and covered else None

    def find_unrelated(self, rows: Rows) -> Mask:
        """Return a mask (n,) of the items that are so far from the whole reference set that each is off topic on its
        own.
        """
        return _to_nearest(rows.features, self.reference.features) > self.unrelated

    def reject(self, rows: Rows, is_unfamiliar: Mask) -> Mask:
        """Return a mask (n,) of the items of one submission that are rejected as off topic.

        Items that are far from the reference set are rejected only if the submission has more of them than an honest
        one would. Items that fail the `affinity` check are rejected as well.

        Args:
            rows: The submission's `n` encoded items.
            is_unfamiliar: A mask (n,) of the items with a high anomaly score. Only these are tested by their distance.
        """
        excess = _to_nearest(rows.features, self.reference.features) - self.remote
        for label in self.remote_by_class.keys() & rows.labels.tolist():
            relatives = self.reference.features[self.reference.labels == label]
            members = rows.labels == label
            excess[members] = _to_nearest(rows.features[members], relatives) - self.remote_by_class[label]
        rejected = self.affinity.reject(rows.features) if self.affinity else np.zeros(len(rows), np.bool_)
        rejected[is_unfamiliar] |= _select_remote(excess[is_unfamiliar])
        return rejected


class TableTopic:
    """Finds the rows of a submitted table whose numbers are random noise. It replaces `TopicBoundary` for tables.

    A table's columns already fix its topic, so a row is off topic only if its numbers are as isolated as noise.

    Attributes:
        numbers: The numeric features (n, p) of the reference set.
        remote: The distance to the nearest other row that most rows of uniform noise exceed.
    """

    def __init__(self, numbers: Features) -> None:
        """Find the limit for a reference in random order."""
        self.numbers = numbers
        self.remote = math.inf
        if numbers.size:
            low, high = numbers.min(axis=0), numbers.max(axis=0).astype(np.int64)
            noise = np.random.RandomState(0).randint(low, high + 1, (_NOISE_ROWS, len(low)), np.int64).astype(np.int8)
            of_noise = _to_nearest_other(noise, np.concatenate([numbers, noise]))
            usual = _to_nearest_other(numbers[:_SAMPLE], numbers)
            self.remote = max(percentile(usual, 95), percentile(of_noise, 50) * 0.6)

    def find_unrelated(self, rows: Rows) -> Mask:
        """Return a mask (n,) that is all False, since no row of a table is rejected as off topic on its own."""
        return np.zeros(len(rows), np.bool_)

    def reject(self, rows: Rows, is_unfamiliar: Mask) -> Mask:
        """Return a mask (n,) of the rows of one submission that are noise, among those that `is_unfamiliar` (n,) marks.

        The rows of an honest population that the reference lacks are near each other, and pass.
        """
        rejected = np.zeros(len(rows), np.bool_)
        given = rows.features[is_unfamiliar, : self.numbers.shape[1]]
        if given.size:
            isolation = _to_nearest_other(given, np.concatenate([self.numbers, given]))
            rejected[is_unfamiliar] = _select_remote(isolation - self.remote)
        return rejected


def _select_remote(excess: Values) -> Mask:
    """Return the items beyond their limit, if there are more than in a group that the reference merely lacks."""
    is_remote = excess > 0
    return is_remote & select_junk(excess, is_remote, _REMOTE_IN_ABSENT_GROUP, _REMOTE_OFF_TOPIC)


def _distance_of_scrambled(reference: Rows) -> float:
    """Return how near an item with permuted features comes to the reference by chance."""
    order = np.random.RandomState(0).permutation(reference.features.shape[1])
    return percentile(_to_nearest(reference.features[:_NOISE_ROWS, order], reference.features), 75)


def _to_nearest(features: Features, pool: Features) -> Values:
    return np.sqrt(nearest(features, pool, 1)[:, 0])


def _to_nearest_other(features: Features, pool: Features) -> Values:
    """Return the distance (n,) from some rows of a `pool` to the nearest other one."""
    return np.sqrt(nearest(features, pool, 1, leave_one_out=True)[:, 0])


def _total(squared: Integers) -> Integers:
    """Return the sum (n,) of distances whose squares (n, k) are given, in steps."""
    return np.asarray((np.sqrt(squared) * _DISTANCE_STEPS).astype(np.int64).sum(axis=1))


def _isolation(forest: IsolationForest, features: Features) -> Integers:
    scores: Integers = np.rint(-forest.score_samples(features.astype(np.float32)) * _FOREST_STEPS).astype(np.int64)
    return scores
