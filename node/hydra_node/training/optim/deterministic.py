"""The steps of torch's own optimizers, with the same bits on every processor.

torch's kernels fuse products with sums where the processor can, so that two machines with other instruction sets part
after one step. Here `optimizers` does the arithmetic, and the torch optimizer keeps the settings and the state.
"""

from collections.abc import Callable
from typing import Any

import numpy as np
import torch

from hydra_node.training.optim.optimizers import Vector, adamw_step, sgd_step

Group = dict[str, Any]
Update = Callable[[Vector, Vector, Group, dict[str, Any]], None]


def step(optimizer: torch.optim.Optimizer) -> None:
    """What `optimizer.step()` does, rounded alike everywhere for SGD and AdamW; another optimizer steps by itself."""
    known = _UPDATES.get(type(optimizer))
    if known is None or any(_unusual(group) for group in optimizer.param_groups):
        optimizer.step()
        return
    slots, update = known
    for group in optimizer.param_groups:
        for parameter in group["params"]:
            if parameter.grad is not None:
                values, state = _array(parameter), optimizer.state[parameter]
                for name in slots:
                    # On the CPU, wherever the model is.
                    state[name] = state[name].cpu() if name in state else torch.zeros(parameter.shape)
                update(values, _array(parameter.grad), group, state)
                if parameter.device.type != "cpu":
                    parameter.data.copy_(torch.from_numpy(values).view_as(parameter))


def _unusual(group: Group) -> bool:
    """Options that `optimizers` does not know."""
    return bool(group.get("maximize") or group.get("amsgrad") or group.get("dampening") or group.get("differentiable"))


def _sgd(values: Vector, gradient: Vector, group: Group, state: dict[str, Any]) -> None:
    sgd_step(
        values,
        gradient,
        _array(state["momentum_buffer"]),
        rate=float(group["lr"]),
        momentum=group["momentum"],
        weight_decay=group["weight_decay"],
        nesterov=group["nesterov"],
    )


def _adamw(values: Vector, gradient: Vector, group: Group, state: dict[str, Any]) -> None:
    number = int(state.get("step", 0)) + 1
    state["step"] = torch.tensor(float(number))
    adamw_step(
        values,
        gradient,
        _array(state["exp_avg"]),
        _array(state["exp_avg_sq"]),
        number=number,
        rate=float(group["lr"]),
        betas=tuple(group["betas"]),
        eps=group["eps"],
        weight_decay=group["weight_decay"],
    )


_UPDATES: dict[type[torch.optim.Optimizer], tuple[tuple[str, ...], Update]] = {
    torch.optim.SGD: (("momentum_buffer",), _sgd),
    torch.optim.AdamW: (("exp_avg", "exp_avg_sq"), _adamw),
}


def _array(tensor: torch.Tensor) -> Vector:
    """The numbers of a tensor in one dimension: its own memory on the CPU, else a copy."""
    return np.asarray(tensor.detach().cpu().view(-1).numpy())
