"""Gradient computation on a flat float32 parameter vector."""

import contextlib
import re
from collections.abc import Callable, Iterator
from concurrent.futures import CancelledError
from contextvars import ContextVar
from typing import NamedTuple, Self

import numpy as np
import torch

from hydra_node.errors import HydraError
from hydra_node.training.data.samples import Samples
from hydra_node.training.models.dropout import Dropout
from hydra_node.training.models.smoothing import smooth_backward
from hydra_node.training.optim.optimizers import Vector
from hydra_node.training.tasks.base import Loss, Task, trainable_parameters

MAX_MICRO_BATCH_SIZE = 1024  # larger micro-batches only cost memory
_LOCAL_FAILURE = re.compile(r"can't allocate|out of memory|bad_alloc|start new thread|CUDA|cuDNN|CUBLAS")

cancellation_check = ContextVar[Callable[[], object]]("cancellation_check", default=lambda: None)
"""Called before each micro-batch of this thread. It may raise `concurrent.futures.CancelledError`."""


class InvalidVectorError(HydraError):
    """A vector's length differs from the model's parameter count."""


class DeviceUnavailableError(HydraError):
    """The requested torch device is not available."""


class ModelFailedError(HydraError):
    """The model cannot process the job's samples."""


@contextlib.contextmanager
def model_errors() -> Iterator[None]:
    """Raise ModelFailedError for the errors that follow from a model and its samples, and not from this machine."""
    try:
        yield
    except (HydraError, OSError, MemoryError, CancelledError):
        raise
    except Exception as error:
        if isinstance(error, RuntimeError) and _LOCAL_FAILURE.search(str(error)):
            raise
        raise ModelFailedError(f"the model fails on some of the job's samples: {error}") from error


class Gradient(NamedTuple):
    """Flat float32 gradient, in the order of the trainable parameters, and loss, both averaged over the samples."""

    vector: Vector
    loss: float


class FlatModel:
    """A task's model, whose trainable parameters and their gradients are views of two flat vectors. Not thread-safe."""

    def __init__(
        self,
        task: Task,
        *,
        device: str = "cpu",
        dtype: torch.dtype = torch.float32,
        micro_batch_size: int = MAX_MICRO_BATCH_SIZE,
    ) -> None:
        self.task = task
        self.device = torch.device(device)
        self.module = task.build().to(device, dtype)
        if task.spec.local and task.spec.audit_rate:
            smooth_backward(self.module)
        self.trainable = trainable_parameters(self.module)
        self.size = sum(parameter.numel() for parameter in self.trainable.values())
        self.micro_batch_size = micro_batch_size
        self._parameters = torch.empty(self.size, dtype=dtype, device=device)
        self._gradient = torch.zeros(self.size, dtype=dtype, device=device)
        self._dropouts = [layer for layer in self.module.modules() if isinstance(layer, Dropout)]
        start = 0
        for parameter in self.trainable.values():
            stop = start + parameter.numel()
            view = self._parameters[start:stop].view_as(parameter)
            view.copy_(parameter.detach())
            parameter.data = view
            parameter.grad = self._gradient[start:stop].view_as(parameter)
            start = stop

    @classmethod
    def of(cls, task: Task, device: str = "cpu", *, dtype: torch.dtype = torch.float32) -> Self:
        """Build a task's model on a device named by the user; may raise DeviceUnavailableError."""
        return cls(task, device=resolve_device(device), dtype=dtype)

    def vector(self) -> Vector:
        """Return a flattened copy of the trainable parameters."""
        return np.array(self._parameters.cpu().numpy())

    def load(self, parameters: Vector) -> None:
        if parameters.shape != (self.size,):
            raise InvalidVectorError(f"the parameter vector has shape {parameters.shape}", expected=f"({self.size},)")
        self._parameters.copy_(torch.from_numpy(np.require(parameters, requirements="W")))

    def gradient(self, samples: Samples) -> Gradient:
        """Return the mean cross-entropy gradient, accumulated over micro-batches; zero if `samples` is empty."""
        vector, loss = self.backward(samples)
        return Gradient(vector.copy(), loss)

    def backward(self, samples: Samples) -> Gradient:
        """Like `gradient`, but the next computation may overwrite the returned vector."""
        self._gradient.zero_()
        self.task.set_training(self.module)
        total = 0.0
        for batch in self.task.micro_batches(samples, self.micro_batch_size):
            cancellation_check.get()()
            loss = self.loss(batch).total / (len(samples) * self.task.targets_per_sample)
            torch.autograd.backward(loss)
            total += float(loss.detach())
        return Gradient(self._gradient.cpu().numpy(), total)

    def loss(self, batch: Samples) -> Loss:
        """Run the forward pass on one micro-batch, in the module's current mode."""
        batch = self.task.pad(batch)
        features = torch.from_numpy(batch.features).to(self.device)
        if features.is_floating_point():
            features = features.to(self._parameters.dtype)
        for layer in self._dropouts:
            layer.keys = batch.keys
        return self.task.loss(self.module, features, torch.from_numpy(batch.labels).to(self.device))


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
    torch.backends.cudnn.allow_tf32 = torch.backends.cuda.matmul.allow_tf32 = False
    backends = {"cpu": True, "cuda": torch.cuda.is_available(), "mps": torch.backends.mps.is_available()}
    if device == "auto":
        return next(name for name in ("cuda", "mps", "cpu") if backends[name])
    if not backends.get(device.partition(":")[0]):
        found = ", ".join(name for name, available in backends.items() if available)
        raise DeviceUnavailableError(f"torch device {device!r} is not available", expected=f"auto or one of: {found}")
    return device
