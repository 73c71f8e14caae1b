"""A gradient in float64: what honest arithmetic is measured against, the same on every machine."""

from __future__ import annotations

import numpy as np
import torch
from numpy.typing import NDArray
from torch import nn

from hydra_node.training.config.spec import TrainingSpec
from hydra_node.training.data.samples import Samples
from hydra_node.training.engine.compute import FlatModel
from hydra_node.training.optim.optimizers import Vector


class ExactModel:
    """A job's model in float64. Not for two threads at once."""

    def __init__(self, spec: TrainingSpec) -> None:
        self._flat = FlatModel.of(spec.model_copy(update={"precision": "fp32"}))
        self._parameters = list(self._flat.module.double().parameters())
        self._flat.module = _Wide(self._flat.module)

    def gradient(self, parameters: Vector, samples: Samples) -> NDArray[np.float64]:
        """The gradient of `compute.gradient` with every operation in float64; machines differ by 1e-15."""
        torch.nn.utils.vector_to_parameters(torch.from_numpy(parameters.astype(np.float64)), self._parameters)
        self._flat.module.train()
        total = np.zeros(len(parameters), np.float64)
        for start in range(0, len(samples), self._flat.micro_batch_size):
            loss = self._flat.losses(samples, start)[0].sum() / len(samples)
            parts = torch.autograd.grad(loss, self._parameters)
            total += torch.cat([part.reshape(-1) for part in parts]).numpy()
        return total


class _Wide(nn.Module):
    """Gives a model in float64 the features that it needs."""

    def __init__(self, inner: nn.Module) -> None:
        super().__init__()
        self._inner = inner

    def forward(self, features: torch.Tensor) -> torch.Tensor:
        logits: torch.Tensor = self._inner(features.double())
        return logits
