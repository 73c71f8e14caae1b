"""Muon: orthogonalized momentum for hidden layer weights, AdamW for all other parameters.

Follows Jordan et al. 2024 (https://kellerjordan.github.io/posts/muon), with updates scaled to AdamW's RMS so that both
share a learning rate (Liu et al. 2025, arXiv 2502.16982, section 2.2). Only usable as DiLoCo's inner optimizer, because
matrix multiplication is not bitwise reproducible across processors.
"""

import math

import numpy as np
import torch
from torch import nn

from hydra_node.training.config.spec import MuonSpec
from hydra_node.training.engine.compute import FlatModel
from hydra_node.training.optim.optimizers import AdamW, Vector, scheduled_lr
from hydra_node.training.tasks.base import trainable_parameters

NS_COEFFICIENTS = (3.4445, -4.7750, 2.0315)  # bring all singular values near 1 in few iterations (Jordan et al.)
NS_STEPS = 5
ADAMW_UPDATE_RMS = 0.2  # typical value at a learning rate of 1 (Liu et al.)


def orthogonalize(matrix: torch.Tensor) -> torch.Tensor:
    """Approximate U V^T for `matrix` = U S V^T by Newton-Schulz iteration.

    Uses float32: the bfloat16 of `torch.optim.Muon` is many times slower on processors without native support.
    """
    a, b, c = NS_COEFFICIENTS
    wide = matrix if matrix.shape[0] <= matrix.shape[1] else matrix.T
    result: torch.Tensor = wide / (wide.norm() + 1e-7)
    for _ in range(NS_STEPS):
        gram = result @ result.T
        result = a * result + (b * gram + c * gram @ gram) @ result
    return result if wide is matrix else result.T


def hidden_layers(module: nn.Module) -> list[tuple[slice, torch.Size]]:
    """Return the flat-vector slice and shape of each linear or convolutional weight except the output layer's."""
    weights = [layer.weight for layer in module.modules() if isinstance(layer, nn.Linear | nn.Conv2d)]
    hidden, result, start = set(weights[:-1]), [], 0
    for parameter in trainable_parameters(module).values():
        stop = start + parameter.numel()
        if parameter in hidden:
            result.append((slice(start, stop), parameter.shape))
        start = stop
    return result


class Muon:
    """Muon on the flat parameter vector of `model`. AdamW's bias correction counts from `first_step`."""

    def __init__(self, settings: MuonSpec, steps: int, model: FlatModel, first_step: int = 0) -> None:
        self._adamw = AdamW(settings, steps, model.size, first_step)
        self.slots = self._adamw.slots
        self._settings = settings
        self._steps = steps
        self._device = model.device
        self._hidden = hidden_layers(model.module)
        edges = [0, *(edge for part, _ in self._hidden for edge in (part.start, part.stop)), model.size]
        self._others = [slice(start, stop) for start, stop in zip(edges[::2], edges[1::2], strict=True)]

    def update(self, step: int, parameters: Vector, gradient: Vector) -> None:
        settings = self._settings
        lr = scheduled_lr(settings, step, self._steps)
        for part in self._others:
            self._adamw.update(step, parameters, gradient, part)
        for part, shape in self._hidden:
            param, buffer = parameters[part], self.slots["mean"][part]
            buffer *= np.float32(settings.momentum)
            buffer += gradient[part]
            direction = torch.from_numpy(gradient[part] + buffer * np.float32(settings.momentum)).to(self._device)
            update = orthogonalize(direction.view(shape[0], -1))
            scale = lr * ADAMW_UPDATE_RMS * math.sqrt(max(update.shape))
            param *= np.float32(1.0 - lr * settings.weight_decay)
            param -= update.reshape(-1).cpu().numpy() * np.float32(scale)
