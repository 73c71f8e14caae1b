"""Gradients on one flat float32 vector."""

import contextlib
from typing import NamedTuple, Self

import numpy as np
import torch
from torch import nn
from torch.nn import functional

from hydra_node.errors import HydraError
from hydra_node.training.config.spec import TrainingSpec
from hydra_node.training.data.samples import Samples
from hydra_node.training.models import factory
from hydra_node.training.models.dropout import Dropout
from hydra_node.training.optim.optimizers import Vector

CHUNK = 1024
"""Samples that go through the model at once; more only cost memory."""


class InvalidVectorError(HydraError):
    """A vector does not have as many numbers as the model has parameters."""


class NoDeviceError(HydraError):
    """torch cannot compute on a device of that name here."""


class Gradient(NamedTuple):
    """The mean gradient over the samples, float32 in the model's order of parameters, and the mean loss."""

    vector: Vector
    loss: float


class FlatModel:
    """A model whose parameters and gradients are views of two flat vectors. Not for two threads at once.

    It lives on `device`, computes under autocast if `precision` is bf16, and takes `chunk` samples at a time: more
    samples add up their gradients.
    """

    def __init__(self, module: nn.Module, *, precision: str = "fp32", device: str = "cpu", chunk: int = CHUNK) -> None:
        self.module = module.to(device)
        self.size = sum(parameter.numel() for parameter in module.parameters())
        self.chunk = chunk
        self._precision = precision
        self._device = torch.device(device)
        self._parameters = torch.empty(self.size, dtype=torch.float32, device=device)
        self._gradient = torch.zeros(self.size, dtype=torch.float32, device=device)
        self._dropouts = [layer for layer in module.modules() if isinstance(layer, Dropout)]
        start = 0
        for parameter in module.parameters():
            stop = start + parameter.numel()
            view = self._parameters[start:stop].view_as(parameter)
            view.copy_(parameter.detach())
            parameter.data = view
            parameter.grad = self._gradient[start:stop].view_as(parameter)
            start = stop

    @classmethod
    def of(cls, spec: TrainingSpec, device: str = "cpu") -> Self:
        """The spec's model at its start; raises InvalidPluginError, NoDeviceError."""
        return cls(factory.build(spec), precision=spec.precision, device=usable(device))

    def vector(self) -> Vector:
        """A copy of the parameters as one vector."""
        return np.array(self._parameters.cpu().numpy(), dtype=np.float32)

    def load(self, parameters: Vector) -> None:
        """Takes the parameters from a vector of `size` numbers."""
        if parameters.shape != (self.size,):
            raise InvalidVectorError(f"a vector of shape {parameters.shape}", expected=f"{self.size} numbers")
        self._parameters.copy_(torch.from_numpy(np.require(parameters, requirements="W")))

    def gradient(self, samples: Samples) -> Gradient:
        """The mean gradient of cross-entropy over `samples`; a zero vector for none."""
        self._gradient.zero_()
        self.module.train()
        total = 0.0
        for start in range(0, len(samples), self.chunk):
            loss = self.losses(samples, start)[0].sum() / len(samples)
            torch.autograd.backward(loss)
            total += float(loss.detach())
        return Gradient(np.array(self._gradient.cpu().numpy(), dtype=np.float32), total)

    def losses(self, samples: Samples, start: int) -> tuple[torch.Tensor, torch.Tensor]:
        """Of each sample of the chunk from `start` on: its loss, and the share of predictions that are right."""
        stop = start + self.chunk
        features = torch.from_numpy(samples.features[start:stop]).to(self._device)
        targets = torch.from_numpy(samples.labels[start:stop]).to(self._device)
        for layer in self._dropouts:
            layer.keys = None if samples.keys is None else samples.keys[start:stop]
        with self._autocast():
            logits = self.module(features)
        # bf16 is too short for a loss; longer numbers stay as they are.
        logits = logits.to(torch.promote_types(logits.dtype, torch.float32))
        if logits.dim() == 3:
            # A model of text: each token but the first is what the one before it has to tell.
            logits, targets = logits[:, :-1].transpose(1, 2), features[:, 1:].long()
        losses = functional.cross_entropy(logits, targets, reduction="none")
        right = (logits.argmax(1) == targets).float()
        return losses.view(len(losses), -1).mean(1), right.view(len(right), -1).mean(1)

    def _autocast(self) -> contextlib.AbstractContextManager[object]:
        if self._precision == "fp32":
            return contextlib.nullcontext()
        return torch.autocast(self._device.type, torch.bfloat16)


def gradient(model: FlatModel, parameters: Vector, samples: Samples) -> Gradient:
    """The mean gradient at `parameters` over `samples`: what a trainer contributes and an auditor repeats."""
    model.load(parameters)
    return model.gradient(samples)


def single_threaded() -> None:
    """One thread for torch in this process: peers share the machine with people and with each other."""
    torch.set_num_threads(1)


def usable(device: str) -> str:
    """The device called `device`: `auto` is a GPU of this machine, else the CPU. Raises NoDeviceError."""
    # TF32 keeps ten bits of a product: an auditor on another machine would take that for a lie.
    torch.backends.cudnn.allow_tf32 = False
    there = {"cpu": True, "cuda": torch.cuda.is_available(), "mps": torch.backends.mps.is_available()}
    if device == "auto":
        return next(name for name in ("cuda", "mps", "cpu") if there[name])
    if not there.get(device.partition(":")[0]):
        found = ", ".join(name for name, available in there.items() if available)
        raise NoDeviceError(f"torch has no device {device!r} here", expected=f"auto or one of: {found}")
    return device
