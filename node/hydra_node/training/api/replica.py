"""One member's copy of a model in a person's own loop: what its torch optimizer moves, as vectors and bytes."""

from typing import Any

import msgspec
import numpy as np
import torch
from blake3 import blake3

from hydra_node.errors import HydraError
from hydra_node.training.data.sampler_state import SamplerState
from hydra_node.training.engine.serialization import InvalidTensorsError, load, save
from hydra_node.training.engine.state import InvalidStateError
from hydra_node.training.optim import deterministic
from hydra_node.training.optim.optimizers import Vector


class InvalidModelError(HydraError):
    """A model that cannot be trained together."""


class Header(msgspec.Struct, frozen=True):
    """What is not a tensor: the next step, the ledger, settings of the optimizer and its schedule."""

    step: int
    ledger: SamplerState
    groups: list[dict[str, Any]]
    scalars: dict[str, float]
    schedule: dict[str, Any]


class Replica:
    """The trainable parameters of `optimizer` in its order; `schedule` is stepped after it.

    Raises InvalidModelError for parameters that are not contiguous float32.
    """

    def __init__(
        self, optimizer: torch.optim.Optimizer, schedule: torch.optim.lr_scheduler.LRScheduler | None = None
    ) -> None:
        self.optimizer = optimizer
        self.schedule = schedule
        every = [parameter for group in optimizer.param_groups for parameter in group["params"]]
        self.parameters = [parameter for parameter in every if parameter.requires_grad]
        self.size = sum(parameter.numel() for parameter in self.parameters)
        for parameter in self.parameters:
            if parameter.dtype != torch.float32 or not parameter.is_contiguous():
                raise InvalidModelError(
                    f"a parameter of type {parameter.dtype}",
                    expected="contiguous float32",
                    remedy="keep the parameters in float32 and compute under torch.autocast",
                )
        if self.size == 0:
            raise InvalidModelError("the optimizer has no parameters that are trained")

    @property
    def layout(self) -> str:
        """16 hex digits that name the shapes of the parameters, optimizer and schedule: what a state must fit."""
        groups = [[tuple(each.shape) for each in group["params"]] for group in self.optimizer.param_groups]
        kinds = type(self.optimizer).__name__, type(self.schedule).__name__
        return blake3(repr((groups, kinds)).encode()).hexdigest(8)

    def vector(self) -> Vector:
        """A copy of the parameters as one vector."""
        return np.concatenate([parameter.detach().cpu().reshape(-1).numpy() for parameter in self.parameters])

    def load(self, vector: Vector) -> None:
        """Takes the parameters from a vector; raises InvalidModelError if it does not have `size` numbers."""
        if len(vector) != self.size:
            raise InvalidModelError(
                f"the swarm's model has {len(vector):,} parameters, this one {self.size:,}",
                remedy="start all members with the same model",
            )
        with torch.no_grad():
            for parameter, part in zip(self.parameters, self._parts(vector), strict=True):
                parameter.copy_(torch.tensor(part).view_as(parameter))

    def take_gradient(self) -> Vector:
        """The gradient as one vector, zero where there is none; afterwards the parameters have none."""
        vector = np.zeros(self.size, np.float32)
        for parameter, part in zip(self.parameters, self._parts(vector), strict=True):
            if parameter.grad is not None:
                part[:] = parameter.grad.detach().cpu().reshape(-1).numpy()
                parameter.grad = None
        return vector

    def apply(self, gradient: Vector) -> None:
        """Takes one step of optimizer and schedule along `gradient`."""
        for parameter, part in zip(self.parameters, self._parts(gradient), strict=True):
            parameter.grad = torch.tensor(part).view_as(parameter).to(parameter.device)
        deterministic.step(self.optimizer)
        self.optimizer._opt_called = True  # type: ignore[attr-defined]  # else torch's schedules warn
        for parameter in self.parameters:
            parameter.grad = None
        if self.schedule is not None:
            self.schedule.step()

    def digest(self, step: int, ledger: SamplerState) -> bytes:
        """BLAKE3 over everything that the next step follows from."""
        header, tensors = self._contents(step, ledger)
        hasher = blake3(msgspec.json.encode(header, order="deterministic"))
        for name, tensor in sorted(tensors.items()):
            hasher.update(name.encode())
            hasher.update(tensor.reshape(-1).numpy().view(np.uint8).data)
        return hasher.digest()

    def to_bytes(self, step: int, ledger: SamplerState) -> memoryview:
        """A copy as safetensors, with parameters and optimizer; the rest is in the metadata."""
        header, held = self._contents(step, ledger)
        arrays = {name: tensor.numpy() for name, tensor in held.items()}
        return save(arrays, {"hydra": msgspec.json.encode(header).decode()})

    def restore(self, step: int, data: bytes | memoryview) -> SamplerState:
        """Takes over another member's state before `step`; raises InvalidStateError for one that does not fit this model."""
        try:
            arrays, metadata = load(data)
            tensors = {name: torch.from_numpy(array) for name, array in arrays.items()}
            header = msgspec.json.decode(metadata["hydra"], type=Header)
            values = [tensors.pop(f"parameter.{place}") for place in range(len(self.parameters))]
        except (InvalidTensorsError, msgspec.DecodeError, KeyError, ValueError) as error:
            raise InvalidStateError(f"the state of another member cannot be read: {error}") from error
        shapes = [tuple(parameter.shape) for parameter in self.parameters]
        if header.step != step or [tuple(value.shape) for value in values] != shapes:
            raise InvalidStateError(
                f"a state before step {header.step} of a model with {sum(value.numel() for value in values)} numbers",
                expected=f"one before step {step} with {self.size}",
                remedy="see that all members run the same program",
            )
        self._load_optimizer(header, tensors)
        with torch.no_grad():
            for parameter, value in zip(self.parameters, values, strict=True):
                parameter.copy_(value)
        if self.schedule is not None:
            self.schedule.load_state_dict(header.schedule)
        return header.ledger

    def _contents(self, step: int, ledger: SamplerState) -> tuple[Header, dict[str, torch.Tensor]]:
        tensors = {f"parameter.{place}": each.detach().cpu() for place, each in enumerate(self.parameters)}
        held = self.optimizer.state_dict()
        scalars: dict[str, float] = {}
        for place, slots in held["state"].items():
            for name, value in slots.items():
                if isinstance(value, torch.Tensor) and value.dim():
                    tensors[f"{place}.{name}"] = value.detach().cpu().contiguous()
                elif value is not None:
                    scalars[f"{place}.{name}"] = float(value)
        schedule = self.schedule.state_dict() if self.schedule is not None else {}
        return Header(step, ledger, held["param_groups"], scalars, schedule), tensors

    def _load_optimizer(self, header: Header, tensors: dict[str, torch.Tensor]) -> None:
        state: dict[int, dict[str, Any]] = {}
        values = {**tensors, **{name: torch.tensor(value) for name, value in header.scalars.items()}}
        for key, value in values.items():
            place, _, name = key.partition(".")
            state.setdefault(int(place), {})[name] = value
        try:
            self.optimizer.load_state_dict({"state": state, "param_groups": header.groups})
        except (ValueError, KeyError) as error:
            raise InvalidStateError(f"the optimizer's state does not fit: {error}") from error

    def _parts(self, vector: Vector) -> list[Vector]:
        ends = np.cumsum([parameter.numel() for parameter in self.parameters])
        return np.split(vector, ends[:-1])
