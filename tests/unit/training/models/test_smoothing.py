"""Smoothing changes no output, and no gradient away from the kinks of ReLU and max pooling."""

import copy

import pytest
import torch
from torch import nn

from hydra_node.training.models.smoothing import BAND, smooth_backward

LAYERS = [nn.ReLU(), nn.ReLU(inplace=True), nn.MaxPool2d(2), nn.MaxPool2d(3, 2, 1), nn.MaxPool2d(2, ceil_mode=True)]


def run(layer: nn.Module, values: torch.Tensor, *, smooth: bool) -> tuple[torch.Tensor, torch.Tensor]:
    layer, values = copy.deepcopy(layer), values.clone().requires_grad_()
    if smooth:
        smooth_backward(layer)
    output = layer(values * 1)
    return output, torch.autograd.grad(output, values, torch.arange(1.0, output.numel() + 1).view_as(output))[0]


@pytest.mark.parametrize("layer", LAYERS, ids=str)
def test_well_separated_values_have_the_exact_gradient(layer: nn.Module) -> None:
    values = torch.randperm(2 * 3 * 7 * 6, generator=torch.Generator().manual_seed(1)).view(2, 3, 7, 6) - 99.5
    torch.testing.assert_close(run(layer, values, smooth=True), run(layer, values, smooth=False))


@pytest.mark.parametrize("layer", LAYERS[:-1], ids=str)
def test_the_gradient_is_continuous_at_ties(layer: nn.Module) -> None:
    noise = 1e-4 * BAND * torch.randn(1, 1, 4, 4, generator=torch.Generator().manual_seed(1))
    (output, one), (_, other) = (run(layer, values, smooth=True) for values in (noise, -noise))
    assert torch.equal(output, run(layer, noise, smooth=False)[0])
    torch.testing.assert_close(one, other, atol=0.01, rtol=0)
