"""Model families: parameter counts, initialization, gradient additivity, reproducible dropout and convergence."""

import subprocess
import sys
from importlib.metadata import EntryPoint, EntryPoints
from typing import Any

import numpy as np
import pytest
import torch
from torch import nn

from hydra_node.training.config.spec import InvalidSpecError, TrainingSpec, make, parameter_count
from hydra_node.training.data.sampler import Sampler
from hydra_node.training.data.samples import InvalidSamplesError, Samples, for_spec
from hydra_node.training.engine.compute import DeviceUnavailableError, FlatModel, gradient, resolve_device
from hydra_node.training.engine.evaluate import checkpoint, evaluate, read_checkpoint
from hydra_node.training.models import factory
from hydra_node.training.models.dropout import MissingRngKeysError
from hydra_node.training.models.factory import InvalidPluginError
from hydra_node.training.optim import optimizers
from hydra_node.training.tasks.registry import load_task
from tests.support.data import require_data

FAMILIES: dict[str, tuple[tuple[int, ...], dict[str, Any]]] = {
    "mlp": ((12,), {"family": "mlp", "hidden": [9, 7], "dropout": 0.2}),
    "cnn": ((2, 9, 8), {"family": "cnn", "channels": [4, 6], "hidden": [5], "dropout": 0.2}),
    "gpt": ((10,), {"family": "gpt", "width": 16, "layers": 2, "heads": 2, "dropout": 0.2}),
}


def spec_of(shape: tuple[int, ...], model: dict[str, Any], **more: Any) -> TrainingSpec:
    fields = {
        "dataset": "none",
        "shape": shape,
        "classes": 7,
        "model": model,
        "optimizer": {"name": "adamw", "lr": 3e-3},
        "global_batch": 32,
        "steps": 100,
        "seed": 5,
        "round_steps": 50,
        "audit_rate": 0.1,
        "scale": 1.0 if model["family"] == "gpt" else 1 / 6,
    }
    return make(**(fields | more))


def random_samples(spec: TrainingSpec, count: int = 40) -> Samples:
    random = np.random.default_rng(1)
    features = random.integers(0, 7, (count, *spec.shape)).astype(np.float32)
    return for_spec(spec, features, random.integers(0, 7, count))


@pytest.mark.parametrize("family", FAMILIES)
def test_parameter_count_initialization_and_checkpoint_round_trip(family: str) -> None:
    spec = spec_of(*FAMILIES[family])
    model = FlatModel.of(load_task(spec))
    assert model.size == parameter_count(spec)
    torch.manual_seed(7)
    assert (FlatModel.of(load_task(spec)).vector() == model.vector()).all()
    quality = evaluate(load_task(spec), model.vector(), random_samples(spec))
    assert quality.loss < 3 * np.log(7), "the initial loss is too high"
    assert (read_checkpoint(load_task(spec), checkpoint(load_task(spec), model.vector(), 0)) == model.vector()).all()


@pytest.mark.slow
def test_building_a_model_does_not_import_sympy() -> None:
    """Some ways of creating a layer import sympy, which would slow down every trainer restart."""
    specs = [spec_of(*family).canonical_bytes() for family in FAMILIES.values()]
    program = (
        "import sys; from hydra_node.training.engine.compute import FlatModel;"
        "from hydra_node.training.config.spec import parse;"
        "from hydra_node.training.tasks.registry import load_task;"
        f"[FlatModel.of(load_task(parse(spec))) for spec in {specs!r}]; sys.exit('sympy' in sys.modules)"
    )
    assert subprocess.run([sys.executable, "-c", program], check=False, timeout=120).returncode == 0


@pytest.mark.parametrize("family", FAMILIES)
def test_local_gradients_average_to_the_global_gradient_with_dropout(family: str) -> None:
    spec = spec_of(*FAMILIES[family])
    model, data, sampler = FlatModel.of(load_task(spec)), random_samples(spec), Sampler(5, 40)
    start = model.vector()
    whole = gradient(model, start, data.draw(sampler, [(30, 60)])).vector
    parts = [(30, 33), (33, 48), (48, 60)]
    mean = np.zeros(model.size)
    for first, last in parts:
        part = gradient(model, start, data.draw(sampler, [(first, last)])).vector
        mean += part.astype(np.float64) * (last - first) / 30
    assert np.linalg.norm(mean - whole) <= 2e-6 * np.linalg.norm(whole)
    if spec.model.model_dump().get("dropout"):
        one, other = (gradient(model, start, data.draw(sampler, [epoch])).vector for epoch in ((0, 40), (40, 80)))
        assert np.linalg.norm(one - other) > 1e-3 * np.linalg.norm(one), "dropout masks repeat across epochs"
        with pytest.raises(MissingRngKeysError):
            gradient(model, start, data)


def test_training_and_validation_splits_are_disjoint() -> None:
    spec = spec_of(*FAMILIES["mlp"], validation_split=0.25)
    data = for_spec(spec, 6 * np.repeat(np.arange(40.0)[:, None], 12, 1), np.zeros(40, int))
    train, validation = (next(part.batches(40)) for part in data.split(spec))
    assert (len(train), len(validation)) == (30, 10)
    assert set(train.features[:, 0]) | set(validation.features[:, 0]) == set(range(40))


def test_rejects_invalid_tokens_and_transformer_shapes() -> None:
    spec = spec_of(*FAMILIES["gpt"])
    for wrong in (-1.0, 0.5, spec.classes):
        with pytest.raises(InvalidSamplesError, match="not valid token IDs"):
            for_spec(spec, np.full((3, *spec.shape), wrong), np.zeros(3, int))
    with pytest.raises(InvalidSpecError, match="heads"):
        spec_of((10,), {"family": "gpt", "width": 10, "heads": 4})
    with pytest.raises(InvalidSpecError, match="1-D token sequence"):
        spec_of((10, 2), {"family": "gpt"})


class Plain(nn.Linear):
    """A model provided by a plug-in."""


def linear(settings: dict[str, Any], shape: tuple[int, ...], classes: int) -> nn.Module:
    return Plain(shape[0], classes, bias=settings["bias"])


def test_plugin_model_is_loaded_from_its_entry_point(monkeypatch: pytest.MonkeyPatch) -> None:
    point = EntryPoint("linear", f"{__name__}:linear", factory.PLUGINS)
    monkeypatch.setattr(factory, "entry_points", lambda **wanted: EntryPoints([point]).select(**wanted))
    family = {"family": "plugin", "name": "linear", "settings": {"bias": False}, "size": 84}
    assert isinstance(factory.build(spec_of((12,), family)), Plain)
    with pytest.raises(InvalidPluginError, match="84 parameters"):
        factory.build(spec_of((12,), family | {"size": 85}))
    with pytest.raises(InvalidPluginError, match="not installed"):
        factory.build(spec_of((12,), family | {"name": "other"}))


def test_unavailable_device_is_reported() -> None:
    assert resolve_device("auto") in {"cpu", "cuda", "mps"}
    with pytest.raises(DeviceUnavailableError, match="abacus"):
        resolve_device("abacus")


def test_gpt_beats_the_unigram_entropy() -> None:
    letters = np.frombuffer(require_data("tinyshakespeare.txt").read_bytes()[:100_000], np.uint8)
    known, tokens = np.unique(letters, return_inverse=True)
    rows = tokens[: len(tokens) // 33 * 33].reshape(-1, 33)
    spec = spec_of((33,), {"family": "gpt", "width": 32, "layers": 1, "heads": 2}, classes=len(known), steps=60)
    data = for_spec(spec, rows, np.zeros(len(rows), int))
    sampler, model = Sampler(spec.seed, len(data)), FlatModel.of(load_task(spec))
    parameters, optimizer = model.vector(), optimizers.build(spec, model.size)
    for step in range(spec.steps):
        found = gradient(model, parameters, data.draw(sampler, [(32 * step, 32 * step + 32)]))
        optimizer.update(step, parameters, found.vector)
    frequency = np.bincount(tokens) / len(tokens)
    assert (
        evaluate(load_task(spec), parameters, data.take(np.arange(200))).loss
        < -np.sum(frequency * np.log(frequency)) - 0.2
    )
