"""Gradient computation on a flat float32 parameter vector."""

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

MAX_MICRO_BATCH_SIZE = 1024  # larger micro-batches only cost memory


class InvalidVectorError(HydraError):
    """A vector's length differs from the model's parameter count."""


class DeviceUnavailableError(HydraError):
    """The requested torch device is not available."""


class Gradient(NamedTuple):
    """Flat float32 gradient, in `module.parameters()` order, and loss, both averaged over the samples."""

    vector: Vector
    loss: float


class FlatModel:
    """A model whose parameters and gradients are views of two flat vectors. Not thread-safe."""

    def __init__(
        self,
        module: nn.Module,
        *,
        precision: str = "fp32",
        device: str = "cpu",
        micro_batch_size: int = MAX_MICRO_BATCH_SIZE,
    ) -> None:
        self.module = module.to(device)
        self.size = sum(parameter.numel() for parameter in module.parameters())
        self.micro_batch_size = micro_batch_size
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
        """Build and initialize the spec's model; may raise InvalidPluginError or DeviceUnavailableError."""
        return cls(factory.build(spec), precision=spec.precision, device=resolve_device(device))

    def vector(self) -> Vector:
        """Return a flattened copy of the parameters."""
        return np.array(self._parameters.cpu().numpy(), dtype=np.float32)

    def load(self, parameters: Vector) -> None:
        if parameters.shape != (self.size,):
            raise InvalidVectorError(f"the parameter vector has shape {parameters.shape}", expected=f"({self.size},)")
        self._parameters.copy_(torch.from_numpy(np.require(parameters, requirements="W")))

    def gradient(self, samples: Samples) -> Gradient:
        """Return the mean cross-entropy gradient, accumulated over micro-batches; zero if `samples` is empty."""
        self._gradient.zero_()
        self.module.train()
        total = 0.0
        for start in range(0, len(samples), self.micro_batch_size):
            loss = self.losses(samples, start)[0].sum() / len(samples)
            torch.autograd.backward(loss)
            total += float(loss.detach())
        return Gradient(np.array(self._gradient.cpu().numpy(), dtype=np.float32), total)

    def losses(self, samples: Samples, start: int) -> tuple[torch.Tensor, torch.Tensor]:
        """Return the per-sample loss and accuracy of the micro-batch that begins at `start`."""
        stop = start + self.micro_batch_size
        features = torch.from_numpy(samples.features[start:stop]).to(self._device)
        targets = torch.from_numpy(samples.labels[start:stop]).to(self._device)
        for layer in self._dropouts:
            layer.keys = None if samples.keys is None else samples.keys[start:stop]
        with self._autocast():
            logits = self.module(features)
        # Compute the loss in at least float32: bf16 is too imprecise.
        logits = logits.to(torch.promote_types(logits.dtype, torch.float32))
        if logits.dim() == 3:
            # Language model: position i predicts token i + 1.
            logits, targets = logits[:, :-1].transpose(1, 2), features[:, 1:].long()
        losses = functional.cross_entropy(logits, targets, reduction="none")
        correct = (logits.argmax(1) == targets).float()
        return losses.view(len(losses), -1).mean(1), correct.view(len(correct), -1).mean(1)

    def _autocast(self) -> contextlib.AbstractContextManager[object]:
        if self._precision == "fp32":
            return contextlib.nullcontext()
        return torch.autocast(self._device.type, torch.bfloat16)


def gradient(model: FlatModel, parameters: Vector, samples: Samples) -> Gradient:
    """Return the mean gradient at `parameters`, as contributed by trainers and recomputed by auditors."""
    model.load(parameters)
    return model.gradient(samples)


def single_threaded() -> None:
    """Limit torch to one thread, since peers share the machine with its user and with each other."""
    torch.set_num_threads(1)


def resolve_device(device: str) -> str:
    """Validate and return a device name; "auto" selects a GPU if there is one, otherwise the CPU."""
    # TF32 has a 10-bit mantissa, so honest gradients would fail an audit on other hardware.
    torch.backends.cudnn.allow_tf32 = False
    backends = {"cpu": True, "cuda": torch.cuda.is_available(), "mps": torch.backends.mps.is_available()}
    if device == "auto":
        return next(name for name in ("cuda", "mps", "cpu") if backends[name])
    if not backends.get(device.partition(":")[0]):
        found = ", ".join(name for name, available in backends.items() if available)
        raise DeviceUnavailableError(f"torch device {device!r} is not available", expected=f"auto or one of: {found}")
    return device
