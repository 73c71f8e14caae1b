"""Continuous backward passes for ReLU and max pooling, which keep local steps reproducible (decision 0084).

The exact derivatives jump, so one rounding error can flip a unit, and within dozens of optimizer steps two honest
machines are several percent apart. Here they change linearly over a narrow band, like that of SmeLU (Shamir et al.
2020, arXiv 2010.09931). Forward passes, and therefore the trained model's outputs, are unchanged.
"""

import itertools
from typing import Any

import torch
from torch import nn
from torch.nn import functional

BAND = 2.0**-4  # in units of activations, which normalization and initialization keep near 1


def smooth_backward(module: nn.Module) -> None:
    """Smooth the gradients of all `nn.ReLU` layers, and of `nn.MaxPool2d` layers with plain square windows."""
    for layer in module.modules():
        if type(layer) is nn.ReLU:
            layer.register_forward_hook(_smooth_relu)
        elif type(layer) is nn.MaxPool2d and _is_plain(layer):
            layer.register_forward_hook(_smooth_max_pool)


def _is_plain(layer: nn.MaxPool2d) -> bool:
    square = all(isinstance(size, int) for size in (layer.kernel_size, layer.stride, layer.padding))
    return square and layer.dilation == 1 and not (layer.ceil_mode or layer.return_indices)


def _smooth_relu(_layer: nn.Module, _inputs: object, output: torch.Tensor) -> None:
    if output.grad_fn is not None:
        values = output.detach()
        output.grad_fn.register_prehook(lambda gradients: ((values / BAND).clamp_(max=1).mul_(gradients[0]),))


def _smooth_max_pool(layer: Any, inputs: tuple[torch.Tensor], output: torch.Tensor) -> torch.Tensor:
    """Share the gradient of each maximum among the values within BAND of it."""
    maxima, stride = output.detach(), layer.stride
    padded = functional.pad(inputs[0], [layer.padding] * 4, value=torch.finfo(output.dtype).min)
    height, width = (stride * (count - 1) + 1 for count in maxima.shape[-2:])
    offsets = itertools.product(range(layer.kernel_size), repeat=2)
    windows = torch.stack([padded[..., y : y + height : stride, x : x + width : stride] for y, x in offsets])
    weights = (windows.detach() - maxima).add_(BAND).clamp_(min=0)
    mean = (windows * weights).sum(0) / weights.sum(0)
    return maxima + (mean - mean.detach())
