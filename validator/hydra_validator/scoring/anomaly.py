"""Does an item resemble the reference? Three measures, each in units of the reference's own spread.

- The distance to the nearest reference item (Ramaswamy et al. 2000) is sharp if the reference is clean.
- The mean distance to the ten nearest items of the reference's core holds if some of the reference is itself anomalous.
- An isolation forest (Liu et al. 2008) notices single features that are out of range. It has half the weight.

The reference's own values are leave-one-out or out-of-fold, so that they are comparable with those of new items.
"""

from __future__ import annotations

import numpy as np
from sklearn.ensemble import IsolationForest

from hydra_validator.scoring.neighbors import nearest, root
from hydra_validator.scoring.rows import Features, Integers

UNIT = 1000
"""The distance from the reference's median to its 90th percentile."""
_NEIGHBORS = 10
_FOLDS, _TREES = 2, 100
_FOREST_STEPS = 1_000_000  # hides the last bits of a sum; the seed keeps anybody from aiming at a boundary


class AnomalyDetector:
    """Fitted on the reference's `features` (n, d). `usual` holds the measures (2, n) of these items."""

    def __init__(self, features: Features, seed: int) -> None:
        folds, isolation = np.arange(len(features)) % _FOLDS, np.zeros(len(features), dtype=np.int64)
        self._forests = []
        for fold in range(_FOLDS):
            forest = IsolationForest(n_estimators=_TREES, random_state=seed + fold)
            self._forests.append(forest.fit(features[folds != fold].astype(np.float32)))
            isolation[folds == fold] = _isolation(forest, features[folds == fold])
        in_core = np.argsort(np.argsort(isolation, kind="stable")) < len(features) * 9 // 10
        self._features, self._core = features, features[in_core]
        typical = nearest(features, self._core, _NEIGHBORS + 1)
        typical = np.where(in_core[:, None], typical[:, 1:], typical[:, :-1])
        own = _stack(nearest(features, features, 1, leave_one_out=True), typical, isolation)
        ordered = np.sort(own)
        self._median = ordered[:, len(features) // 2, None]
        self._spread = np.maximum(1, ordered[:, len(features) * 9 // 10, None] - self._median)
        self.usual = self._combine(own)

    def measure(self, features: Features) -> Integers:
        """Return the anomaly score of each row and its part that is the nearest distance, (2, n) in `UNIT`."""
        isolation = np.sum([_isolation(forest, features) for forest in self._forests], axis=0) // _FOLDS
        distances = nearest(features, self._features, 1), nearest(features, self._core, _NEIGHBORS)
        return self._combine(_stack(*distances, isolation))

    def _combine(self, measures: Integers) -> Integers:
        near, typical, isolation = (measures - self._median) * UNIT // self._spread
        return np.stack([near + typical + isolation // 2, near])


def _stack(closest: Integers, typical: Integers, isolation: Integers) -> Integers:
    return np.stack([root(closest[:, 0]), root(typical).sum(axis=1), isolation])


def _isolation(forest: IsolationForest, features: Features) -> Integers:
    scores: Integers = np.rint(-forest.score_samples(features.astype(np.float32)) * _FOREST_STEPS).astype(np.int64)
    return scores
