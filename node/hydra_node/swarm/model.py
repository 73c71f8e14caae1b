"""The replicated state of a user's loop: its parameters, buffers, optimizers and schedulers.

Every member steps its own torch optimizer with the same gradient, as under DistributedDataParallel.
"""

import contextlib
import logging
import math
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Protocol

import numpy as np
import torch
from blake3 import blake3
from torch import Tensor
from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler, ReduceLROnPlateau

from hydra_node.compute.engine.state import InvalidStateError
from hydra_node.compute.optim.optimizers import Vector, sgd_step
from hydra_node.swarm import state_dict
from hydra_node.swarm.errors import SetupMismatchError, UnsupportedLoopError
from hydra_node.swarm.job import SwarmJob
from hydra_node.swarm.layout import Layout, Parts
from hydra_node.swarm.observers import GradientGuard, Modules, checksum

log = logging.getLogger(__name__)

MONITOR = "monitor"
"""The metric that ReduceLROnPlateau receives."""
_LOCAL_OPTIONS = frozenset({"params", "param_names", "foreach", "fused", "capturable"})
_DTYPES = (torch.float32, torch.bfloat16, torch.float16)


class Stateful(Protocol):
    """An object with PyTorch's interface for checkpoints."""

    def state_dict(self) -> Mapping[str, Any]: ...
    def load_state_dict(self, state: Any, /) -> object: ...


@dataclass(frozen=True, slots=True)
class Update:
    """The arguments of `Swarm.step` that never change."""

    optimizers: tuple[Optimizer, ...]
    schedulers: tuple[LRScheduler, ...]
    scaler: torch.amp.GradScaler | None
    max_grad_norm: float | None
    extra_state: tuple[Stateful, ...] = ()

    @property
    def parameters(self) -> list[Tensor]:
        return [each for optimizer in self.optimizers for group in optimizer.param_groups for each in group["params"]]


class LoopModel:
    """The state behind one loop. Not thread-safe.

    Args:
        job: The job.
        update: How to apply a gradient.
        modules: Those that the dry run called. Their buffers are reset to what they were before it.
        metrics: The names of the metrics.

    Attributes:
        steps: Optimizer steps so far.
        metrics: The means of the latest step.
        is_replaying: Whether the member has yet to take part in a step, and only applies those of the others.

    Raises:
        UnsupportedLoopError: The model or an optimizer cannot be replicated.
    """

    def __init__(self, job: SwarmJob, update: Update, modules: Modules, metrics: Iterable[str]) -> None:
        self.job, self.update, self.steps = job, update, job.start_step
        self.is_replaying = True
        self.metrics = dict.fromkeys(sorted({*metrics, MONITOR}), math.nan)
        self.metric_names = tuple(self.metrics)
        self.parameters = update.parameters
        _check_supported(job, update, self.parameters, modules)
        optimized = set(self.parameters)
        own = (each for module in modules for each in module.parameters(recurse=False))
        self._others = [each for each in dict.fromkeys(own) if each not in optimized]
        extra = {p for each in update.extra_state if isinstance(each, torch.nn.Module) for p in each.parameters()}
        self._constants = [each for each in self._others if each not in extra]
        self._layers = [type(each).__name__ for each in modules if not any(True for _ in each.children())]
        self._masters = [each if each.dtype == torch.float32 else each.detach().float() for each in self.parameters]
        self._sparse = {each for each in self.parameters if each.grad is not None and each.grad.is_sparse}
        self._places = [
            (module, name)
            for module in modules
            for name, _ in module.named_buffers(recurse=False)
            if name not in module._non_persistent_buffers_set
        ]
        self._buffers = [modules[module].get(name, module.get_buffer(name)).clone() for module, name in self._places]
        sizes = (sum(each.numel() for each in tensors) for tensors in (self.parameters, self._buffers))
        self.layout = Layout(next(sizes), len(self.parameters), len(self.metrics), next(sizes), lossy=self._is_lossy)
        self._velocity = torch.zeros(sum(each.numel() for each in self.parameters) * (job.local_steps > 1))
        self.guard = GradientGuard(self.parameters)
        self.guard.check()
        self.clear_gradients()
        # This shows at once whether the state can be sent, and converts the optimizers' state to float32.
        self.load(self.dump())

    # The loop's side

    def check_unmodified(self) -> None:
        """Raise UnsupportedLoopError if the loop changed replicated state, which other members would not repeat."""
        self.guard.check()
        settings, values = self._fingerprint()
        if settings != self._expected[0]:
            raise UnsupportedLoopError(
                "the loop steps a scheduler, or changes the optimizer's settings or groups, outside swarm.step",
                remedy="pass a scheduler, such as LambdaLR, to swarm.step, and add all groups before the loop",
            )
        if values != self._expected[1]:
            raise UnsupportedLoopError(
                "the loop modifies parameters outside swarm.step",
                remedy="pass all optimizers to swarm.step, and do the rest in optimizer.register_step_post_hook",
            )

    def add_gradients(self, parts: Parts, factor: float) -> None:
        """Add `factor` times the parameters' gradients to `parts`."""
        for index, (parameter, part) in enumerate(
            zip(self.parameters, _views(parts.gradient, self.parameters), strict=True)
        ):
            if parameter.grad is not None:
                part.add_(parameter.grad.detach().to_dense().cpu(), alpha=factor)
                parts.has_gradient[index] = 1

    def clear_gradients(self) -> None:
        for parameter in self.parameters:
            parameter.grad = None

    @torch.no_grad()
    def reset_buffers(self) -> None:
        """Give the modules the replicated values of their buffers."""
        for (module, name), value in zip(self._places, self._buffers, strict=True):
            module.get_buffer(name).copy_(value)

    def add_status(self, parts: Parts, share: float) -> None:
        """Complete the `parts` of a `share` of the member's samples, and undo the changes to the buffers."""
        parts.share[:], parts.learning_rate[:] = share, share * self._learning_rate
        parts.trainable[:] = [each.requires_grad for each in self.parameters]
        parts.frozen[:] = 1 - parts.trainable
        for (module, name), before, part in zip(
            self._places, self._buffers, _views(parts.buffers, self._buffers), strict=True
        ):
            if (now := module.get_buffer(name)).shape != before.shape:
                raise UnsupportedLoopError(
                    f"the buffer {name} of a {type(module).__name__} changed its shape",
                    remedy="register it with persistent=False",
                )
            part.copy_(torch.where(now == before, 0, now.float() - _finite(before).float()) * share)
        self.reset_buffers()
        if self.update.scaler is not None and not np.isfinite(parts.gradient).all():
            parts.gradient[:], parts.overflow[:] = 0, 1

    def values(self) -> Vector:
        """Return a vector whose gradient and buffers are the current parameters and buffers."""
        parts = self.layout.split(vector := self.layout.zeros())
        for section, tensors in ((parts.gradient, self._masters), (parts.buffers, self._buffers)):
            for part, tensor in zip(_views(section, tensors), tensors, strict=True):
                part.copy_(tensor.detach().nan_to_num())
        return vector

    # The swarm's side

    def adopt(self, vector: Vector) -> None:
        """Load the parameters and buffers from another member's `values`."""
        parts = self.layout.split(vector)
        with self._modifying(), torch.no_grad():
            for section, tensors in ((parts.gradient, self._masters), (parts.buffers, self._buffers)):
                for part, tensor in zip(_views(section, tensors), tensors, strict=True):
                    # Infinite masks and large integers did not survive the transfer, but are usually the same anyway.
                    part = part.to(tensor.device)  # noqa: PLW2901
                    tensor.copy_(torch.where(part == tensor.nan_to_num().float(), tensor, part.to(tensor.dtype)))

    def apply(self, vector: Vector, *, inner: bool = False) -> None:
        """Apply the result of an all-reduce, or with `inner` the member's own vector in a local step.

        Raises:
            SetupMismatchError: The members disagree on the learning rate or on which parameters are frozen.
        """
        parts = self.layout.split(vector)
        self._check_agreement(parts)
        is_outer = self.job.local_steps > 1 and not inner
        if not inner:
            means = np.divide(parts.metrics, np.where(parts.metric_weights > 0, parts.metric_weights, np.nan))
            self.metrics = dict(zip(self.metric_names, means.tolist(), strict=True))
        constants = _sample(self._constants)
        with self._modifying():
            for buffer, part in zip(self._buffers, _views(parts.buffers, self._buffers), strict=True):
                change = (part if buffer.is_floating_point() else part.round().long()).to(buffer.device)
                buffer.copy_(torch.where(change == 0, buffer, _finite(buffer) + change))
            self.reset_buffers()
            (self._step_outer if is_outer else self._step_optimizers)(parts)
            for buffer, (module, name) in zip(self._buffers, self._places, strict=True):
                buffer.copy_(module.get_buffer(name).detach())  # step hooks may have changed it
            self._step_schedulers(self.job.local_steps if is_outer else 1, inner=inner)
        if constants != _sample(self._constants):
            raise UnsupportedLoopError(
                "a step hook modifies parameters that no optimizer holds, so a member that joins would not get them",
                remedy="pass their module to swarm.step as extra_state",
            )

    def state(self) -> dict[str, Any]:
        """Return all replicated state, without copying it."""
        update = self.update
        return {
            "steps": self.steps,
            "tensors": [*self._masters, *self._buffers, self._velocity],
            "optimizers": [each.state_dict() for each in update.optimizers],
            "schedulers": [each.state_dict() for each in update.schedulers],
            "scaler": update.scaler.state_dict() if update.scaler else {},
            "extra": [each.state_dict() for each in update.extra_state],
        }

    def dump(self) -> memoryview:
        """Return a copy of `state`."""
        return state_dict.dumps(self.state())

    def load(self, data: bytes | memoryview) -> None:
        """Load the output of `dump`. Raises InvalidStateError."""
        self.load_state(state_dict.loads(data))

    def load_state(self, state: Mapping[str, Any]) -> None:
        """Load a copy of another member's `state`. Raises InvalidStateError."""
        tensors, update = self.state()["tensors"], self.update
        if [each.shape for each in state["tensors"]] != [each.shape for each in tensors]:
            raise InvalidStateError("received the state of a model with other shapes")
        with self._modifying(), torch.no_grad():
            for tensor, value in zip(tensors, state["tensors"], strict=True):
                tensor.copy_(value)
            for optimizer, saved in zip(update.optimizers, state["optimizers"], strict=True):
                _load_optimizer(optimizer, saved)
            for each, saved in zip(
                (*update.schedulers, *update.extra_state), state["schedulers"] + state["extra"], strict=True
            ):
                each.load_state_dict(saved)
            if update.scaler:
                update.scaler.load_state_dict(state["scaler"])
        self.steps = state["steps"]

    def digest(self) -> bytes:
        """Return the BLAKE3 digest of the parameters and buffers."""
        return _digest([*self._masters, *self._buffers])

    def describe(self) -> tuple[dict[str, str], dict[str, str]]:
        """Return what all members must agree on, and what only those that start the swarm must agree on."""
        update, state = self.update, self.state()
        shapes = [(tuple(each.shape), each.dtype) for each in (*self.parameters, *self._buffers)]
        shared = {
            "shapes and types of the parameters and buffers": repr(shapes),
            "values of the parameters that no optimizer updates": _digest(self._constants).hex(),
            "layers": repr(self._layers),
            "extra_state": repr([type(each).__name__ for each in update.extra_state]),
            "optimizer": repr([(type(each).__name__, _settings(each.defaults)) for each in update.optimizers]),
            "parameter groups": repr([len(group["params"]) for group in self._groups]),
            "scheduler": repr([type(each).__name__ for each in update.schedulers]),
            "use of a scaler": str(update.scaler is not None),
            "max_grad_norm": str(update.max_grad_norm),
            "metrics": ", ".join(self.metric_names),
        }
        resumed = state_dict.dumps([[each["state"] for each in state["optimizers"]], state["scaler"]])
        initial = {
            "optimizer state": blake3(resumed).hexdigest(),
            "values of the extra_state": blake3(state_dict.dumps(state["extra"])).hexdigest(),
            "settings of the parameter groups": self._expected[0],
        }
        if self._is_lossy:
            initial["initial parameters, which a lossy codec cannot broadcast"] = self.digest().hex()
        return shared, initial

    @property
    def _is_lossy(self) -> bool:
        return self.job.codec != "fp32"

    @property
    def _groups(self) -> list[dict[str, Any]]:
        return [group for optimizer in self.update.optimizers for group in optimizer.param_groups]

    @property
    def _learning_rate(self) -> float:
        return sum(float(group.get("lr") or 0) for group in self._groups)

    def _fingerprint(self) -> tuple[str, list[int]]:
        settings = (
            [_settings(group) for group in self._groups],
            [each.last_epoch for each in self.update.schedulers if hasattr(each, "last_epoch")],
        )
        return repr(settings), [*(int(checksum(each)) for each in self.parameters), *_sample(self._others)]

    @contextlib.contextmanager
    def _modifying(self) -> Iterator[None]:
        """Show the float32 master weights to the optimizers, and afterwards pass all changes on to the modules."""
        pairs = zip(self.parameters, self._masters, strict=True)
        swapped = [(parameter, parameter.data, master) for parameter, master in pairs if master is not parameter]
        self.clear_gradients()
        for parameter, _, master in swapped:
            parameter.data = master
        try:
            yield
        finally:
            self.clear_gradients()
            for parameter, rounded, master in swapped:
                parameter.data = rounded.copy_(master)
        self.reset_buffers()
        self._expected = self._fingerprint()

    def _check_agreement(self, parts: Parts) -> None:
        if ((parts.trainable > 0) & (parts.frozen > 0)).any():
            raise SetupMismatchError(
                f"the members disagree on which parameters are frozen in step {self.steps}",
                remedy="set requires_grad before each forward pass, by a condition such as swarm.steps >= 100",
            )
        theirs, mine = float(parts.learning_rate[0]), self._learning_rate * float(parts.share[0])
        if not math.isclose(theirs, mine, rel_tol=0.05 if self._is_lossy else 1e-4, abs_tol=1e-30):
            raise SetupMismatchError(
                f"the members have different learning rates in step {self.steps}", remedy="use one schedule on all"
            )

    def _step_optimizers(self, parts: Parts) -> None:
        update, weight = self.update, float(parts.weight[0])
        for parameter, part, present in zip(
            self.parameters, _views(parts.gradient, self.parameters), parts.has_gradient, strict=True
        ):
            if present > 0:
                # Fused optimizers need gradients in the memory format of their parameters.
                gradient = torch.empty_like(parameter).copy_(part).div_(weight)
                gradient = gradient.fill_(math.inf) if parts.overflow[0] > 0 else gradient
                parameter.grad = gradient.to_sparse(1) if parameter in self._sparse else gradient
        active = [
            each
            for each in update.optimizers
            if any(p.grad is not None for g in each.param_groups for p in g["params"])
        ]
        scaler = update.scaler or torch.amp.GradScaler(enabled=False)
        for optimizer in active:
            scaler.unscale_(optimizer)
        if update.max_grad_norm is not None:
            self.metrics["grad_norm"] = float(torch.nn.utils.clip_grad_norm_(self.parameters, update.max_grad_norm))
        for optimizer in active:
            scaler.step(optimizer)
        if active:
            scaler.update()

    @torch.no_grad()
    def _step_outer(self, parts: Parts) -> None:
        change, job = np.zeros_like(parts.gradient), self.job
        sgd_step(
            change, parts.gradient, self._velocity.numpy(), lr=job.outer_lr, momentum=job.outer_momentum, nesterov=True
        )
        for master, part, trainable in zip(self._masters, _views(change, self._masters), parts.trainable, strict=True):
            if trainable > 0:
                master.add_(part.to(master.device))

    def _step_schedulers(self, count: int, *, inner: bool) -> None:
        self.steps += count
        for scheduler in self.update.schedulers:
            vars(getattr(scheduler, "optimizer", scheduler))["_opt_called"] = True  # or it warns of a skipped step
            if not isinstance(scheduler, ReduceLROnPlateau):
                for _ in range(count):
                    scheduler.step()
            elif not inner and not math.isnan(self.metrics[MONITOR]):
                scheduler.step(self.metrics[MONITOR])


def _check_supported(job: SwarmJob, update: Update, parameters: Sequence[Tensor], modules: Modules) -> None:
    if unsupported := {each.dtype for each in parameters}.difference(_DTYPES):
        raise UnsupportedLoopError(f"a parameter has type {unsupported.pop()}", expected="float32, bfloat16 or float16")
    if any(isinstance(each, torch.optim.LBFGS) for each in update.optimizers):
        raise UnsupportedLoopError("LBFGS evaluates the loss several times per step", remedy="use another optimizer")
    if any(isinstance(each, torch.nn.parallel.DistributedDataParallel) for each in modules):
        raise UnsupportedLoopError(
            "the model is wrapped in DistributedDataParallel", remedy="unwrap it; the swarm combines torchrun's ranks"
        )
    if update.scaler is not None and job.local_steps > 1:
        raise UnsupportedLoopError("a GradScaler cannot adapt during local steps", remedy="use bfloat16 without one")
    if update.extra_state and job.local_steps > 1:
        raise UnsupportedLoopError("extra_state cannot be combined with local steps", remedy="use local_steps=1")
    for each in update.schedulers:
        if not isinstance(each, ReduceLROnPlateau) and getattr(each, "last_epoch", 0) > job.start_step:
            raise UnsupportedLoopError(
                f"the scheduler is at step {each.last_epoch}, but the job starts at step {job.start_step}",
                remedy="to resume from a checkpoint, set SwarmJob.start_step",
            )
    frozen = sum(each.numel() for each in parameters if not each.requires_grad)
    if 2 * frozen > sum(each.numel() for each in parameters):
        log.warning(
            "%d frozen weights are sent in every step; unless you unfreeze them, omit them from the optimizer", frozen
        )


def _load_optimizer(optimizer: Optimizer, saved: dict[str, Any]) -> None:
    """Load an optimizer's state, but keep this machine's choice of kernels and its memory formats."""
    for group, own in zip(saved["param_groups"], optimizer.param_groups, strict=True):
        group.update({name: own[name] for name in own.keys() & _LOCAL_OPTIONS - {"params"}})
    optimizer.load_state_dict(saved)
    for parameter, slots in optimizer.state.items():
        for name, value in slots.items():
            if isinstance(value, Tensor) and value.dim() > 1 and value.shape == parameter.shape:
                slots[name] = torch.empty_like(parameter, dtype=value.dtype).copy_(value)


def _finite(buffer: Tensor) -> Tensor:
    """Return the base of a buffer's change, since a running minimum or maximum starts at infinity."""
    return buffer.nan_to_num(0, 0, 0)


def _sample(parameters: Iterable[Tensor]) -> list[int]:
    """Return numbers that reveal changes to `parameters`, at a cost that does not grow with a frozen base model."""
    return [each._version + int(checksum(each.detach()[:8] if each.dim() else each)) for each in parameters]


def _settings(group: Mapping[str, Any]) -> dict[str, Any]:
    return {name: group[name] for name in sorted(group.keys() - _LOCAL_OPTIONS)}


def _views(section: Vector, tensors: Sequence[Tensor]) -> list[Tensor]:
    """Return consecutive parts of `section` in the shapes of `tensors`."""
    parts = torch.split(
        torch.from_numpy(np.require(section, requirements="W")), [each.numel() for each in tensors] or 1
    )
    return [part.view(each.shape) for part, each in zip(parts, tensors, strict=False)]


def _digest(tensors: Iterable[Tensor]) -> bytes:
    hasher = blake3()
    for each in tensors:
        hasher.update(state_dict.tensor_bytes(each).data)
    return hasher.digest()
