"""The policy network's input: the water-filling baseline and per-worker features."""

from dataclasses import dataclass

import numpy as np

from hydra_node.batching.estimator import CostEstimator
from hydra_node.batching.forecast import Forecast
from hydra_node.batching.hedge import Hedge
from hydra_node.batching.water_filling import ABSENT, BoolArray, FloatArray, water_fill_fractional

FEATURES = 16
MIN_SIZE = 0.5  # a fractional batch below this rounds to zero


@dataclass(frozen=True, slots=True)
class Observation:
    """Presence mask, memory limits and water-filling sizes (..., workers), and features (..., workers, FEATURES)."""

    total: int
    present: BoolArray
    limit: FloatArray
    baseline: FloatArray
    features: FloatArray


def build_observation(
    total: int, present: BoolArray, costs: CostEstimator, forecast: Forecast, hedge: Hedge
) -> Observation:
    """Build the observation for a step that splits `total` samples among the workers `present`."""
    steady, mean, recent = costs.expected()
    overhead = np.where(present, mean, ABSENT)
    now = np.exp(steady)
    baseline = water_fill_fractional(total, overhead, now, costs.limit)

    expected, trust = forecast.next(steady)
    then = np.exp(expected)
    ahead = water_fill_fractional(total, overhead, then, costs.limit)
    hedged = hedge.plan(total, present, overheads=recent, mean=mean, per_sample=then, limit=costs.limit)

    count = present.sum(axis=-1, keepdims=True)
    seconds = (baseline * now + mean).max(axis=-1, keepdims=True, where=baseline > 0, initial=1e-9)
    features = np.stack(
        [
            _log_ratio(hedged.sizes, baseline),
            _log_ratio(ahead, baseline),
            hedged.excluded.astype(np.float64),
            20 * hedged.gain / seconds,
            5 * hedged.lateness,
            expected - steady,
            trust,
            costs.innovation,
            mean / seconds,
            2 * hedge.margin / seconds,
            recent.std(axis=-2) / seconds,
            (recent.max(axis=-2) - mean) / seconds,
            np.log((baseline + MIN_SIZE) * count / total),
            (baseline >= costs.limit).astype(np.float64),
            (baseline <= 0).astype(np.float64),
            np.broadcast_to(np.log(count / 8), baseline.shape),
        ],
        axis=-1,
    )
    clipped = np.minimum(np.maximum(features, -4.0), 4.0)
    return Observation(total, present, costs.limit, baseline, np.where(present[..., None], clipped, 0.0))


def _log_ratio(sizes: FloatArray, baseline: FloatArray) -> FloatArray:
    return np.log((sizes + MIN_SIZE) / (baseline + MIN_SIZE))
