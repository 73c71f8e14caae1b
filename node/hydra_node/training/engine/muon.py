"""Muon: the weights of each hidden layer move along an orthogonal matrix, everything else as with AdamW.

Jordan et al. 2024 (https://kellerjordan.github.io/posts/muon), with steps as long as AdamW's, so that one rate serves
both (Liu et al. 2025, arXiv 2502.16982, section 2.2). For local steps only: products of matrices differ in the last
bits from one kind of processor to the next.
"""

import math

import numpy as np
import torch
from torch import nn

from hydra_node.training.config.spec import MuonSpec
from hydra_node.training.engine.compute import FlatModel
from hydra_node.training.optim.optimizers import Vector, adamw_step, scheduled_rate

QUINTIC = (3.4445, -4.7750, 2.0315)
"""Coefficients with which few iterations bring all singular values near 1 (Jordan et al.)."""
ITERATIONS = 5
USUAL_LENGTH = 0.2
"""Root mean square of AdamW's usual update, at a rate of 1 (Liu et al.)."""


def orthogonal(matrix: torch.Tensor) -> torch.Tensor:
    """U V^T of `matrix` = U S V^T, roughly: singular values become about 1 (Newton-Schulz).

    In float32: torch's own Muon takes bfloat16, for which processors without such arithmetic need many times as long.
    """
    first, second, third = QUINTIC
    wide = matrix if matrix.shape[0] <= matrix.shape[1] else matrix.T
    found: torch.Tensor = wide / (wide.norm() + 1e-7)
    for _ in range(ITERATIONS):
        square = found @ found.T
        found = first * found + (second * square + third * square @ square) @ found
    return found if wide is matrix else found.T


def hidden_layers(module: nn.Module) -> list[tuple[slice, torch.Size]]:
    """Where the weights of hidden layers lie among the module's parameters, laid end to end, and their shapes.

    They are those of all linear and convolutional layers but the last, which gives the output.
    """
    weights = [layer.weight for layer in module.modules() if isinstance(layer, nn.Linear | nn.Conv2d)]
    hidden, found, start = set(weights[:-1]), [], 0
    for parameter in module.parameters():
        stop = start + parameter.numel()
        if parameter in hidden:
            found.append((slice(start, stop), parameter.shape))
        start = stop
    return found


class Muon:
    """The job's Muon on one flat vector of `model`; AdamW's bias corrections count from step `first`."""

    def __init__(self, settings: MuonSpec, steps: int, model: FlatModel, first: int = 0) -> None:
        self.slots: dict[str, Vector] = {name: np.zeros(model.size, np.float32) for name in ("mean", "square")}
        self._settings = settings
        self._steps = steps
        self._first = first
        self._device = next(model.module.parameters()).device
        self._hidden = hidden_layers(model.module)
        edges = [0, *(edge for part, _ in self._hidden for edge in (part.start, part.stop)), model.size]
        self._others = [slice(start, stop) for start, stop in zip(edges[::2], edges[1::2], strict=True)]

    def update(self, step: int, parameters: Vector, gradient: Vector) -> None:
        """Applies the gradient of `step` to `parameters` in place."""
        settings = self._settings
        rate = scheduled_rate(settings, step, self._steps)
        for part in self._others:
            adamw_step(
                parameters[part],
                gradient[part],
                self.slots["mean"][part],
                self.slots["square"][part],
                number=step + 1 - self._first,
                rate=rate,
                betas=(settings.beta1, settings.beta2),
                eps=settings.eps,
                weight_decay=settings.weight_decay,
            )
        for part, shape in self._hidden:
            moved, speed = parameters[part], self.slots["mean"][part]
            speed *= np.float32(settings.momentum)
            speed += gradient[part]
            along = torch.from_numpy(gradient[part] + speed * np.float32(settings.momentum)).to(self._device)
            turned = orthogonal(along.view(shape[0], -1))
            length = rate * USUAL_LENGTH * math.sqrt(max(turned.shape))
            moved *= np.float32(1.0 - rate * settings.weight_decay)
            moved -= turned.reshape(-1).cpu().numpy() * np.float32(length)
