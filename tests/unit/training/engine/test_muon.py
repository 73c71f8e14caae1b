"""Muon matches `torch.optim.Muon` on hidden layers and AdamW on all other parameters."""

import numpy as np
import pytest
import torch

from hydra_node.training.config.model_config import MlpSpec
from hydra_node.training.config.presets import digits_spec
from hydra_node.training.config.spec import AdamWSpec, InvalidSpecError, LocalSteps, MuonSpec, make
from hydra_node.training.engine.compute import FlatModel
from hydra_node.training.engine.muon import Muon, hidden_layers, orthogonalize
from hydra_node.training.optim import optimizers
from hydra_node.training.tasks.registry import load_task

MUON = MuonSpec(name="muon", lr=1e-2, weight_decay=0.1)
SPEC = digits_spec("x", seed=3, audit_rate=0).model_copy(
    update={"model": MlpSpec(family="mlp", hidden=(48, 32)), "optimizer": MUON, "local": LocalSteps(steps=10)}
)


@pytest.mark.parametrize("shape", [(40, 20), (20, 40), (30, 30)])
def test_newton_schulz_output_is_nearly_orthogonal(shape: tuple[int, int]) -> None:
    matrix = torch.randn(shape, generator=torch.Generator().manual_seed(1))
    values = torch.linalg.svdvals(orthogonalize(matrix))
    # The coefficients leave this spread; a square matrix's smallest singular value may stay near 0.
    assert float(values.max()) < 1.3 and float(values.median()) > 0.6


def test_matches_torch_muon_and_adamw() -> None:
    model = FlatModel.of(load_task(SPEC))
    hidden = hidden_layers(model.module)
    assert [tuple(shape) for _, shape in hidden] == [(48, 64), (32, 48)], "the output layer must be excluded"
    ours, adamw = model.vector(), model.vector()
    theirs = [torch.nn.Parameter(torch.from_numpy(ours[part].copy()).view(shape)) for part, shape in hidden]
    torchs = torch.optim.Muon(theirs, lr=MUON.lr, weight_decay=MUON.weight_decay, adjust_lr_fn="match_rms_adamw")
    muon = Muon(MUON, 100, model)
    same = AdamWSpec(name="adamw", lr=MUON.lr, weight_decay=MUON.weight_decay)
    plain = optimizers.AdamW(same, 100, model.size)
    start, random = model.vector(), np.random.default_rng(2)
    for step in range(5):
        gradient = random.normal(size=model.size).astype(np.float32)
        for parameter, (part, shape) in zip(theirs, hidden, strict=True):
            parameter.grad = torch.from_numpy(gradient[part].copy()).view(shape)
        torchs.step()
        muon.update(step, ours, gradient)
        plain.update(step, adamw, gradient)
    others = np.ones(model.size, bool)
    for parameter, (part, _) in zip(theirs, hidden, strict=True):
        others[part] = False
        delta = parameter.detach().reshape(-1).numpy() - start[part]
        # torch multiplies in bfloat16
        assert np.linalg.norm(ours[part] - start[part] - delta) < 0.03 * np.linalg.norm(delta)
    np.testing.assert_array_equal(ours[others], adamw[others])


def test_requires_local_steps() -> None:
    assert make(**SPEC.model_dump(exclude={"tolerance"})).optimizer == MUON
    with pytest.raises(InvalidSpecError, match=r"^invalid training spec: muon is not .* use it with local steps"):
        make(**(SPEC.model_dump() | {"local": None}))
