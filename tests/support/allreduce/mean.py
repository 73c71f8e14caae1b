"""The result that an all-reduce must have."""

from collections.abc import Sequence

import numpy as np

from hydra_node.allreduce.tensor.vectors import DTYPE, Vector, sum_into, weights


def weighted_mean(parts: Sequence[Vector], samples: Sequence[int], clips: Sequence[float]) -> Vector:
    """Return sum(samples x clip x part) / sum(samples), summed in order; zeros if there are no samples."""
    result = np.empty(len(parts[0]), DTYPE)
    sum_into(result, parts, weights(samples, clips))
    return result
