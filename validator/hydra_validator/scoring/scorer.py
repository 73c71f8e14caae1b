"""The three questions about an item, asked of one submission after another: is it new, valid, and needed?

An item's gap is its distance to the nearest reference items, relative to that to all of them. Blurring a photo or
misspelling a text widens the gap too. Such items are welcome, but they earn no more than typical ones, so that nobody
gains by spoiling data.
"""

from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial
from typing import NamedTuple, Self

import numpy as np
from numpy.typing import NDArray

from hydra_node.datasets.items import Item
from hydra_validator.scoring import coherence, rule
from hydra_validator.scoring.anomaly import AnomalyDetector, TableTopic, Topic
from hydra_validator.scoring.duplicates import DuplicateIndex
from hydra_validator.scoring.encoders import Encoder
from hydra_validator.scoring.encoders.images import ImageEncoder
from hydra_validator.scoring.encoders.tables import TableEncoder
from hydra_validator.scoring.evidence import percentile
from hydra_validator.scoring.labels import LabelChecker, LabelVerdict
from hydra_validator.scoring.neighbors import nearest, squared_distances
from hydra_validator.scoring.pieces import map_pieces
from hydra_validator.scoring.rows import Features, Integers, Mask, Quality, Rows, Values

# How much is a valid, new item needed? The less the reference has of its kind, the more.


TYPICAL = 1 / 9
"""The mean need of items that are like the reference."""
DEGRADED_ITEMS = 48
"""How many reference items are degraded, to learn what that does to their features."""
_NEIGHBORS, _SAMPLE = 5, 256


@dataclass(frozen=True, slots=True)
class Need:
    """The gaps in a reference.

    Attributes:
        reference: Its features (n, d), in random order.
        usual: The sorted gaps (n,) of its own items.
        scarcity: The need (classes,) for each class, from 0 if it has an equal share to 1/2 if it is absent.
        degradations: For each way to degrade items, the direction (d,) in which that moves features, and the position
            along it from which an item counts as degraded.
    """

    reference: Features
    usual: Values
    scarcity: Values
    degradations: list[tuple[Integers, float]]

    @classmethod
    def fit(cls, reference: Features, counts: Integers, degraded: Sequence[Features]) -> Self:
        """Fit on a `reference`, given its `counts` by class and the features of its first items when `degraded`."""
        degradations = []
        for features in degraded:
            direction = (features.astype(np.int64) - reference[: len(features)]).sum(axis=0)
            degradations.append((direction, percentile(reference @ direction, 97)))
        usual = np.sort(_gaps(reference, reference, leave_one_out=True))
        missing = np.maximum(0, 1 - counts * len(counts) / len(reference))
        return cls(reference, usual, np.square(missing) / 2, degradations)

    def measure(self, rows: Rows, confirmed: Mask) -> Values:
        """Return the need (n,) for each item, from 0 to 1. Only items with a `confirmed` label exceed `TYPICAL`."""
        rank = np.searchsorted(self.usual, _gaps(rows.features, self.reference)) / len(self.usual)
        # The eighth power keeps the bonus for real gaps, so that a well-covered group loses at most a tenth.
        need = np.maximum(np.square(np.square(np.square(rank))), self.scarcity[rows.labels])
        doubtful = ~confirmed | (rows.quality != Quality.SOUND)
        for direction, limit in self.degradations:
            doubtful |= rows.features @ direction > limit
        return np.where(doubtful, np.minimum(need, TYPICAL), need)


def _gaps(features: Features, reference: Features, *, leave_one_out: bool = False) -> Values:
    to_nearest = nearest(features, reference, _NEIGHBORS, leave_one_out=leave_one_out).sum(axis=1)
    to_all = squared_distances(reference[:_SAMPLE], features).sum(axis=0)
    return np.asarray(to_nearest / np.maximum(to_all, 1))


# The three questions about an item, asked of one submission after another: is it new, valid, and needed?


Reasons = NDArray[np.object_]
Signal = Callable[[Rows, Rows], Mask]
"""Maps the reference and the items of one submission to those that it rejects."""
_SAMPLE = 1024  # reference items that a `Signal` sees


class Scored(NamedTuple):
    """For each of `n` items: its bucket (0 if rejected), reason ("" if accepted), anomaly score and novelty."""

    buckets: Integers
    reasons: Reasons
    anomaly: Integers
    novelty: Values


@dataclass(frozen=True, slots=True)
class Scorer:
    """Scores submissions in commit order, since a copy belongs to the first."""

    seed: int
    sample: Rows
    seen: set[bytes]
    duplicates: DuplicateIndex
    detector: AnomalyDetector
    topic: Topic | TableTopic
    signals: list[tuple[str, Signal]]
    labels: LabelChecker | None
    need: Need

    @classmethod
    def fit(cls, items: Sequence[Item], encoder: Encoder, seed: int) -> Self:
        """Fit on the distinct `items` of a reference set, in random order. The `seed` is unknown to contributors."""
        reference = Rows.join(map_pieces(encoder.encode, items))
        detector = AnomalyDetector.fit(reference.features, seed)
        counts = np.bincount(reference.labels, minlength=encoder.schema.classes)
        topic: Topic | TableTopic
        if isinstance(encoder, TableEncoder):
            numbers = len(encoder.center)
            topic = TableTopic.fit(reference.features[:, :numbers])
        else:
            numbers = reference.appearance.shape[1]
            topic = Topic.fit(reference)
        return cls(
            seed=seed,
            sample=reference.take(slice(_SAMPLE)),
            seen={item.features for item in items},
            duplicates=DuplicateIndex.fit(reference, numbers),
            detector=detector,
            topic=topic,
            signals=_signals(encoder),
            labels=LabelChecker.fit(reference) if np.count_nonzero(counts) > 1 else None,
            need=Need.fit(reference.features, counts, encoder.degrade(items[:DEGRADED_ITEMS])),
        )

    def score(self, items: Sequence[Item], rows: Rows) -> Scored:
        """Score the well-formed `items` of the next submission, given as `rows`. There must be at least one."""
        reasons = np.full(len(rows), "", dtype=object)
        anomaly = self.detector.score(rows.features)

        # New? Copies go first, or they would vouch for their sources and dilute the evidence against junk.
        novelty = np.zeros(len(rows))
        repeated = self._find_repeated(items)
        copies = repeated.copy()
        copies[~repeated], novelty[~repeated] = self.duplicates.find(rows.take(~repeated))
        reasons[copies] = rule.NEAR_DUPLICATE
        reasons[repeated] = rule.EXACT_DUPLICATE

        # Valid?
        labels = np.full(len(rows), LabelVerdict.PLAUSIBLE)
        if not copies.all():
            reasons[~copies], labels[~copies] = self._validate(rows.take(~copies), anomaly[~copies])
        # The order is secret, since some checks compare an item with others of its submission by position.
        fresh = np.random.RandomState(self.seed).permutation(np.flatnonzero(~repeated))
        if len(fresh):
            for reason, signal in self.signals:
                reasons[fresh[signal(self.sample, rows.take(fresh))]] = reason
        reasons[self.topic.find_unrelated(rows) | (rows.quality == Quality.ABSURD)] = rule.OUT_OF_DISTRIBUTION
        counts = Counter(reasons[fresh])
        reasons[reasons == ""] = rule.judge_submission(counts)

        # Only accepted items are remembered, so a mislabeled early copy takes nothing from its owner.
        accepted = reasons == ""
        self.duplicates.add(rows.take(accepted))
        self.seen.update(items[place].features for place in np.flatnonzero(accepted).tolist())

        # Needed?
        need = self.need.measure(rows, confirmed=labels == LabelVerdict.CONFIRMED)
        buckets = rule.buckets(need, novelty, rule.retained(counts[""], len(fresh) - counts[""]))
        buckets[labels == LabelVerdict.IMPLAUSIBLE] = 1
        return Scored(np.where(accepted, buckets, 0), reasons, anomaly, novelty)

    def _find_repeated(self, items: Sequence[Item]) -> Mask:
        """Return which items occurred before, byte for byte."""
        repeated, earlier = [], set()
        for item in items:
            repeated.append(item.features in self.seen or item.features in earlier)
            earlier.add(item.features)
        return np.array(repeated)

    def _validate(self, rows: Rows, anomaly: Integers) -> tuple[Reasons, Integers]:
        """Return why items are invalid, and the `LabelVerdict` on each label. The most basic fault is named."""
        reasons = np.full(len(rows), "", dtype=object)
        labels = self.labels.judge(rows) if self.labels else np.full(len(rows), LabelVerdict.CONFIRMED)
        reasons[labels == LabelVerdict.REJECTED] = rule.LABEL_MISMATCH
        unfamiliar = np.flatnonzero(anomaly > self.detector.unfamiliar)
        reasons[unfamiliar[self.topic.reject(rows.take(unfamiliar))]] = rule.OUT_OF_DISTRIBUTION
        return reasons, labels


def _signals(encoder: Encoder) -> list[tuple[str, Signal]]:
    """Return the signals that suit a campaign's kind of data, each with the reason that it gives."""
    if encoder.schema.is_picture:
        return [(rule.INCOHERENT, coherence.blank_photos)]
    if isinstance(encoder, ImageEncoder):
        return [(rule.INCOHERENT, coherence.noisy_pixels)]
    if isinstance(encoder, TableEncoder):
        return [(rule.INCOHERENT, partial(coherence.shuffled_rows, categories=len(encoder.categories)))]
    signals: list[tuple[str, Signal]] = []
    if encoder.schema.has_replies:
        signals.append((rule.REPLY_MISMATCH, coherence.unfitting_replies))
    if encoder.models.language is not None:
        signals.append((rule.INCOHERENT, coherence.word_salad))
    return signals
