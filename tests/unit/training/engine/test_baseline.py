"""Single-process training converges in exact arithmetic."""

import numpy as np
import pytest

from hydra_node.training.engine.baseline import train_single
from tests.support.training.digits import digits_samples
from tests.support.training.programs import digits_program


@pytest.mark.slow
@pytest.mark.parametrize("seed", [1, 2])
def test_reaches_target_accuracy_with_900_samples(seed: int) -> None:
    digits = digits_samples()
    indices = np.random.default_rng(seed).permutation(len(digits))
    result = train_single(digits_program(seed=seed), digits.take(indices[:900]), digits.take(indices[900:]))
    assert result.test_accuracy >= 0.95
    assert result.losses[-1] < 0.05 < result.losses[0]
