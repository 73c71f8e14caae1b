"""Hooks on a parameter's gradient cannot be part of a graph.

They expect the gradient of a whole batch. A comparison cannot find this fault, because a copy of a parameter has no
hooks, and `torch.autograd.grad` does not run all of them.
"""

from torch import nn

from hydra_node.errors import UnsupportedModelError


def refuse_gradient_hooks(module: nn.Module) -> None:
    """Raise UnsupportedModelError if a trainable parameter has a hook."""
    for name, parameter in module.named_parameters():
        if parameter.requires_grad and (parameter._backward_hooks or parameter._post_accumulate_grad_hooks):
            raise UnsupportedModelError(
                f"the parameter {name!r} has a gradient hook, which exact training would not run",
                remedy="remove it. To mask a gradient, use torch.where(mask, weight, weight.detach()) in forward",
            )
