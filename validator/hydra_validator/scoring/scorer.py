"""The signals of a campaign, calibrated on its reference and applied to one submission after another."""

from __future__ import annotations

from typing import NamedTuple

import numpy as np

from hydra_node.campaigns.coverage import class_weights
from hydra_validator.scoring import evidence, rule
from hydra_validator.scoring.anomaly import AnomalyDetector
from hydra_validator.scoring.calibration import CERTAIN, Calibration
from hydra_validator.scoring.duplicates import DuplicateIndex
from hydra_validator.scoring.evidence import Reasons
from hydra_validator.scoring.labels import EVEN, LabelChecker, measure_replies
from hydra_validator.scoring.rows import Features, Integers, Rows
from hydra_validator.scoring.rule import Signal
from hydra_validator.scoring.synthetic import ResidualDetector, measure_mixture


class Verdicts(NamedTuple):
    """For each of `n` items: its bucket (0 if rejected), reason ("" if accepted), anomaly score and p-values."""

    buckets: Integers
    reasons: Reasons
    anomaly: Integers
    p_values: dict[Signal, Integers]


class Scorer:
    """Scores submissions in commit order, since a copy belongs to the first.

    Args:
        reference: The sponsor's encoded reference set.
        classes: The number of classes in the schema.
        seed: Fixes the isolation forests.
        raw: Whether the features are the items' own numbers, in which noise and averaging can be seen.
        replies: Whether they are those of a prompt and its reply.
    """

    def __init__(self, reference: Rows, classes: int, seed: int, *, raw: bool, replies: bool) -> None:
        self._anomalies, self._labels = AnomalyDetector(reference.features, seed), LabelChecker(reference)
        usual = {rule.ANOMALY: self._anomalies.usual[0], rule.DISTANCE: self._anomalies.usual[1]}
        usual[rule.LABEL], self._gaps = self._labels.usual[0], np.sort(self._labels.usual[1])
        self._fluency = self._residuals = None
        self._replies, self._raw = replies, raw
        self._sources = self._surface(reference)
        if replies:
            usual |= zip(rule.REPLY, measure_replies(reference), strict=True)
        if reference.tokens[0] is not None:
            from hydra_validator.scoring.fluency import FluencyChecker

            self._fluency = FluencyChecker(reference)
            usual[rule.FLUENCY] = self._fluency.usual
        if raw:
            self._residuals = ResidualDetector(reference.features)
            usual[rule.NOISE], usual[rule.SMOOTHNESS] = self._residuals.usual
        usual[rule.BLEND], usual[rule.SPLICE] = measure_mixture(self._sources)
        self._calibrations = {signal: Calibration(each, reference.labels, classes) for signal, each in usual.items()}
        self._limits = {rule.LABEL: self._fit_label_limit(reference.labels, classes)} if classes > 1 else {}
        self._indexes = {
            signal: DuplicateIndex(variants, reference.labels, classes)
            for signal, variants in _views(reference).items()
        }
        if np.array_equal(reference.features, reference.fingerprints[:, 0]):
            del self._indexes[rule.PARAPHRASE]
        self._class_weights = np.array(class_weights(np.bincount(reference.labels, minlength=classes).tolist()))

    def score(self, rows: Rows) -> Verdicts:
        """Score the well-formed items of the next submission, of which there must be at least one."""
        measures, gaps = self._measure(rows)
        found = {signal: self._p_values(signal, each, rows.labels) for signal, each in measures.items()}
        reasons, everything = np.full(len(rows), "", dtype=object), np.ones(len(rows), dtype=np.bool_)
        evidence.reject_items({s: p for s, p in found.items() if s.reason != rule.DERIVED}, reasons, everything)
        # Copies are sought after these signals, so that a mislabeled early copy takes nothing from the owner.
        copies = self._find_copies(rows, reasons)
        # Copies of good items would dilute the evidence against the others.
        original = (reasons != rule.EXACT_DUPLICATE) & (reasons != rule.NEAR_DUPLICATE)
        evidence.reject_items(found, reasons, original)
        found |= copies
        evidence.reject_submission(found, reasons, reasons != rule.EXACT_DUPLICATE, self._limits)
        accepted = reasons == ""
        for signal, index in self._indexes.items():
            index.add(_views(rows)[signal][accepted])
        self._sources = np.concatenate([self._sources, self._surface(rows)[accepted]])
        thinness = 100 + rule.BONUS_PERCENT * np.searchsorted(self._gaps, gaps) // len(self._gaps)
        worth = evidence.confidence(found) * thinness * self._class_weights[rows.labels]
        worth = worth * evidence.retained_percent(found, reasons) // 100
        buckets = worth * rule.BUCKETS // (CERTAIN * (100 + rule.BONUS_PERCENT) * self._class_weights.max())
        return Verdicts(np.maximum(buckets, 1) * accepted, reasons, measures[rule.ANOMALY], found)

    def _p_values(self, signal: Signal, measures: Integers, labels: Integers) -> Integers:
        found = self._calibrations[signal].p_values(measures, labels)
        # However hard an example is for its class, a label is not doubted if no other class is nearer.
        return np.maximum(found, rule.SUSPICIOUS * (measures <= EVEN)) if signal is rule.LABEL else found

    def _fit_label_limit(self, labels: Integers, classes: int) -> int:
        """Return the share of suspicious labels that marks a submission as mostly mislabeled.

        Where classes overlap, few wrong labels are suspicious. The reference shows how few, if it is given wrong ones.
        """
        wrong = (labels + 1 + np.arange(len(labels)) % (classes - 1)) % classes
        usual, mislabeled = (
            int((self._p_values(rule.LABEL, self._labels.measure_as(each), each) < rule.SUSPICIOUS).sum())
            for each in (labels, wrong)
        )
        return (usual + 3 * mislabeled) * CERTAIN // (4 * len(labels))

    def _measure(self, rows: Rows) -> tuple[dict[Signal, Integers], Integers]:
        """Return the measures of all signals except those for copies, and the distances to the own class."""
        (anomaly, distance), (label, gaps) = self._anomalies.measure(rows.features), self._labels.measure(rows)
        measures = {rule.ANOMALY: anomaly, rule.DISTANCE: distance, rule.LABEL: label}
        if self._replies:
            measures |= zip(rule.REPLY, measure_replies(rows), strict=True)
        if self._fluency is not None:
            measures[rule.FLUENCY] = self._fluency.measure(rows)
        if self._residuals is not None:
            measures[rule.NOISE], measures[rule.SMOOTHNESS] = self._residuals.measure(rows.features)
        measures[rule.BLEND], measures[rule.SPLICE] = measure_mixture(self._surface(rows), self._sources)
        return measures, gaps

    def _surface(self, rows: Rows) -> Features:
        """Return the representation in which a mixture of items is their average."""
        return rows.features if self._raw else rows.fingerprints[:, 0]

    def _find_copies(self, rows: Rows, reasons: Reasons) -> dict[Signal, Integers]:
        """Give copies their reason, and return the p-values; those of items that were already rejected are 1."""
        candidates, found = reasons == "", {}
        identical, near = candidates.copy(), np.zeros_like(candidates)
        for signal, index in self._indexes.items():
            found[signal] = np.full(len(rows), CERTAIN)
            variants, labels = _views(rows)[signal][candidates], rows.labels[candidates]
            gaps, found[signal][candidates] = index.measure(variants, labels, signal.floor)
            identical[candidates] &= gaps == 0
            # Distinct items may share their colors or a few numbers, so only the ratio counts for those.
            near[candidates] |= (gaps <= index.radius) & (signal is not rule.INVARIANTS)
        reasons[near], reasons[identical] = rule.NEAR_DUPLICATE, rule.EXACT_DUPLICATE
        evidence.reject_items(found, reasons, candidates)
        return found


def _views(rows: Rows) -> dict[Signal, Features]:
    """Return the representations (n, variants, f) in which copies are sought."""
    views = {
        rule.COPY: rows.fingerprints,
        rule.PARAPHRASE: rows.features[:, None],
        rule.INVARIANTS: rows.invariants[:, None],
    }
    return {signal: each for signal, each in views.items() if each.shape[-1]}
