"""A spec and samples for scikit-learn's digits. Unlike `programs`, this module traces nothing and imports no torch."""

from typing import Any

import numpy as np
from numpy.typing import ArrayLike
from sklearn.datasets import load_digits

from harness.specs import UNKNOWN_DIGEST
from hydra_node.compute.data.samples import Samples
from hydra_node.compute.spec import TrainingSpec

HIDDEN = (64,)
PARAMETERS = 65 * 64 + 65 * 10


def digits_spec(dataset: str = "bafy", **fields: Any) -> TrainingSpec:
    """Return the spec of `programs.digits_program`, with placeholders for its program and first gradient."""
    defaults = {
        "dataset": dataset,
        "program": "bafy",
        "parameters": PARAMETERS,
        "first_gradient": UNKNOWN_DIGEST,
        "optimizer": {"name": "adamw", "lr": 1e-2, "weight_decay": 1e-2, "schedule": "linear"},
        "global_batch": 128,
        "steps": 300,
        "seed": 1,
        "audit_rate": 0.02,
    }
    return TrainingSpec.make(**defaults | fields)


def labeled(features: ArrayLike, labels: ArrayLike) -> Samples:
    """Return samples for the feeds `X` and `y`."""
    return Samples({"X": np.asarray(features, np.float32), "y": np.asarray(labels, np.int32)})


def digits_samples(start: int = 0, stop: int | None = None) -> Samples:
    """Return a slice of the 1,797 digits: 8x8 pixels from 0 to 16."""
    digits = load_digits()
    return labeled(digits.images[start:stop], digits.target[start:stop])
