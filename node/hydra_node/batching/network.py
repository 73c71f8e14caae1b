"""The policy network: a small correction of the water-filling shares, the same for every order and number of workers.

The functions take numpy arrays or torch tensors alike, so that what is trained is what decides.
"""

from collections.abc import Mapping
from typing import Any

import numpy as np

from hydra_node.batching.features import FEATURES

HIDDEN = 32
STRONGEST = 2.0
"""The network changes the logarithm of a share by at most so much."""

LEAVE_OUT = 0.5
"""A worker whose second output is above it is left out of the step."""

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
    """For each worker the change of its log share, and a number above LEAVE_OUT if it is to be left out.

    `features` are (..., workers, FEATURES), `present` (..., workers) ones and zeros of the same type. Every worker
    goes through the same layers; it hears of the others by the mean of their first layer (Zaheer et al., Deep Sets,
    2017). Weights of zero change nothing.
    """
    present = present[..., None]
    own = (features @ weights["own"] + weights["own_bias"]).clip(0.0) * present
    others = own.sum(-2)[..., None, :] / present.sum(-2)[..., None, :]
    mixed = (own @ weights["mixed"] + others @ weights["others"] + weights["mixed_bias"]).clip(0.0)
    out = mixed @ weights["out"] + features @ weights["direct"] + weights["out_bias"]
    return out[..., 0].clip(-STRONGEST, STRONGEST), out[..., 1]


def zeros() -> dict[str, np.typing.NDArray[np.float32]]:
    """Weights that leave water-filling as it is."""
    return {name: np.zeros(shape, np.float32) for name, shape in SHAPES.items()}
