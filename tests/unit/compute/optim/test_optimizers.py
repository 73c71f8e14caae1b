"""Optimizers are close to torch's, and round in the same way on every processor."""

from typing import Literal

import numpy as np
import pytest
import torch

from hydra_node.compute.optim import loops, optimizers
from hydra_node.compute.spec import AdamWSpec, SgdSpec

SGD = SgdSpec(lr=0.05, momentum=0.9, weight_decay=1e-3)
ADAMW = AdamWSpec(lr=3e-3, weight_decay=1e-2)


@pytest.mark.parametrize("max_norm", [0.0, 7.0], ids=["unclipped", "about half of the steps clipped"])
@pytest.mark.parametrize("settings", [SGD, ADAMW])
def test_matches_torch_optim(settings: SgdSpec | AdamWSpec, max_norm: float) -> None:
    random = np.random.default_rng(0)
    parameters = random.normal(size=50).astype(np.float32)
    tensor = torch.from_numpy(parameters.copy()).requires_grad_()
    ours = optimizers.Optimizer(settings, 50, 40, max_grad_norm=max_norm)
    theirs: torch.optim.Optimizer
    if isinstance(settings, SgdSpec):
        theirs = torch.optim.SGD(
            [tensor], lr=settings.lr, momentum=settings.momentum, weight_decay=settings.weight_decay
        )
    else:
        theirs = torch.optim.AdamW([tensor], lr=settings.lr, weight_decay=settings.weight_decay)
    for step in range(40):
        gradient = random.normal(size=50).astype(np.float32)
        tensor.grad = torch.from_numpy(gradient.copy())
        torch.nn.utils.clip_grad_norm_(tensor, max_norm or float("inf"))
        theirs.step()
        ours.update(step, parameters, gradient)
    np.testing.assert_allclose(parameters, tensor.detach().numpy(), rtol=2e-5, atol=2e-6)


@pytest.mark.parametrize("value", [1e30, np.inf, np.nan])
@pytest.mark.parametrize("settings", [SGD, ADAMW])
def test_one_false_update_cannot_disable_a_clipped_model(settings: SgdSpec | AdamWSpec, value: float) -> None:
    size = 32_773
    optimizer = optimizers.Optimizer(settings, size, 100, max_grad_norm=1.0)
    parameters = np.ones(size, np.float32)
    optimizer.update(0, parameters, np.full(size, -value, np.float32))
    for step in range(1, 100):
        optimizer.update(step, parameters, parameters - 0.9)
    assert np.allclose(parameters, 0.9, atol=0.02)


@pytest.mark.parametrize(
    ("schedule", "rates"), [("linear", [1.0, 0.75, 0.5, 0.25, 0.0]), ("trapezoid", [1.0, 1.0, 1.0, 0.5, 0.0])]
)
def test_a_decaying_schedule_ends_at_zero(schedule: Literal["linear", "trapezoid"], rates: list[float]) -> None:
    settings = SgdSpec(lr=1.0, momentum=0.0, schedule=schedule)
    moves = []
    for step in range(5):
        parameters = np.zeros(1, np.float32)
        optimizers.Optimizer(settings, 1, 4).update(step, parameters, np.ones(1, np.float32))
        moves.append(-float(parameters[0]))
    assert moves == rates


def test_update_does_not_modify_the_gradient() -> None:
    gradient = np.ones(3, np.float32)
    for settings in (SGD, ADAMW):
        optimizers.Optimizer(settings, 3, 1).update(0, np.ones(3, np.float32), gradient)
    assert (gradient == 1).all()


def wide_range(random: np.random.Generator, size: int) -> np.ndarray:
    """Return values whose squares are normal, subnormal or zero."""
    return np.ldexp(random.uniform(-1, 1, size), random.integers(-80, 3, size)).astype(np.float32)


def test_compiled_loops_round_every_operation_separately() -> None:
    """NumPy applies one operator at a time, so it cannot fuse a multiplication with an addition."""
    random = np.random.default_rng(1)
    parameters, gradient, mean, square = (wide_range(random, 10_001) for _ in range(4))
    square = np.abs(square)
    factors = loops.AdamWFactors(*random.uniform(0.1, 1, 8).astype(np.float32))
    new_mean = mean * factors.beta1 + gradient * factors.rest1
    new_square = square * factors.beta2 + gradient * gradient * factors.rest2
    change = new_mean * factors.step_size / (np.sqrt(new_square * factors.correction) + factors.eps)
    expected = np.stack([parameters * factors.decay - change, new_mean, new_square])
    loops.adamw(parameters, gradient, mean, square, factors)
    assert np.stack([parameters, mean, square]).tobytes() == expected.tobytes()

    lr, momentum, decay = random.uniform(0.1, 1, 3).astype(np.float32)
    direction = gradient + parameters * decay
    velocity = mean * momentum + direction
    expected = np.stack([parameters - velocity * lr, velocity])
    loops.sgd(parameters, gradient, mean, loops.SgdFactors(lr, momentum, decay))
    assert np.stack([parameters, mean]).tobytes() == expected.tobytes()


def test_norm_is_accurate_where_float32_would_overflow() -> None:
    vector = np.random.default_rng(3).normal(scale=1e30, size=1000).astype(np.float32)
    assert optimizers.norm(vector) == pytest.approx(np.linalg.norm(vector.astype(np.float64)), rel=1e-12)
