"""What the leader knows before a step, as plain water-filling sees it and as numbers for the policy network."""

from dataclasses import dataclass

import numpy as np

from hydra_node.batching.estimator import CostEstimator
from hydra_node.batching.forecast import Forecast
from hydra_node.batching.hedge import Hedge
from hydra_node.batching.water_filling import ABSENT, Floats, Truths, level_shares

FEATURES = 16
SMALLEST = 0.5
"""A share below half a sample counts as none."""


@dataclass(frozen=True, slots=True)
class Outlook:
    """Before a step: who is there, the limits of the workers' memories, fractional water-filling shares
    (..., workers), and features (..., workers, FEATURES)."""

    total: int
    present: Truths
    limit: Floats
    level: Floats
    features: Floats


def look_ahead(total: int, present: Truths, costs: CostEstimator, forecast: Forecast, hedge: Hedge) -> Outlook:
    """What to expect of the step that comes, with `total` samples to share among those `present`."""
    steady, mean, newest = costs.expected()
    overhead = np.where(present, mean, ABSENT)
    now = np.exp(steady)
    level = level_shares(total, overhead, now, costs.limit)

    expected, trust = forecast.next(steady)
    then = np.exp(expected)
    ahead = level_shares(total, overhead, then, costs.limit)
    hedged = hedge.plan(total, present, overheads=newest, mean=mean, per_sample=then, limit=costs.limit)

    count = present.sum(axis=-1, keepdims=True)
    seconds = (level * now + mean).max(axis=-1, keepdims=True, where=level > 0, initial=1e-9)
    features = np.stack(
        [
            _log_ratio(hedged.shares, level),
            _log_ratio(ahead, level),
            hedged.left_out.astype(np.float64),
            20 * hedged.gain / seconds,
            5 * hedged.lateness,
            expected - steady,
            trust,
            costs.surprise,
            mean / seconds,
            2 * hedge.margin / seconds,
            newest.std(axis=-2) / seconds,
            (newest.max(axis=-2) - mean) / seconds,
            np.log((level + SMALLEST) * count / total),
            (level >= costs.limit).astype(np.float64),
            (level <= 0).astype(np.float64),
            np.broadcast_to(np.log(count / 8), level.shape),
        ],
        axis=-1,
    )
    return Outlook(
        total,
        present,
        costs.limit,
        level,
        np.where(present[..., None], np.minimum(np.maximum(features, -4.0), 4.0), 0.0),
    )


def _log_ratio(shares: Floats, level: Floats) -> Floats:
    return np.log((shares + SMALLEST) / (level + SMALLEST))
