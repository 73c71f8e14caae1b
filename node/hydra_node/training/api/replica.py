"""A member's replica of a user's model and optimizer, exposed as flat vectors and serialized state."""

from typing import Any

import msgspec
import numpy as np
import torch
from blake3 import blake3
from torch.optim.lr_scheduler import LRScheduler

from hydra_node.errors import HydraError
from hydra_node.training.data.sampler_state import SamplerState
from hydra_node.training.engine.serialization import InvalidTensorsError, load, save
from hydra_node.training.engine.state import InvalidStateError
from hydra_node.training.optim import deterministic
from hydra_node.training.optim.optimizers import Vector


class InvalidModelError(HydraError):
    """The model is not supported or differs from the swarm's."""


class Header(msgspec.Struct, frozen=True):
    """Non-tensor state: the next step, the sampler state, and the optimizer's and scheduler's settings."""

    step: int
    sampler_state: SamplerState = msgspec.field(name="ledger")
    groups: list[dict[str, Any]]
    scalars: dict[str, float]
    schedule: dict[str, Any]


class Replica:
    """The trainable parameters of `optimizer`, which must be contiguous float32; `scheduler` is stepped after it."""

    def __init__(self, optimizer: torch.optim.Optimizer, scheduler: LRScheduler | None = None) -> None:
        self.optimizer = optimizer
        self.scheduler = scheduler
        all_parameters = [parameter for group in optimizer.param_groups for parameter in group["params"]]
        self.parameters = [parameter for parameter in all_parameters if parameter.requires_grad]
        self.size = sum(parameter.numel() for parameter in self.parameters)
        for parameter in self.parameters:
            if parameter.dtype != torch.float32 or not parameter.is_contiguous():
                raise InvalidModelError(
                    f"unsupported parameter (dtype {parameter.dtype}, contiguous={parameter.is_contiguous()})",
                    expected="contiguous float32",
                    remedy="keep the parameters in float32 and compute under torch.autocast",
                )
        if self.size == 0:
            raise InvalidModelError("the optimizer has no trainable parameters")

    @property
    def layout(self) -> str:
        """Checkpoint compatibility hash (16 hex digits) of the parameter shapes and optimizer and scheduler types."""
        groups = [[tuple(each.shape) for each in group["params"]] for group in self.optimizer.param_groups]
        kinds = type(self.optimizer).__name__, type(self.scheduler).__name__
        return blake3(repr((groups, kinds)).encode()).hexdigest(8)

    def vector(self) -> Vector:
        """Return a flattened copy of the parameters."""
        return np.concatenate([parameter.detach().cpu().reshape(-1).numpy() for parameter in self.parameters])

    def load(self, vector: Vector) -> None:
        """Load the parameters from a flat vector of `size` elements."""
        if len(vector) != self.size:
            raise InvalidModelError(
                f"the swarm's model has {len(vector):,} parameters, but the local model has {self.size:,}",
                remedy="start all members with the same model",
            )
        with torch.no_grad():
            for parameter, part in zip(self.parameters, self._split(vector), strict=True):
                parameter.copy_(torch.tensor(part).view_as(parameter))

    def take_gradient(self) -> Vector:
        """Return the flattened gradient, with zeros for missing gradients, and reset every `grad` to None."""
        vector = np.zeros(self.size, np.float32)
        for parameter, part in zip(self.parameters, self._split(vector), strict=True):
            if parameter.grad is not None:
                part[:] = parameter.grad.detach().cpu().reshape(-1).numpy()
                parameter.grad = None
        return vector

    def apply(self, gradient: Vector) -> None:
        """Step the optimizer with `gradient`, then the scheduler."""
        for parameter, part in zip(self.parameters, self._split(gradient), strict=True):
            parameter.grad = torch.tensor(part).view_as(parameter).to(parameter.device)
        deterministic.step(self.optimizer)
        self.optimizer._opt_called = True  # type: ignore[attr-defined]  # silences LRScheduler's call-order warning
        for parameter in self.parameters:
            parameter.grad = None
        if self.scheduler is not None:
            self.scheduler.step()

    def digest(self, step: int, sampler_state: SamplerState) -> bytes:
        """Return the BLAKE3 digest of all state that determines the next step."""
        header, tensors = self._contents(step, sampler_state)
        hasher = blake3(msgspec.json.encode(header, order="deterministic"))
        for name, tensor in sorted(tensors.items()):
            hasher.update(name.encode())
            hasher.update(tensor.reshape(-1).numpy().view(np.uint8).data)
        return hasher.digest()

    def to_bytes(self, step: int, sampler_state: SamplerState) -> memoryview:
        """Serialize the parameters and optimizer state as safetensors, with the header as metadata."""
        header, state = self._contents(step, sampler_state)
        arrays = {name: tensor.numpy() for name, tensor in state.items()}
        return save(arrays, {"hydra": msgspec.json.encode(header).decode()})

    def restore(self, step: int, data: bytes | memoryview) -> SamplerState:
        """Load a state saved before `step`; raise InvalidStateError if it does not match this model."""
        try:
            arrays, metadata = load(data)
            tensors = {name: torch.from_numpy(array) for name, array in arrays.items()}
            header = msgspec.json.decode(metadata["hydra"], type=Header)
            values = [tensors.pop(f"parameter.{index}") for index in range(len(self.parameters))]
        except (InvalidTensorsError, msgspec.DecodeError, RecursionError, KeyError, ValueError) as error:
            raise InvalidStateError(f"cannot decode the training state: {error}") from error
        shapes = [tuple(parameter.shape) for parameter in self.parameters]
        if header.step != step or [tuple(value.shape) for value in values] != shapes:
            raise InvalidStateError(
                f"received a state for step {header.step} with {sum(value.numel() for value in values)} parameters",
                expected=f"step {step} with {self.size} parameters of matching shapes",
                remedy="run the same program on all members",
            )
        self._load_optimizer(header, tensors)
        with torch.no_grad():
            for parameter, value in zip(self.parameters, values, strict=True):
                parameter.copy_(value)
        if self.scheduler is not None:
            self.scheduler.load_state_dict(header.schedule)
        return header.sampler_state

    def _contents(self, step: int, sampler_state: SamplerState) -> tuple[Header, dict[str, torch.Tensor]]:
        tensors = {f"parameter.{index}": each.detach().cpu() for index, each in enumerate(self.parameters)}
        state = self.optimizer.state_dict()
        scalars: dict[str, float] = {}
        for index, slots in state["state"].items():
            for name, value in slots.items():
                if isinstance(value, torch.Tensor) and value.dim():
                    tensors[f"{index}.{name}"] = value.detach().cpu().contiguous()
                elif value is not None:
                    scalars[f"{index}.{name}"] = float(value)
        schedule = self.scheduler.state_dict() if self.scheduler is not None else {}
        return Header(step, sampler_state, state["param_groups"], scalars, schedule), tensors

    def _load_optimizer(self, header: Header, tensors: dict[str, torch.Tensor]) -> None:
        state: dict[int, dict[str, Any]] = {}
        values = {**tensors, **{name: torch.tensor(value) for name, value in header.scalars.items()}}
        for key, value in values.items():
            index, _, name = key.partition(".")
            state.setdefault(int(index), {})[name] = value
        try:
            self.optimizer.load_state_dict({"state": state, "param_groups": header.groups})
        except (ValueError, KeyError) as error:
            raise InvalidStateError(f"cannot load the optimizer state: {error}") from error

    def _split(self, vector: Vector) -> list[Vector]:
        ends = np.cumsum([parameter.numel() for parameter in self.parameters])
        return np.split(vector, ends[:-1])
