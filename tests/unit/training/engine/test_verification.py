"""Honest gradients are verified however ill-conditioned their batch is, and false ones are not."""

from typing import Any

import numpy as np
import pytest
import torch
from torch import nn

from hydra_node.training.data.samples import Samples
from hydra_node.training.engine import verification
from hydra_node.training.engine.compute import FlatModel
from hydra_node.training.engine.verification import Comparison, Reference, Submission, relative_error
from hydra_node.training.optim.optimizers import Vector
from hydra_node.training.tasks.registry import load_task
from tests.support.training.custom_model import model_of
from tests.support.validator.training_round import samples, spec

SEED = b"seed"
MODELS: dict[str, dict[str, Any]] = {
    "mlp": {"family": "mlp", "hidden": [9], "dropout": 0.2},
    "cnn": {"family": "cnn", "channels": [4, 6], "dropout": 0.2},
    "gpt": {"family": "gpt", "width": 16, "layers": 1, "heads": 2, "dropout": 0.2},
}


def verify(model: FlatModel, batch: Samples, vector: np.ndarray, seed: bytes) -> Comparison:
    return verification.verify(model, batch, Submission(vector), seed)


@pytest.fixture(autouse=True)
def _seeded() -> None:
    torch.manual_seed(0)


def reordered(first: nn.Linear, *rest: nn.Module, batch: Samples, order: int) -> Vector:
    """Return the honest float32 gradient of a machine that sums the frozen first layer's inputs in another order."""
    columns = np.random.default_rng(order).permutation(first.in_features)
    model = model_of(first, *rest)
    next(model.module.parameters()).copy_(first.weight[:, columns])
    return model.gradient(Samples(batch.features[:, columns], batch.labels)).vector


@pytest.mark.parametrize("family", MODELS)
def test_auditors_with_different_micro_batches_agree_on_the_thresholds(family: str) -> None:
    shape = (10,) if family == "gpt" else (8, 8)
    job, random = spec(model=MODELS[family], shape=shape, classes=7), np.random.default_rng(1)
    batch = Samples(random.integers(0, 7, (8, *shape)).astype(np.float32), random.integers(0, 7, 8)).draw_first(job, 8)
    model = FlatModel(load_task(job))
    one, other = (Reference(each, batch, SEED) for each in (model, FlatModel(model.task, micro_batch_size=6)))
    assert 0 < relative_error(model.gradient(batch).vector, one.gradient) < 5e-6
    assert relative_error(one.gradient, other.gradient) < 1e-13
    assert one.sensitivity(2) == pytest.approx(other.sensitivity(2), abs=1e-13)
    assert one.sensitivity(2) != Reference(model, batch, b"another seed").sensitivity(2)


@pytest.mark.parametrize("gain", [1, 1000], ids=["ordinary", "amplified by the sponsor"])
def test_a_relu_flipped_by_rounding_is_verified(gain: int) -> None:
    first, head = nn.Linear(784, 64), nn.Linear(64, 3)
    batch = Samples(torch.rand(1, 784).numpy(), np.array([1]))
    first.weight.requires_grad = False
    first.bias.data[0] = -(first.weight[0].double() @ torch.from_numpy(batch.features[0]).double())
    head.weight.data[:, 0] *= gain
    model = model_of(first, nn.ReLU(), head)
    found = [
        verify(model, batch, reordered(first, nn.ReLU(), head, batch=batch, order=order), bytes([order]))
        for order in range(24)
    ]
    assert {each.verdict for each in found} == {"verified"}
    gradients = [reordered(first, nn.ReLU(), head, batch=batch, order=order) for order in range(24)]
    assert max(relative_error(each, gradients[0]) for each in gradients) > (1e-3 if gain == 1 else 0.5)


def test_frozen_weights_that_cancel_cannot_get_a_trainer_slashed() -> None:
    first, head = nn.Linear(64, 8).requires_grad_(False), nn.Linear(8, 3)
    large = 1e5 * torch.randn(8, 32)
    first.weight.add_(torch.cat([large, -large], 1))
    batch = Samples(torch.rand(2, 32).repeat(1, 2).numpy(), np.array([0, 1]))
    found = verify(model_of(first, head), batch, reordered(first, head, batch=batch, order=1), SEED)
    assert found.verdict == "verified" and found.error > 0.01


@pytest.mark.parametrize("margin", [9, 14, 20, 110])
def test_a_vanishing_gradient_is_verified_but_hides_no_poison(margin: int) -> None:
    head = nn.Linear(6, 3)
    head.bias.data[0] = margin
    model, batch = model_of(head), Samples(samples(1).features, np.array([0]))
    honest, reference = model.gradient(batch).vector, Reference(model, batch, SEED)
    exact = reference.gradient.astype(np.float32)
    assert reference.compare(Submission(honest), exact, model.task.spec.tolerance).verdict == "verified"
    assert verify(model, batch, exact, SEED).verdict == "verified"
    assert verify(model, batch, honest + np.float32(1e-5), SEED).verdict == "contradicted"


def test_a_reference_that_is_not_finite_proves_nothing() -> None:
    model = model_of(nn.Linear(6, 3))
    model.load(np.full(model.size, np.inf, np.float32))
    for value in (1.0, np.nan):
        assert verify(model, samples(4), np.full(model.size, value, np.float32), SEED).verdict == "inconclusive"


def test_a_model_that_mixes_samples_gets_nobody_slashed() -> None:
    model, batch = model_of(nn.Linear(6, 3), nn.BatchNorm1d(3, track_running_stats=False)), samples(24)
    honest = FlatModel(model.task, micro_batch_size=8).gradient(batch).vector
    assert verify(model, batch, honest, SEED).verdict == "inconclusive"


def test_casts_to_float32_do_not_round_the_reference() -> None:
    class Casts(nn.Module):
        def forward(self, values: torch.Tensor) -> torch.Tensor:
            return values.float().to(torch.float32).softmax(-1, dtype=torch.float32).to(values.dtype)

    layer = nn.Linear(6, 3)
    cast, plain = (Reference(model_of(layer, last), samples(4), SEED) for last in (Casts(), nn.Softmax(-1)))
    assert relative_error(cast.gradient, plain.gradient) < 1e-14


def test_clear_cases_need_no_float64_and_leave_the_model_unchanged(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delattr(verification, "Reference")
    model, batch = model_of(nn.Linear(6, 6).requires_grad_(False), nn.Linear(6, 3)), samples(4)
    honest = model.gradient(batch).vector
    assert verify(model, batch, -honest, SEED).verdict == "contradicted"
    assert verify(model, batch, honest, SEED) == ("verified", 0.0)


def test_only_zero_is_the_gradient_of_an_empty_batch() -> None:
    model = model_of(nn.Linear(6, 3))
    assert verify(model, samples(0), np.zeros(model.size, np.float32), SEED).verdict == "verified"
    assert verify(model, samples(0), np.ones(model.size, np.float32), SEED).verdict == "contradicted"
