"""Bitwise reproducible steps for `torch.optim` optimizers.

torch uses fused multiply-add where available, so machines with different instruction sets diverge after one step. Here
`optimizers` does the arithmetic, while the torch optimizer holds the hyperparameters and state.
"""

from collections.abc import Callable
from typing import Any

import numpy as np
import torch

from hydra_node.training.optim.optimizers import Vector, adamw_step, sgd_step

Group = dict[str, Any]
Update = Callable[[Vector, Vector, Group, dict[str, Any]], None]


def step(optimizer: torch.optim.Optimizer) -> None:
    """Step SGD or AdamW reproducibly; fall back to `optimizer.step()` for other optimizers and unsupported options."""
    known = _UPDATES.get(type(optimizer))
    if known is None or any(_has_unsupported_options(group) for group in optimizer.param_groups):
        optimizer.step()
        return
    slots, update = known
    for group in optimizer.param_groups:
        for parameter in group["params"]:
            if parameter.grad is not None:
                values, state = _array(parameter), optimizer.state[parameter]
                for name in slots:
                    # Optimizer state stays on the CPU regardless of the model's device.
                    state[name] = state[name].cpu() if name in state else torch.zeros(parameter.shape)
                update(values, _array(parameter.grad), group, state)
                if parameter.device.type != "cpu":
                    parameter.data.copy_(torch.from_numpy(values).view_as(parameter))


def _has_unsupported_options(group: Group) -> bool:
    return bool(group.get("maximize") or group.get("amsgrad") or group.get("dampening") or group.get("differentiable"))


def _sgd(values: Vector, gradient: Vector, group: Group, state: dict[str, Any]) -> None:
    options = {name: group[name] for name in ("momentum", "weight_decay", "nesterov")}
    sgd_step(values, gradient, _array(state["momentum_buffer"]), lr=float(group["lr"]), **options)


def _adamw(values: Vector, gradient: Vector, group: Group, state: dict[str, Any]) -> None:
    state["step"] = torch.tensor(float(count := int(state.get("step", 0)) + 1))
    moments = _array(state["exp_avg"]), _array(state["exp_avg_sq"])
    options = {name: group[name] for name in ("betas", "eps", "weight_decay")}
    adamw_step(values, gradient, *moments, step=count, lr=float(group["lr"]), **options)


_UPDATES: dict[type[torch.optim.Optimizer], tuple[tuple[str, ...], Update]] = {
    torch.optim.SGD: (("momentum_buffer",), _sgd),
    torch.optim.AdamW: (("exp_avg", "exp_avg_sq"), _adamw),
}


def _array(tensor: torch.Tensor) -> Vector:
    """Return the flattened tensor: a view if it is on the CPU, otherwise a copy."""
    return np.asarray(tensor.detach().cpu().view(-1).numpy())
