"""Observation of the loop's body: how it normalizes its loss, and what it modifies."""

import inspect
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn
from torch.overrides import TorchFunctionMode

from hydra_node.swarm.errors import UnsupportedLoopError

_LOSSES = {each: inspect.signature(each) for each in (nn.functional.cross_entropy, nn.functional.nll_loss)}

Modules = dict[nn.Module, dict[str, Tensor]]
"""Modules in the order of their first call, with copies of their own buffers from before it."""


class _Loss(NamedTuple):
    denominator: float | None  # None unless the loss is a mean
    is_uneven: bool


class LossObserver(TorchFunctionMode):
    """Records what the cross-entropy losses of one micro-batch are divided by."""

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
        """Return the denominator of the loss, which is `samples` by default. Raises UnsupportedLoopError."""
        denominators = [loss.denominator for loss in self.losses]
        if any(loss.is_uneven for loss in self.losses) and (None in denominators or len(set(denominators)) > 1):
            raise UnsupportedLoopError(
                "the loss has masked or weighted labels, and it is unclear what it is a mean over",
                remedy="pass its denominator, such as the number of tokens, as swarm.step(..., weight=)",
            )
        return next((each for each in denominators if each is not None), samples)


class GradientGuard:
    """Notices changes to gradients after the backward pass. They would affect one member's part and not the whole."""

    def __init__(self, parameters: Sequence[Tensor]) -> None:
        self._parameters = parameters
        self._hooks: dict[Tensor, Any] = {}
        self._seen: dict[Tensor, tuple[int, Tensor]] = {}

    def check(self) -> None:
        """Raise UnsupportedLoopError if a gradient was modified, and watch the next backward pass."""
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
        for hook in self._hooks.values():
            hook.remove()

    def _record(self, parameter: Tensor) -> None:
        if parameter.grad is not None:
            self._seen[parameter] = parameter.grad._version, checksum(parameter.grad)


def checksum(tensor: Tensor) -> Tensor:
    """Return the bits of a tensor's sum, which also reveal changes through `.data` and are equal for NaN."""
    return tensor.detach().sum().float().view(torch.int32)
