"""Where an audit is in doubt it computes in float64: the same gradient, for every kind of model, dropout included."""

from __future__ import annotations

from typing import Any

import numpy as np
import pytest
import torch

from hydra_node.training.data.sampler import Sampler
from hydra_node.training.data.samples import Samples
from hydra_node.training.engine import compute
from hydra_node.training.tasks.registry import load_task
from hydra_validator.audit.fp64_reference import ExactModel
from hydra_validator.audit.replay import beyond_rounding, distance
from hydra_validator.audit.sampling import TOLERANCES
from tests.support.validator.training_round import spec

MODELS: dict[str, dict[str, Any]] = {
    "mlp": {"family": "mlp", "hidden": [9], "dropout": 0.2},
    "cnn": {"family": "cnn", "channels": [4, 6], "dropout": 0.2},
    "resnet": {"family": "resnet", "channels": [8, 12], "depth": 1},
    "gpt": {"family": "gpt", "width": 16, "layers": 1, "heads": 2, "dropout": 0.2},
    "text": {"family": "text", "width": 16, "layers": 1, "heads": 2, "vocabulary": 7, "dropout": 0.2},
}


@pytest.mark.parametrize("family", MODELS)
def test_the_gradient_in_float64_is_the_one_in_float32_but_for_rounding(family: str) -> None:
    shape = (10,) if family in {"gpt", "text"} else (8, 8)
    job = spec(model=MODELS[family], shape=shape, classes=7)
    random = np.random.default_rng(1)
    data = Samples(random.integers(0, 7, (40, *shape)).astype(np.float32), random.integers(0, 7, 40))
    batch = data.draw(Sampler(1, 40), [(0, 30)])
    model = compute.FlatModel.of(load_task(job))
    short, exact = compute.gradient(model, model.vector(), batch).vector, ExactModel(load_task(job))
    found = distance(short, exact.gradient(model.vector(), batch))
    assert 0 < found < TOLERANCES["fp32"][0] / 2
    assert distance(short, ExactModel(load_task(job)).gradient(model.vector(), batch)) == found


def test_rounding_of_a_gradient_that_has_almost_vanished_is_no_lie() -> None:
    """Where a model is sure and right, honest float32 differs by more than the tolerance from honest float32."""
    job = spec(model={"family": "mlp", "hidden": [32]}, shape=(8,), classes=5)
    model, least = compute.FlatModel.of(load_task(job)), TOLERANCES["fp32"][0]
    sure = model.vector() * np.float32(3)
    random = np.random.default_rng(1)
    features = random.normal(size=(400, 8)).astype(np.float32)
    raw = Samples(features, np.zeros(400, np.int64))
    model.load(sure)
    logits = model.module(torch.from_numpy(features)).detach().numpy()
    margins = np.sort(logits, axis=1)
    chosen = np.argsort(np.abs(margins[:, -1] - margins[:, -2] - 9))[:4]  # wrong with a chance of one in 10,000
    batch = Samples(raw.features[chosen], logits.argmax(1)[chosen])
    truth, exact = compute.gradient(model, sure, batch).vector, ExactModel(load_task(job)).gradient(sure, batch)
    elsewhere = sum(compute.gradient(model, sure, batch.take(np.array([i]))).vector / np.float32(4) for i in range(4))
    assert distance(elsewhere, exact) > least, "else this says nothing"
    assert beyond_rounding(elsewhere, truth, exact, usual=least / 10) < least
    assert beyond_rounding(-truth, truth, exact, usual=least / 10) > TOLERANCES["fp32"][1]
