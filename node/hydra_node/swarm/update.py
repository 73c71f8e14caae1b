"""How a user's loop applies a gradient: its optimizers and schedulers, and the serialization of their state.

State dicts come from other machines, so they are serialized without pickle: tensors as safetensors, and the rest as
tagged JSON.
"""

import json
import logging
import math
from collections import Counter
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any, Protocol

import numpy as np
import torch
from torch import Tensor
from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler, ReduceLROnPlateau

from hydra_node.compute.engine.serialization import InvalidTensorsError, Tensors, load, save
from hydra_node.compute.engine.state import InvalidStateError
from hydra_node.swarm.errors import UnsupportedLoopError
from hydra_node.swarm.job import SwarmJob

log = logging.getLogger(__name__)


NO_SCALER = torch.amp.GradScaler(enabled=False)
_LOCAL_OPTIONS = frozenset({"param_names", "foreach", "fused", "capturable"})  # may differ between members


class Stateful(Protocol):
    """An object with PyTorch's `state_dict` and `load_state_dict` methods, such as a module or an optimizer."""

    def state_dict(self) -> Mapping[str, Any]: ...
    def load_state_dict(self, state: Any, /) -> object: ...


@dataclass(frozen=True, slots=True)
class UpdateRule:
    """How a user's loop turns a gradient into new weights: its optimizers, schedulers, GradScaler and clipping.

    These are the arguments of `Swarm.step` that must be the same in every call.
    """

    optimizers: tuple[Optimizer, ...]
    schedulers: tuple[LRScheduler, ...] = ()
    scaler: torch.amp.GradScaler = NO_SCALER
    max_grad_norm: float | None = None
    extra_state: tuple[Stateful, ...] = ()

    @property
    def parameters(self) -> list[Tensor]:
        """All parameters that the optimizers hold, in the order of the optimizers and their groups."""
        return [each for optimizer in self.optimizers for each in _parameters(optimizer)]

    @property
    def learning_rate(self) -> float:
        """The sum of the learning rates of all parameter groups, by which members notice differing schedules."""
        return sum(float(group.get("lr") or 0) for group in self._groups)

    def step_optimizers(self) -> dict[str, float]:
        """Unscale and clip the parameters' gradients, and step each optimizer that has any.

        Returns:
            The metric `grad_norm` if `max_grad_norm` is set, and otherwise an empty dictionary.
        """
        metrics = {}
        active = [each for each in self.optimizers if any(p.grad is not None for p in _parameters(each))]
        for optimizer in active:
            self.scaler.unscale_(optimizer)
        if self.max_grad_norm is not None:
            metrics["grad_norm"] = float(torch.nn.utils.clip_grad_norm_(self.parameters, self.max_grad_norm))
        for optimizer in active:
            self.scaler.step(optimizer)
        if active:
            self.scaler.update()
        return metrics

    def step_schedulers(self, monitor: float) -> None:
        """Step each learning rate scheduler once.

        A ReduceLROnPlateau gets the metric `monitor`, and is skipped if it is NaN.
        """
        for scheduler in self.schedulers:
            vars(getattr(scheduler, "optimizer", scheduler))["_opt_called"] = True  # or it warns of a skipped step
            if not isinstance(scheduler, ReduceLROnPlateau):
                scheduler.step()
            elif not math.isnan(monitor):
                scheduler.step(monitor)

    def state(self) -> list[Any]:
        """Return the state dicts of the optimizers, schedulers, extra state and scaler, without copying them."""
        return [each.state_dict() for each in self._stateful]

    def load_state(self, states: list[Any]) -> None:
        """Load the state dicts that `state` has returned, possibly on another machine."""
        for each, state in zip(self._stateful, states, strict=True):
            if isinstance(each, Optimizer):
                _load_optimizer(each, state)
            else:
                each.load_state_dict(state)

    def describe(self) -> dict[str, str]:
        """Return facts about the optimizers and schedulers by name, such as types, which all members must share."""
        return {
            "extra_state": repr([type(each).__name__ for each in self.extra_state]),
            "optimizer": repr([(type(each).__name__, _settings(each.defaults)) for each in self.optimizers]),
            "parameter groups": repr([len(group["params"]) for group in self._groups]),
            "scheduler": repr([type(each).__name__ for each in self.schedulers]),
            "use of a scaler": str(self.scaler.is_enabled()),
            "max_grad_norm": str(self.max_grad_norm),
        }

    def settings(self) -> str:
        """Return the optimizers' current hyperparameters and the schedulers' positions as text, to notice changes."""
        positions = [getattr(each, "last_epoch", None) for each in self.schedulers]
        return repr(([_settings(group) for group in self._groups], positions))

    def check_supported(self, job: SwarmJob) -> None:
        """Raise UnsupportedLoopError for what a swarm cannot run: LBFGS, other data types, or an advanced scheduler.

        Parameters must be float32, bfloat16 or float16, and no scheduler may be past the `start_step` of `job`.
        """
        for each in self.parameters:
            if each.dtype not in (torch.float32, torch.bfloat16, torch.float16):
                raise UnsupportedLoopError(f"a parameter is {each.dtype}", expected="float32, bfloat16 or float16")
        if any(isinstance(each, torch.optim.LBFGS) for each in self.optimizers):
            raise UnsupportedLoopError("LBFGS needs several losses in each step", remedy="use another optimizer")
        for scheduler in self.schedulers:
            if not isinstance(scheduler, ReduceLROnPlateau) and getattr(scheduler, "last_epoch", 0) > job.start_step:
                raise UnsupportedLoopError(
                    f"the scheduler is at step {scheduler.last_epoch}, but the job starts at step {job.start_step}",
                    remedy="to resume from a checkpoint, set SwarmJob.start_step",
                )
        frozen = sum(each.numel() for each in self.parameters if not each.requires_grad)
        if 2 * frozen > sum(each.numel() for each in self.parameters):
            log.warning("every step sends %d frozen weights; if they stay frozen, omit them from the optimizer", frozen)

    @property
    def _groups(self) -> list[dict[str, Any]]:
        return [group for optimizer in self.optimizers for group in optimizer.param_groups]

    @property
    def _stateful(self) -> list[Stateful]:
        return [*self.optimizers, *self.schedulers, *self.extra_state, self.scaler]


def _parameters(optimizer: Optimizer) -> list[Tensor]:
    return [each for group in optimizer.param_groups for each in group["params"]]


def _settings(group: Mapping[str, Any]) -> dict[str, Any]:
    return {name: group[name] for name in sorted(group.keys() - _LOCAL_OPTIONS - {"params"})}


def _load_optimizer(optimizer: Optimizer, saved: dict[str, Any]) -> None:
    """Load an optimizer's state, but keep this machine's choice of kernels and its memory formats."""
    for group, own in zip(saved["param_groups"], optimizer.param_groups, strict=True):
        group.update({name: own[name] for name in own.keys() & _LOCAL_OPTIONS})
    optimizer.load_state_dict(saved)
    for parameter, slots in optimizer.state.items():
        for name, value in slots.items():
            if isinstance(value, Tensor) and value.dim() > 1 and value.shape == parameter.shape:
                slots[name] = torch.empty_like(parameter, dtype=value.dtype).copy_(value)


_CONTAINERS: dict[str, Callable[[list[Any]], Any]] = {
    "Counter": lambda pairs: Counter(dict(pairs)),
    "dict": dict,
    "tuple": tuple,
    "list": list,
}


def dump_state(state: object) -> memoryview:
    """Serialize tensors, numbers, strings and nested containers of them into one buffer, without pickle.

    Raises:
        UnsupportedLoopError: The state holds an object of another type.
    """
    arrays: Tensors = {}

    def encode(value: Any) -> Any:
        match value:
            case torch.Tensor():
                name = str(len(arrays))
                arrays[name] = tensor_bytes(value)
                return {"tensor": [name, str(value.dtype).removeprefix("torch."), list(value.shape)]}
            case Mapping():
                return {"Counter" if isinstance(value, Counter) else "dict": [encode(pair) for pair in value.items()]}
            case tuple() | list():
                return {"tuple" if isinstance(value, tuple) else "list": [encode(each) for each in value]}
            case np.generic():
                return value.item()
            case None | str() | int() | float():
                return value
        raise UnsupportedLoopError(
            f"the state of the optimizer or scheduler holds a {type(value).__name__}, which other members cannot load",
            remedy="leave it out of state_dict()",
        )

    tree = json.dumps(encode(state))
    return save(arrays, {"tree": tree})


def load_state(data: bytes | memoryview) -> Any:
    """Decode the tensors and containers that `dump_state` has serialized. Raises InvalidStateError for invalid data."""

    def decode(node: dict[str, list[Any]]) -> Any:
        ((kind, content),) = node.items()
        if kind != "tensor":
            return _CONTAINERS[kind](content)
        name, dtype, shape = content
        tensor = torch.empty(0, dtype=vars(torch)[dtype])
        return tensor.set_(torch.from_numpy(arrays.pop(name).copy()).untyped_storage()).reshape(shape)

    try:
        arrays, metadata = load(data)
        return json.loads(metadata["tree"], object_hook=decode)
    except (InvalidTensorsError, KeyError, ValueError, TypeError, RuntimeError) as error:
        raise InvalidStateError(f"cannot decode the training state: {error}") from error


def tensor_bytes(tensor: torch.Tensor) -> np.ndarray[Any, np.dtype[np.uint8]]:
    """Return the bytes of a tensor's elements in row-major order, whatever its device and memory format."""
    flat = tensor.detach().to_dense().cpu().reshape(-1)
    return flat.contiguous().view(torch.uint8).numpy() if len(flat) else np.empty(0, np.uint8)
