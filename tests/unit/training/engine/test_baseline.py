"""The digits preset converges."""

import numpy as np
import pytest
from sklearn.datasets import load_digits

from hydra_node.training.config.presets import digits_spec
from hydra_node.training.data import samples
from hydra_node.training.engine.baseline import train_single
from hydra_node.training.tasks.registry import load_task


@pytest.mark.slow
@pytest.mark.parametrize("seed", [1, 2])
def test_reaches_target_accuracy_with_900_samples(seed: int) -> None:
    digits = load_digits()
    indices = np.random.default_rng(seed).permutation(len(digits.target))
    spec = digits_spec("x", seed=seed, scale=1 / 16)
    train, test = indices[:900], indices[900:]
    result = train_single(
        load_task(spec),
        samples.for_spec(spec, digits.images[train], digits.target[train]),
        samples.for_spec(spec, digits.images[test], digits.target[test]),
    )
    assert result.test_accuracy >= 0.95
    assert result.losses[-1] < 0.05 < result.losses[0]
