"""The policy network: a permutation-equivariant correction to water-filling, for any number of workers.

It accepts NumPy arrays and torch tensors, so training and inference run the same code.
"""

from collections.abc import Mapping
from typing import Any

import numpy as np

from hydra_node.batching.features import FEATURES

HIDDEN = 32
MAX_CORRECTION = 2.0  # bound on the change to a log batch size
EXCLUDE_THRESHOLD = 0.5  # a worker whose exclusion score exceeds this gets no samples

SHAPES = {
    "own": (FEATURES, HIDDEN),
    "own_bias": (HIDDEN,),
    "mixed": (HIDDEN, HIDDEN),
    "others": (HIDDEN, HIDDEN),
    "mixed_bias": (HIDDEN,),
    "out": (HIDDEN, 2),
    "direct": (FEATURES, 2),
    "out_bias": (2,),
}

Weights = Mapping[str, Any]


def corrections(weights: Weights, features: Any, present: Any) -> tuple[Any, Any]:
    """Return each worker's log batch size correction and exclusion score.

    `features` has shape (..., workers, FEATURES); `present` is a 0/1 mask (..., workers) of the same dtype. Workers
    share all weights and interact through mean pooling of the first layer (Zaheer et al., Deep Sets, 2017).
    """
    present = present[..., None]
    own = (features @ weights["own"] + weights["own_bias"]).clip(0.0) * present
    others = own.sum(-2)[..., None, :] / present.sum(-2)[..., None, :]
    mixed = (own @ weights["mixed"] + others @ weights["others"] + weights["mixed_bias"]).clip(0.0)
    out = mixed @ weights["out"] + features @ weights["direct"] + weights["out_bias"]
    return out[..., 0].clip(-MAX_CORRECTION, MAX_CORRECTION), out[..., 1]


def zeros() -> dict[str, np.typing.NDArray[np.float32]]:
    """Return all-zero weights, which reproduce water-filling."""
    return {name: np.zeros(shape, np.float32) for name, shape in SHAPES.items()}
