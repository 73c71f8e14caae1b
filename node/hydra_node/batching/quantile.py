"""Quantiles of measurements with gaps."""

import numpy as np

from hydra_node.batching.water_filling import FloatArray


def quantile(values: FloatArray, fraction: float) -> FloatArray:
    """Return the lower quantile of the non-NaN values along the second last axis, which is kept."""
    last = np.maximum((~np.isnan(values)).sum(axis=-2, keepdims=True) - 1, 0)
    return np.take_along_axis(np.sort(values, axis=-2), (fraction * last).astype(np.int64), axis=-2)
