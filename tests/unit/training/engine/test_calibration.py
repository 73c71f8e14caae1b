"""Jobs that cannot be audited are refused, with the reason."""

from collections.abc import Callable

import numpy as np
import pytest
import torch
from torch import nn

from hydra_node.training.config.spec import MIN_TOLERANCE
from hydra_node.training.engine.calibration import UnauditableJobError, calibrate, check_calibration
from tests.support.training.custom_model import model_of
from tests.support.validator.training_round import samples

DATA = samples()


class Apply(nn.Module):
    def __init__(self, function: Callable[[torch.Tensor], torch.Tensor]) -> None:
        super().__init__()
        self.forward = function


def around(layer: nn.Module) -> tuple[nn.Module, ...]:
    torch.manual_seed(0)
    return nn.Linear(6, 32), layer, nn.Linear(32, 3)


def test_a_well_conditioned_model_gets_the_minimum_and_is_left_unchanged() -> None:
    model = model_of(*around(nn.GELU()))
    model.trainable["2.weight"].data.zero_()
    before = model.vector()
    assert calibrate(model, DATA) == MIN_TOLERANCE
    check_calibration(model, DATA)
    assert np.array_equal(model.vector(), before)


@pytest.mark.parametrize("check", [calibrate, check_calibration])
@pytest.mark.parametrize(
    ("layer", "reason"),
    [
        (nn.Dropout(0.2), "different gradient each time.*1: Dropout"),
        (nn.BatchNorm1d(32), "buffer 1.running_mean.*BatchNorm1d"),
        (nn.BatchNorm1d(32, track_running_stats=False), "single samples.*BatchNorm1d"),
        (Apply(lambda values: values - values.mean(0) / 2), "composition"),
        (Apply(lambda values: values.bfloat16().float() if values.dtype == torch.float32 else values), "this device"),
        (Apply(torch.log), "not finite"),
    ],
)
def test_irreproducible_gradients_are_refused(check: Callable[..., object], layer: nn.Module, reason: str) -> None:
    with pytest.raises(UnauditableJobError, match=reason):
        check(model_of(*around(layer)), DATA)
    check(model_of(*around(layer), audit_rate=0.0), DATA)


def test_the_tolerance_grows_with_the_noise_until_cheating_could_hide_in_it() -> None:
    noisy = calibrate(model_of(*around(Apply(lambda values: torch.sin(1e3 * values)))), DATA)
    assert noisy.accept > MIN_TOLERANCE.accept
    with pytest.raises(UnauditableJobError, match="sensitive to rounding"):
        calibrate(model_of(*around(Apply(lambda values: torch.sin(1e6 * values)))), DATA)
