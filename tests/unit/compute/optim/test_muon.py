"""Muon extends `torch.optim.Muon` on the matrices of adapters, and is AdamW on all other parameters."""

import numpy as np
import pytest
import torch
from blake3 import blake3

from hydra_node.compute.optim import muon
from hydra_node.compute.optim.optimizers import Optimizer, unflatten
from hydra_node.compute.spec import AdamWSpec, BlockMuonSpec, MuonSpec

SHAPES = {"q.lora_A.weight": (8, 96), "head.weight": (8, 96), "q.lora_B.weight": (128, 8), "head.bias": (8,)}
ADAPTERS = [name for name in SHAPES if "lora" in name]
SIZE = 2 * 8 * 96 + 128 * 8 + 8
SETTINGS = {"lr": 1e-2, "weight_decay": 0.1, "beta1": 0.8}


def vectors(count: int) -> np.ndarray:
    """Return numbers that no math library has rounded."""
    return np.random.default_rng(2).integers(-1000, 1000, (count, SIZE)).astype(np.float32) / np.float32(1000)


def train(settings: AdamWSpec) -> np.ndarray:
    parameters, *gradients = vectors(6)
    optimizer = Optimizer(settings, SIZE, steps=5, shapes=SHAPES)
    for step, gradient in enumerate(gradients):
        optimizer.update(step, parameters, gradient)
    return parameters


def test_adapters_follow_torch_and_other_parameters_follow_adamw(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(muon, "equalize", lambda matrix, *_: matrix)
    monkeypatch.setattr(muon, "rate_factor", lambda _: 1.0)
    start, *gradients = (unflatten(each, SHAPES) for each in vectors(6))
    theirs = {name: torch.nn.Parameter(torch.tensor(start[name])) for name in ADAPTERS}
    reference = torch.optim.Muon(theirs.values(), 1e-2, 0.1, momentum=0.8, adjust_lr_fn="match_rms_adamw")
    for gradient in gradients:
        for name, parameter in theirs.items():
            parameter.grad = torch.tensor(gradient[name])
        reference.step()

    ours, adamw = (unflatten(train(kind(**SETTINGS)), SHAPES) for kind in (MuonSpec, AdamWSpec))
    for name in SHAPES:
        if name in ADAPTERS:
            expected = theirs[name].detach().numpy()
            # torch iterates in bfloat16.
            assert np.linalg.norm(ours[name] - expected) < 0.05 * np.linalg.norm(expected - start[name])
        else:
            assert np.array_equal(ours[name], adamw[name])


@pytest.mark.parametrize(("name", "feature"), [("q.lora_A.weight", np.s_[:, 5]), ("q.lora_B.weight", np.s_[5])])
def test_a_feature_with_huge_gradients_does_not_take_over_the_update(name: str, feature: object) -> None:
    [gradient] = vectors(1)
    unflatten(gradient, SHAPES)[name][feature] *= 1000
    parameters = np.zeros(SIZE, np.float32)
    Optimizer(MuonSpec(**SETTINGS), SIZE, steps=5, shapes=SHAPES).update(0, parameters, gradient)
    update = unflatten(parameters, SHAPES)[name]
    assert np.mean(update[feature] ** 2) < 2 * np.mean(update**2)


def test_every_machine_computes_the_same_bits() -> None:
    assert blake3(train(MuonSpec(**SETTINGS)).tobytes()).hexdigest()[:16] == "19522daf5edfa174"


@pytest.mark.parametrize("scale", [0.0, 1e-30, 1.0, 3e38])
@pytest.mark.parametrize("rank", [1, 16])
def test_no_gradient_makes_an_update_larger_than_usual(scale: float, rank: int) -> None:
    """A matrix of rank 1 has a singular Gram matrix, whose rounding errors the iterations could amplify."""
    random = np.random.default_rng(0)
    matrix = random.normal(size=(16, rank)) @ random.normal(size=(rank, 384))
    update = muon.orthogonalize((scale * matrix / np.abs(matrix).max()).astype(np.float32))
    assert np.sqrt(np.mean(update**2)) <= (0.25 if scale else 0)


@pytest.mark.parametrize("shape", [(65, 4096), (2, 8), (16, 96, 3)])
def test_a_stranger_cannot_make_validators_orthogonalize_large_or_tiny_matrices(shape: tuple[int, ...]) -> None:
    assert not muon.select_matrices({"q.lora_A.weight": shape})


def test_a_program_cannot_multiply_the_time_or_the_memory_of_a_step() -> None:
    assert not muon.select_matrices({"q.lora_A.weight": (64, 1 << 20)})
    assert len(muon.select_matrices({f"{layer}.lora_A.weight": (1, 64) for layer in range(65_536)})) == 2048


def test_block_muon_orthogonalizes_each_block_of_a_wide_layer_but_not_the_output():
    shapes = {"layer.weight": (96, 256), "lm_head.weight": (8, 96)}
    size = 96 * 256 + 8 * 96
    gradient = np.random.default_rng(0).normal(size=size).astype(np.float32)
    unflatten(gradient, shapes)["layer.weight"][:] += 2  # one direction, which AdamW's update would follow
    updates = []
    for kind in (BlockMuonSpec, AdamWSpec):
        parameters = np.zeros(size, np.float32)
        Optimizer(kind(**SETTINGS), size, steps=5, shapes=shapes).update(0, parameters, gradient)
        updates.append(unflatten(parameters, shapes))
    ours, adamw = updates
    assert np.array_equal(ours["lm_head.weight"], adamw["lm_head.weight"])
    for block in np.split(ours["layer.weight"], [64]):
        assert np.linalg.cond(block) < 2 and block.sum() < 0
    assert np.linalg.cond(adamw["layer.weight"]) > 20
