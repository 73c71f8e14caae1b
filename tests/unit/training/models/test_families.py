"""Every model family: its size, its start, exact shares, dropout that an auditor can repeat, and that it learns."""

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
from hydra_node.training.engine.compute import FlatModel, NoDeviceError, gradient, usable
from hydra_node.training.engine.evaluate import checkpoint, evaluate, read_checkpoint
from hydra_node.training.models import factory
from hydra_node.training.models.dropout import NoKeysError
from hydra_node.training.models.factory import InvalidPluginError
from hydra_node.training.optim import optimizers
from tests.support.paths import SHARED_DATA

TEXT = SHARED_DATA / "tinyshakespeare.txt"

FAMILIES: dict[str, tuple[tuple[int, ...], dict[str, Any]]] = {
    "mlp": ((12,), {"family": "mlp", "hidden": [9, 7], "dropout": 0.2}),
    "cnn": ((2, 9, 8), {"family": "cnn", "channels": [4, 6], "hidden": [5], "dropout": 0.2}),
    "resnet": ((9, 9), {"family": "resnet", "channels": [8, 12], "depth": 2}),
    "gpt": ((10,), {"family": "gpt", "width": 16, "layers": 2, "heads": 2, "dropout": 0.2}),
    "text": ((10,), {"family": "text", "width": 16, "layers": 1, "heads": 2, "vocabulary": 30, "dropout": 0.2}),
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
        "scale": 1.0 if model["family"] in {"gpt", "text"} else 1 / 6,
    }
    return make(**(fields | more))


def some(spec: TrainingSpec, count: int = 40) -> Samples:
    random = np.random.default_rng(1)
    features = random.integers(0, 7, (count, *spec.shape)).astype(np.float32)
    return for_spec(spec, features, random.integers(0, 7, count))


@pytest.mark.parametrize("family", FAMILIES)
def test_a_family_has_its_size_its_start_and_a_file_that_people_load(family: str) -> None:
    spec = spec_of(*FAMILIES[family])
    model = FlatModel.of(spec)
    assert model.size == parameter_count(spec)
    torch.manual_seed(7)
    assert (FlatModel.of(spec).vector() == model.vector()).all()
    quality = evaluate(spec, model.vector(), some(spec))
    assert quality.loss < 3 * np.log(7), "the start is no good start"
    assert (read_checkpoint(spec, checkpoint(spec, model.vector(), 0)) == model.vector()).all()


def test_a_model_is_ready_without_what_takes_a_second_to_load() -> None:
    """torch loads sympy for some ways to make a layer; a trainer that comes back would wait for it."""
    specs = [spec_of(*family).canonical_bytes() for family in FAMILIES.values()]
    program = (
        "import sys; from hydra_node.training.engine.compute import FlatModel; from hydra_node.training.config.spec import parse;"
        f"[FlatModel.of(parse(spec)) for spec in {specs!r}]; sys.exit('sympy' in sys.modules)"
    )
    assert subprocess.run([sys.executable, "-c", program], check=False, timeout=120).returncode == 0


@pytest.mark.parametrize("family", FAMILIES)
def test_shares_add_up_to_the_batch_with_dropout_too(family: str) -> None:
    spec = spec_of(*FAMILIES[family])
    model, data, order = FlatModel.of(spec), some(spec), Sampler(5, 40)
    start = model.vector()
    whole = gradient(model, start, data.drawn(order, [(30, 60)])).vector
    parts = [(30, 33), (33, 48), (48, 60)]
    mean = np.zeros(model.size)
    for first, last in parts:
        part = gradient(model, start, data.drawn(order, [(first, last)])).vector
        mean += part.astype(np.float64) * (last - first) / 30
    assert np.linalg.norm(mean - whole) <= 2e-6 * np.linalg.norm(whole)
    if spec.model.model_dump().get("dropout"):
        one, other = (gradient(model, start, data.drawn(order, [epoch])).vector for epoch in ((0, 40), (40, 80)))
        assert np.linalg.norm(one - other) > 1e-3 * np.linalg.norm(one), "the same numbers fall out in each epoch"
        with pytest.raises(NoKeysError):
            gradient(model, start, data)


def test_bf16_is_close_and_its_parameters_stay_float32() -> None:
    spec = spec_of(*FAMILIES["resnet"])
    data, model = some(spec), FlatModel.of(spec)
    exact = gradient(model, model.vector(), data).vector
    rough = gradient(FlatModel.of(spec.model_copy(update={"precision": "bf16"})), model.vector(), data).vector
    assert rough.dtype == np.float32
    assert 0 < np.linalg.norm(rough - exact) < 5e-2 * np.linalg.norm(exact)


def test_a_held_out_sample_is_never_trained_on() -> None:
    spec = spec_of(*FAMILIES["mlp"], held_out=0.25)
    data = for_spec(spec, 6 * np.repeat(np.arange(40.0)[:, None], 12, 1), np.zeros(40, int))
    train, held_out = data.split(spec)
    assert (len(train), len(held_out)) == (30, 10)
    assert set(train.features[:, 0]) | set(held_out.features[:, 0]) == set(range(40))


def test_what_is_no_text_is_refused() -> None:
    spec = spec_of(*FAMILIES["text"])
    for wrong in (-1.0, 0.5, 30.0):
        with pytest.raises(InvalidSamplesError, match="no tokens"):
            for_spec(spec, np.full((3, 10), wrong), np.zeros(3, int))
    with pytest.raises(InvalidSpecError, match="heads"):
        spec_of((10,), {"family": "gpt", "width": 10, "heads": 4})
    with pytest.raises(InvalidSpecError, match="one row"):
        spec_of((10, 2), {"family": "gpt"})


def test_the_end_of_a_text_does_not_depend_on_its_padding() -> None:
    spec = spec_of((10,), {**FAMILIES["text"][1], "dropout": 0.0})
    model = factory.build(spec)
    short = torch.tensor([[4.0, 5, 6, 0, 0, 0, 0, 0, 0, 0]])
    assert torch.allclose(model(short), model(short[:, :5]), atol=1e-6)


class Plain(nn.Linear):
    """What an installed package may offer."""


def linear(settings: dict[str, Any], shape: tuple[int, ...], classes: int) -> nn.Module:
    return Plain(shape[0], classes, bias=settings["bias"])


def test_an_installed_package_brings_a_model(monkeypatch: pytest.MonkeyPatch) -> None:
    point = EntryPoint("linear", f"{__name__}:linear", factory.PLUGINS)
    monkeypatch.setattr(factory, "entry_points", lambda **wanted: EntryPoints([point]).select(**wanted))
    family = {"family": "plugin", "name": "linear", "settings": {"bias": False}, "size": 84}
    assert isinstance(factory.build(spec_of((12,), family)), Plain)
    with pytest.raises(InvalidPluginError, match="84 parameters"):
        factory.build(spec_of((12,), family | {"size": 85}))
    with pytest.raises(InvalidPluginError, match="not installed"):
        factory.build(spec_of((12,), family | {"name": "other"}))


def test_a_device_that_is_not_there_is_named() -> None:
    assert usable("auto") in {"cpu", "cuda", "mps"}
    with pytest.raises(NoDeviceError, match="abacus"):
        usable("abacus")


@pytest.mark.skipif(not TEXT.exists(), reason="shared/data/tinyshakespeare.txt is not here")
def test_a_gpt_learns_to_write() -> None:
    letters = np.frombuffer(TEXT.read_bytes()[:100_000], np.uint8)
    known, tokens = np.unique(letters, return_inverse=True)
    rows = tokens[: len(tokens) // 33 * 33].reshape(-1, 33)
    spec = spec_of((33,), {"family": "gpt", "width": 32, "layers": 1, "heads": 2}, classes=len(known), steps=60)
    data = for_spec(spec, rows, np.zeros(len(rows), int))
    order, model = Sampler(spec.seed, len(data)), FlatModel.of(spec)
    parameters, optimizer = model.vector(), optimizers.build(spec, model.size)
    for step in range(spec.steps):
        found = gradient(model, parameters, data.drawn(order, [(32 * step, 32 * step + 32)]))
        optimizer.update(step, parameters, found.vector)
    share = np.bincount(tokens) / len(tokens)
    assert evaluate(spec, parameters, data.take(np.arange(200))).loss < -np.sum(share * np.log(share)) - 0.2
