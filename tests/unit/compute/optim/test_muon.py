"""Muon matches `torch.optim.Muon` on hidden layers and AdamW on all other parameters."""

import numpy as np
import pytest
import torch

from harness.single_process import train_single
from hydra_node.compute.engine.model import FlatModel
from hydra_node.compute.optim import optimizers
from hydra_node.compute.optim.muon import orthogonalize
from hydra_node.compute.spec import AdamWSpec, MuonSpec
from tests.support.training.digits import digits_samples
from tests.support.training.programs import digits_program

MUON = MuonSpec(lr=1e-2, weight_decay=0.1)


@pytest.mark.parametrize("shape", [(40, 20), (20, 40), (30, 30)])
def test_newton_schulz_output_is_nearly_orthogonal(shape: tuple[int, int]) -> None:
    matrix = torch.randn(shape, generator=torch.Generator().manual_seed(1))
    values = torch.linalg.svdvals(torch.from_numpy(orthogonalize(matrix.numpy())))
    # The coefficients leave this spread; a square matrix's smallest singular value may stay near 0.
    assert float(values.max()) < 1.3 and float(values.median()) > 0.6


def test_matches_torch_muon_and_adamw() -> None:
    model = FlatModel.of(digits_program(hidden=(48, 32), optimizer=MUON))
    matrices = model.program.hidden_matrices()
    hidden = [(slice(each.start, each.stop), (each.rows, each.columns)) for each in matrices]
    assert [shape for _, shape in hidden] == [(48, 64), (32, 48)]
    ours, adamw = model.vector(), model.vector()
    theirs = [torch.nn.Parameter(torch.from_numpy(ours[part].copy()).view(shape)) for part, shape in hidden]
    torchs = torch.optim.Muon(theirs, lr=MUON.lr, weight_decay=MUON.weight_decay, adjust_lr_fn="match_rms_adamw")
    muon = optimizers.build(model.program.spec, matrices)
    same = AdamWSpec(lr=MUON.lr, weight_decay=MUON.weight_decay)
    plain = optimizers.Optimizer(same, model.size, 100)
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


def test_trains_without_local_steps() -> None:
    program = digits_program(optimizer=MUON, steps=100, global_batch=32)
    assert train_single(program, digits_samples(0, 900), digits_samples(900)).test_accuracy > 0.85
