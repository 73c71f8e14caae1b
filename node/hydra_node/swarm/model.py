"""The state of a user's training loop that all members keep identical: parameters, buffers, optimizers and schedulers.

Every member steps its own torch optimizer with the same gradient, as under DistributedDataParallel. Buffers, such as
BatchNorm's statistics, change in the forward pass: each member sends its change, undoes it, and applies the mean.

One all-reduce carries a single vector. Its `VectorParts` are the gradient and everything else that members must agree
on after the step.
"""

import contextlib
import math
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Any, NamedTuple, Self

import numpy as np
import torch
from blake3 import blake3
from torch import Tensor, nn

from hydra_node.allreduce.tensor.vectors import SCALE_BLOCK
from hydra_node.compute.engine.state import InvalidStateError
from hydra_node.compute.optim.optimizers import Vector
from hydra_node.swarm import update
from hydra_node.swarm.dry_run import GradientGuard, Modules, checksum
from hydra_node.swarm.errors import SetupMismatchError, UnsupportedLoopError
from hydra_node.swarm.job import SwarmJob
from hydra_node.swarm.update import UpdateRule

_MIN_SPACED_LIMIT = 2**24


class VectorParts(NamedTuple):
    """The sections of the flat vector that a `Swarm` averages in each step: the gradient, buffers, metrics and checks.

    Each field is a view of that vector. The gradient, its weight and the metrics are sums over micro-batches, divided
    by the number of samples.
    """

    gradient: Vector  # times its weight
    weight: Vector  # (1,) the denominator of the loss
    share: Vector  # (1,) the samples
    learning_rate: Vector  # (1,) the sum of the learning rates, by which members notice different schedules
    overflow: Vector  # (1,) positive if a scaled gradient was not finite
    has_gradient: Vector  # for each parameter, positive if it had a gradient
    trainable: Vector  # for each parameter, positive if it required one
    frozen: Vector  # for each parameter, positive if it did not
    metrics: Vector  # each metric times its weight
    metric_weights: Vector
    buffers: Vector  # their change


class VectorLayout:
    """Says where the gradient, the metrics and the buffers lie in the flat vector that a `Swarm` averages in each step.

    Args:
        elements: The number of elements in all parameters together.
        parameters: The number of parameter tensors.
        metrics: The number of metrics.
        buffers: The number of elements in all buffers together.
        lossy: Whether the vector is quantized. Each value outside the gradient then has a quantization block to itself,
            so that it keeps its sign and is accurate to 2%, whatever the size of its neighbors.
    """

    def __init__(self, elements: int, parameters: int, metrics: int, buffers: int, *, lossy: bool) -> None:
        self._elements = elements
        self._stride = SCALE_BLOCK if lossy else 1
        self._ends = np.cumsum([1, 1, 1, 1, parameters, parameters, parameters, metrics, metrics, buffers])
        self._start = math.ceil(elements / self._stride) * self._stride
        self.size = self._start + int(self._ends[-1]) * self._stride
        if lossy and buffers * SCALE_BLOCK > max(elements, _MIN_SPACED_LIMIT):
            raise UnsupportedLoopError(
                f"the model's buffers have {buffers:,} elements, too many for a lossy codec",
                remedy='use codec="fp32", or register constant buffers with persistent=False',
            )

    def zeros(self) -> Vector:
        """Return a new float32 vector of zeros that has this layout's size."""
        return np.zeros(self.size, np.float32)

    def split(self, vector: Vector) -> VectorParts:
        """Return views of the sections of a flat vector that has this layout: the gradient, the metrics and so on."""
        return VectorParts(vector[: self._elements], *np.split(vector[self._start :: self._stride], self._ends[:-1]))


MONITOR = "monitor"
"""The name of the metric whose mean over all members is passed to a ReduceLROnPlateau scheduler."""


class LoopModel:
    """The parameters, buffers, optimizers and schedulers of a user's loop, which a `Swarm` keeps equal on all members.

    It copies their gradients into a flat vector, and applies the averaged vector. Create it with `of`. Not thread-safe.

    Attributes:
        steps: The optimizer steps so far.
        metrics: The means of the metrics in the latest step.
        is_replaying: Whether the member has yet to take part in a step, and only applies those of the others.
    """

    def __init__(self, job: SwarmJob, rule: UpdateRule, modules: Modules, metrics: Iterable[str]) -> None:
        self.job = job
        self.rule = rule
        self.steps = job.start_step
        self.is_replaying = True
        self.metric_names = sorted({*metrics, MONITOR})
        self.metrics = dict.fromkeys(self.metric_names, math.nan)
        self._layers = [type(each).__name__ for each in modules if not list(each.children())]

        self._parameters = rule.parameters
        # Updates that are smaller than a 16-bit weight's precision would be lost, so such weights get a float32 master
        # copy.
        self._masters = [each if each.dtype == torch.float32 else each.detach().float() for each in self._parameters]
        self._sparse = {each for each in self._parameters if each.grad is not None and each.grad.is_sparse}
        self.guard = GradientGuard(self._parameters)

        # Of the parameters that no optimizer holds, step hooks may change only those of the extra state.
        optimized = set(self._parameters)
        used = dict.fromkeys(each for module in modules for each in module.parameters(recurse=False))
        extra = set(nn.ModuleList(each for each in rule.extra_state if isinstance(each, nn.Module)).parameters())
        self._unoptimized = [each for each in used if each not in optimized]
        self._constants = [each for each in self._unoptimized if each not in extra]

        # A module may replace a buffer's tensor, so `_places` names it. `_buffers` holds its replicated value.
        self._places = [
            (module, name)
            for module in modules
            for name, _ in module.named_buffers(recurse=False)
            if name not in module._non_persistent_buffers_set
        ]
        self._buffers = [modules[module].get(name, module.get_buffer(name)).clone() for module, name in self._places]

        elements = sum(each.numel() for each in self._parameters)
        buffer_elements = sum(each.numel() for each in self._buffers)
        self.layout = VectorLayout(
            elements, len(self._parameters), len(self.metrics), buffer_elements, lossy=job.is_lossy
        )

    @classmethod
    def of(cls, job: SwarmJob, rule: UpdateRule, modules: Modules, metrics: Iterable[str]) -> Self:
        """Check that a loop's `modules` and optimizers can be replicated, and return the manager of their state.

        The modules' buffers are reset to their values from before the test batches that revealed the modules.

        Raises:
            UnsupportedLoopError: The model or an optimizer cannot be replicated.
        """
        rule.check_supported(job)
        if any(isinstance(each, nn.parallel.DistributedDataParallel) for each in modules):
            raise UnsupportedLoopError("the model is wrapped in DistributedDataParallel", remedy="unwrap it")
        model = cls(job, rule, modules, metrics)
        model.guard.check()
        # This shows at once whether the state can be sent, and converts the optimizers' state to float32.
        model.load_state(update.load_state(update.dump_state(model.state())))
        return model

    # The loop's side

    def check_unmodified(self) -> None:
        """Raise UnsupportedLoopError if the loop has changed gradients, parameters or optimizers outside `Swarm.step`.

        The other members would not repeat such a change.
        """
        self.guard.check()
        if self.rule.settings() != self._expected_settings:
            raise UnsupportedLoopError(
                "the loop steps a scheduler, or changes the optimizer's settings or groups, outside swarm.step",
                remedy="pass a scheduler, such as LambdaLR, to swarm.step, and add all groups before the loop",
            )
        if self._checksums() != self._expected_checksums:
            raise UnsupportedLoopError(
                "the loop modifies parameters outside swarm.step",
                remedy="pass all optimizers to swarm.step, and do the rest in optimizer.register_step_post_hook",
            )

    def add_gradients(self, parts: VectorParts, factor: float) -> None:
        """Add `factor` times each parameter's current gradient to `parts`, the vector that will be averaged."""
        for index, (parameter, part) in enumerate(_paired(self._parameters, parts.gradient)):
            if parameter.grad is not None:
                part.add_(parameter.grad.detach().to_dense().cpu(), alpha=factor)
                parts.has_gradient[index] = 1

    def clear_gradients(self) -> None:
        """Set the gradient of every optimized parameter to None."""
        for parameter in self._parameters:
            parameter.grad = None

    @torch.no_grad()
    def reset_buffers(self) -> None:
        """Reset the modules' buffers, such as BatchNorm's statistics, to the values on which all members agree."""
        for (module, name), value in zip(self._places, self._buffers, strict=True):
            module.get_buffer(name).copy_(value)

    def add_status(self, parts: VectorParts, share: float) -> None:
        """Complete this process's vector for a step with its buffers' changes, learning rate and frozen parameters.

        The buffers are then reset, since only the mean change of all members is applied. A gradient that has overflowed
        under a GradScaler is replaced by zeros and a flag. `share` is this process's fraction of its member's samples.
        """
        parts.share[:] = share
        parts.learning_rate[:] = self.rule.learning_rate * share
        parts.trainable[:] = [each.requires_grad for each in self._parameters]
        parts.frozen[:] = 1 - parts.trainable
        for (module, name), (before, part) in zip(self._places, _paired(self._buffers, parts.buffers), strict=True):
            now = module.get_buffer(name)
            if now.shape != before.shape:
                raise UnsupportedLoopError(
                    f"the buffer {name} of a {type(module).__name__} changed its shape",
                    remedy="register it with persistent=False",
                )
            part.copy_(torch.where(now == before, 0, (now.float() - _finite(before).float()) * share))
        self.reset_buffers()
        if self.rule.scaler.is_enabled() and not np.isfinite(parts.gradient).all():
            parts.gradient[:] = 0
            parts.overflow[:] = 1

    def values(self) -> Vector:
        """Return the current parameters and buffers as one flat vector, to send to the other members at the start."""
        vector = self.layout.zeros()
        for tensor, part in self._paired_values(vector):
            part.copy_(tensor.detach().nan_to_num())
        return vector

    # The swarm's side

    def end_replay(self) -> None:
        """Note that this member has caught up with the swarm's steps, and computes gradients itself from now on."""
        self.is_replaying = False

    def adopt(self, vector: Vector) -> None:
        """Overwrite the parameters and buffers with those in `vector`, which another member's `values` has returned."""
        with self._modifying(), torch.no_grad():
            for tensor, part in self._paired_values(vector):
                theirs = part.to(tensor.device)
                # Infinite masks and large integers did not survive the transfer, but are usually the same anyway.
                tensor.copy_(torch.where(theirs == tensor.nan_to_num().float(), tensor, theirs.to(tensor.dtype)))

    def apply(self, vector: Vector) -> None:
        """Take one optimizer step with the members' averaged vector, and update buffers, metrics and schedulers.

        Raises:
            SetupMismatchError: The members disagree on the learning rate or on which parameters are frozen.
            UnsupportedLoopError: A step hook has modified parameters that no optimizer holds.
        """
        parts = self.layout.split(vector)
        self._check_agreement(parts)
        means = np.divide(parts.metrics, np.where(parts.metric_weights > 0, parts.metric_weights, np.nan))
        self.metrics = dict(zip(self.metric_names, means.tolist(), strict=True))

        constants = _spot_checksums(self._constants)
        with self._modifying():
            for buffer, part in _paired(self._buffers, parts.buffers):
                change = (part if buffer.is_floating_point() else part.round().long()).to(buffer.device)
                buffer.copy_(torch.where(change == 0, buffer, _finite(buffer) + change))
            self.reset_buffers()
            self._set_gradients(parts)
            self.metrics |= self.rule.step_optimizers()
            for buffer, (module, name) in zip(self._buffers, self._places, strict=True):
                buffer.copy_(module.get_buffer(name).detach())  # step hooks may have changed it
            self.steps += 1
            self.rule.step_schedulers(self.metrics[MONITOR])
        if constants != _spot_checksums(self._constants):
            raise UnsupportedLoopError(
                "a step hook modifies parameters that no optimizer holds, so a member that joins would not get them",
                remedy="pass their module to swarm.step as extra_state",
            )

    def state(self) -> dict[str, Any]:
        """Return the step count, parameters, buffers and the state of optimizers and schedulers, without copying."""
        tensors = [*self._masters, *self._buffers]
        return {"steps": self.steps, "tensors": tensors, "rule": self.rule.state()}

    def load_state(self, state: Mapping[str, Any]) -> None:
        """Load what `state` has returned on another member or before a restart.

        Raises InvalidStateError for other shapes.
        """
        tensors = self.state()["tensors"]
        if [each.shape for each in state["tensors"]] != [each.shape for each in tensors]:
            raise InvalidStateError("received the state of a model with other shapes")
        with self._modifying(), torch.no_grad():
            for tensor, value in zip(tensors, state["tensors"], strict=True):
                tensor.copy_(value)
            self.rule.load_state(state["rule"])
        self.steps = state["steps"]

    def digest(self) -> bytes:
        """Return the BLAKE3 digest of the model's optimized parameters and its buffers."""
        return _digest([*self._masters, *self._buffers])

    def describe(self) -> dict[str, str]:
        """Return facts about the model and optimizers by name, such as shapes, which must match on all members."""
        shapes = [(tuple(each.shape), each.dtype) for each in (*self._parameters, *self._buffers)]
        return self.rule.describe() | {
            "shapes and types of the parameters and buffers": repr(shapes),
            "values of the parameters that no optimizer updates": _digest(self._constants).hex(),
            "layers": repr(self._layers),
            "metrics": ", ".join(self.metric_names),
        }

    def describe_start(self) -> dict[str, str]:
        """Return facts about the initial state by name, such as the optimizers' moments, which all founders must share.

        Members that join later need not match them, because they download the state.
        """
        moments = [each.state_dict()["state"] for each in self.rule.optimizers]
        extra = [each.state_dict() for each in self.rule.extra_state]
        facts = {
            "optimizer state": blake3(update.dump_state([moments, self.rule.scaler.state_dict()])).hexdigest(),
            "values of the extra_state": blake3(update.dump_state(extra)).hexdigest(),
            "settings of the parameter groups": self._expected_settings,
        }
        if self.job.is_lossy:
            facts["initial parameters, which a lossy codec cannot broadcast"] = self.digest().hex()
        return facts

    def _paired_values(self, vector: Vector) -> list[tuple[Tensor, Tensor]]:
        parts = self.layout.split(vector)
        return [*_paired(self._masters, parts.gradient), *_paired(self._buffers, parts.buffers)]

    def _checksums(self) -> list[int]:
        return [int(checksum(each)) for each in self._parameters] + _spot_checksums(self._unoptimized)

    @contextlib.contextmanager
    def _modifying(self) -> Iterator[None]:
        """Show the float32 master weights to the optimizers, and afterwards pass all changes on to the modules."""
        pairs = zip(self._parameters, self._masters, strict=True)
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
        self._expected_settings = self.rule.settings()
        self._expected_checksums = self._checksums()

    def _check_agreement(self, parts: VectorParts) -> None:
        if ((parts.trainable > 0) & (parts.frozen > 0)).any():
            raise SetupMismatchError(
                f"the members disagree on which parameters are frozen in step {self.steps}",
                remedy="set requires_grad before each forward pass, by a condition such as swarm.steps >= 100",
            )
        expected = self.rule.learning_rate * float(parts.share[0])
        tolerance = 0.05 if self.job.is_lossy else 1e-4
        if not math.isclose(parts.learning_rate[0], expected, rel_tol=tolerance, abs_tol=1e-30):
            raise SetupMismatchError(
                f"the members have different learning rates in step {self.steps}", remedy="use one schedule on all"
            )

    def _set_gradients(self, parts: VectorParts) -> None:
        for index, (parameter, part) in enumerate(_paired(self._parameters, parts.gradient)):
            if parts.has_gradient[index] > 0:
                # Fused optimizers need gradients in the memory format of their parameters.
                gradient = torch.empty_like(parameter).copy_(part).div_(float(parts.weight[0]))
                if parts.overflow[0] > 0:
                    gradient.fill_(math.inf)  # makes every member's scaler skip the step
                parameter.grad = gradient.to_sparse(1) if parameter in self._sparse else gradient


def _finite(buffer: Tensor) -> Tensor:
    """Return the base of a buffer's change, since a running minimum or maximum starts at infinity."""
    return buffer.nan_to_num(0, 0, 0)


def _spot_checksums(parameters: Iterable[Tensor]) -> list[int]:
    """Return numbers that reveal changes to `parameters`, at a cost that does not grow with a frozen base model."""
    return [each._version + int(checksum(each.detach()[:8] if each.dim() else each)) for each in parameters]


def _paired(tensors: Sequence[Tensor], section: Vector) -> Iterator[tuple[Tensor, Tensor]]:
    """Yield each tensor with its part of `section`, in the same shape."""
    rest = torch.from_numpy(np.require(section, requirements="W"))
    for tensor in tensors:
        yield tensor, rest[: tensor.numel()].view(tensor.shape)
        rest = rest[tensor.numel() :]


def _digest(tensors: Iterable[Tensor]) -> bytes:
    hasher = blake3()
    for each in tensors:
        hasher.update(update.tensor_bytes(each).data)
    return hasher.digest()
