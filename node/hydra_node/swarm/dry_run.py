"""Checks that the gradient of a user's training loop can be averaged over the members of a swarm.

`DryRun` observes the loop's first batches, which reveal its modules and whether its loss is a mean. `LossObserver`
records how the loop normalizes its loss, and `GradientGuard` notices if it modifies gradients.
"""

import contextlib
import inspect
import random
import re
import threading
import traceback
from collections.abc import Callable, Iterator, Sequence
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Tensor, nn
from torch.overrides import TorchFunctionMode

from hydra_node.swarm.errors import CallOrderError, UnsupportedLoopError

_LOSSES = {each: inspect.signature(each) for each in (nn.functional.cross_entropy, nn.functional.nll_loss)}

Modules = dict[nn.Module, dict[str, Tensor]]
"""A model's modules in the order of their first call, each with copies of its own buffers from before that call."""


class _Loss(NamedTuple):
    denominator: float | None  # None unless the loss is a mean
    is_uneven: bool


class LossObserver(TorchFunctionMode):
    """Watches the cross-entropy losses of a training loop for one micro-batch, to learn what they average over.

    With ignored or weighted labels, that is not the number of samples, and gradients must be weighted accordingly.
    """

    def __init__(self) -> None:
        self.losses: list[_Loss] = []

    def __torch_function__(
        self, func: Callable[..., Any], types: object, args: Sequence[Any] = (), kwargs: dict[str, Any] | None = None
    ) -> Any:
        result = func(*args, **(kwargs or {}))
        if func in _LOSSES and result.requires_grad:
            call = _LOSSES[func].bind(*args, **(kwargs or {}))
            call.apply_defaults()
            self._record(**call.arguments)
        return result

    def _record(self, target: Tensor, weight: Tensor | None, ignore_index: int, reduction: str, **_: object) -> None:
        if target.is_floating_point():
            return  # with class probabilities, every sample counts once
        kept = target[target != ignore_index]
        total = float(len(kept) if weight is None else weight[kept].sum())
        self.losses.append(_Loss(total if reduction == "mean" else None, is_uneven=total != target.numel()))

    def weight(self, samples: int) -> float:
        """Return the denominator of the observed mean loss, such as the number of tokens in the micro-batch.

        If no cross-entropy loss that takes a mean was observed, the result is `samples`, the size of the micro-batch.

        Raises:
            UnsupportedLoopError: Labels are masked or weighted, and the losses have no single denominator.
        """
        denominators = [loss.denominator for loss in self.losses]
        if any(loss.is_uneven for loss in self.losses) and (None in denominators or len(set(denominators)) > 1):
            raise UnsupportedLoopError(
                "the loss has masked or weighted labels, and it is unclear what it is a mean over",
                remedy="pass its denominator, such as the number of tokens, as swarm.step(..., weight=)",
            )
        return next((each for each in denominators if each is not None), samples)


class GradientGuard:
    """Detects a training loop that changes gradients between the backward pass and `Swarm.step`, as by clipping them.

    Such a change would affect one member's part of the gradient, and not the whole.
    """

    def __init__(self, parameters: Sequence[Tensor]) -> None:
        self._parameters = parameters
        self._hooks: dict[Tensor, Any] = {}
        self._seen: dict[Tensor, tuple[int, Tensor]] = {}

    def check(self) -> None:
        """Raise UnsupportedLoopError if a gradient was modified since the backward pass, and watch the next one."""
        seen, self._seen = self._seen, {}
        for parameter, (version, total) in seen.items():
            gradient = parameter.grad
            if gradient is None or gradient._version != version or not torch.equal(checksum(gradient), total):
                raise UnsupportedLoopError(
                    "the loop clips, unscales or clears gradients between backward() and swarm.step",
                    remedy="pass max_grad_norm or scaler to swarm.step, or use optimizer.register_step_pre_hook",
                )
        for parameter in self._parameters:
            if parameter.requires_grad and parameter not in self._hooks:
                self._hooks[parameter] = parameter.register_post_accumulate_grad_hook(self._record)  # type: ignore[no-untyped-call]

    def close(self) -> None:
        """Remove the hooks with which the guard watches the parameters' gradients."""
        for hook in self._hooks.values():
            hook.remove()

    def _record(self, parameter: Tensor) -> None:
        if parameter.grad is not None:
            self._seen[parameter] = parameter.grad._version, checksum(parameter.grad)


def checksum(tensor: Tensor) -> Tensor:
    """Return the bits of a tensor's sum, as a cheap way to notice that the tensor has changed.

    Unlike a version counter, they reveal changes through `.data`. Unlike the sum itself, they compare equal for NaN.
    """
    return tensor.detach().sum().float().view(torch.int32)


TOLERANCE = 5e-3
LOW_PRECISION_TOLERANCE = 0.1
_SWITCHED_OFF = re.compile("Drop|StochasticDepth|Attention|BatchNorm")


class DryRun(TorchFunctionMode):
    """Tests a training loop before it joins a swarm: a batch's gradient must equal the weighted mean over its parts.

    Dropout and BatchNorm are in evaluation mode meanwhile. A loop that is random nonetheless is not compared.

    Attributes:
        modules: The modules that the loop has called, and their submodules.
    """

    def __init__(self) -> None:
        self.modules: Modules = {}
        self._random = _random_states()
        self._tolerance = TOLERANCE
        self._scales_loss = self._has_gradient = False
        self._norm: float | None = None
        self._residual: dict[Tensor, Tensor] = {}

    def __torch_function__(
        self, func: Callable[..., Any], types: object, args: Sequence[Any] = (), kwargs: dict[str, Any] | None = None
    ) -> Any:
        result = func(*args, **(kwargs or {}))
        if isinstance(result, Tensor) and result.dtype in (torch.bfloat16, torch.float16):
            self._tolerance = max(self._tolerance, LOW_PRECISION_TOLERANCE)
        if func is nn.functional.batch_norm and (kwargs or {}).get("training"):
            self._tolerance = float("inf")
        if func is Tensor.mul:
            callers = [frame.f_code for frame, _ in traceback.walk_stack(inspect.currentframe())]
            self._scales_loss |= torch.amp.GradScaler.scale.__code__ in callers
        return result

    @contextlib.contextmanager
    def observing(self) -> Iterator[None]:
        """Return a context in which this thread's modules are recorded when called, with dropout and BatchNorm off."""
        thread = threading.get_ident()
        switched: list[nn.Module] = []

        def record(module: nn.Module, _: object) -> None:
            if threading.get_ident() != thread:
                return
            for each in module.modules():
                if each not in self.modules:
                    buffers = each.named_buffers(recurse=False)
                    self.modules[each] = {name: b.clone() for name, b in buffers if not nn.parameter.is_lazy(b)}
                    each.zero_grad()  # left over from before the loop
            if module.training and _SWITCHED_OFF.search(type(module).__name__):
                module.training = False
                switched.append(module)

        try:
            with nn.modules.module.register_module_forward_pre_hook(record), self:
                yield
        finally:
            for module in switched:
                module.training = True

    def add(self, parameters: Sequence[Tensor], weight: float) -> None:
        """Record the current gradients of `parameters`, for a loss that is a mean over `weight` samples or tokens.

        Call it first for the whole test batch, and then for each of its parts.
        """
        sign = 1 if self._norm is None else -1
        for each in parameters:
            self._has_gradient |= each.grad is not None
            if each.grad is not None and weight > 0:
                gradient = each.grad.detach().to_dense().float() * (sign * weight)
                self._residual[each] = gradient.add_(self._residual.get(each, 0))
        if self._norm is None:
            self._norm = self._measure()

    def check(self, *, has_scaler: bool, compare: bool) -> None:
        """Raise an error if a swarm would not get the gradient of the global batch from the observed training loop.

        Args:
            has_scaler: Whether the loop has passed a GradScaler to `Swarm.step`.
            compare: Whether to compare the batch's gradient with the mean over its parts.

        Raises:
            CallOrderError: There was no backward pass.
            UnsupportedLoopError: An unknown scaler scales the loss, or the compared gradients differ.
        """
        if self._scales_loss and not has_scaler:
            raise UnsupportedLoopError("a GradScaler scales the loss", remedy="pass it to swarm.step as scaler")
        if not self._has_gradient:
            raise CallOrderError("no parameter has a gradient", remedy="call loss.backward() before swarm.step")
        error = self._measure() / self._norm if self._norm else 0
        if compare and error > self._tolerance and self._random == _random_states():
            raise UnsupportedLoopError(
                f"the gradient of a batch differs by {error:.1%} from the mean over its parts",
                expected="a loss that is one mean over samples or tokens, and no hooks that clip gradients",
                remedy="pass what it is a mean over as swarm.step(..., weight=); if it couples samples or mixes "
                "several means, accept the difference with check_loss=False",
            )

    def _measure(self) -> float:
        return float(torch.nn.utils.get_total_norm(list(self._residual.values())))


def _random_states() -> str:
    """Describe the global generators of Python, NumPy and torch, to tell whether the loop has drawn from one."""
    numpy_state = [np.asarray(part).tolist() for part in np.random.get_state()]
    return repr((random.getstate(), numpy_state, torch.get_rng_state().tolist()))
