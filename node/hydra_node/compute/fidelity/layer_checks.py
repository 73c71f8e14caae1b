"""Refuse two kinds of model that exact training would silently train wrongly, although their gradients match torch's.

The first kind has a batch normalization layer that is not pretrained. Exact training never updates the layer's running
statistics, so the layer would not normalize. Comparing gradients does not reveal that, because torch in eval mode
computes the same useless gradient.

The second kind has a hook on a parameter's gradient. Such a hook expects the gradient of a whole batch, and cannot be
part of a graph. Comparing gradients does not reveal that either: the comparison uses copies of the parameters, which
have no hooks, and `torch.autograd.grad`, which skips some hooks.
"""

from collections.abc import Iterable

from torch import nn
from torch.nn.modules.batchnorm import _NormBase

from hydra_node.compute.exact.graph import Graph
from hydra_node.errors import UnsupportedModelError


class UntrainedStatisticsError(UnsupportedModelError):
    """A model has a batch normalization layer with untrained statistics, which exact training would never update."""


def check_frozen_statistics(module: nn.Module, graphs: Iterable[Graph]) -> int:
    """Check that a module's batch normalization layers are pretrained, and return how many of them its graphs use.

    Exact training never updates their running statistics.

    Raises:
        UntrainedStatisticsError: One layer has never been trained, so it would not normalize at all.
    """
    inputs = {name for graph in graphs for name in graph.inputs}
    used_buffers = {buffer for name, buffer in module.named_buffers() if f"state/{name}" in inputs}
    layers = {
        name: layer
        for name, layer in module.named_modules()
        if isinstance(layer, _NormBase) and layer.running_var in used_buffers
    }
    for name, layer in layers.items():
        if _is_untrained(layer):
            raise UntrainedStatisticsError(
                f"the batch normalization layer {name!r} is untrained. Exact training freezes its statistics, "
                "so it would normalize nothing, and the model might not learn",
                remedy="start from pretrained weights, or choose a model with GroupNorm or LayerNorm, such as ConvNeXt",
            )
    return len(layers)


def _is_untrained(layer: _NormBase) -> bool:
    if layer.bias is not None and layer.bias.any():
        return False
    assert layer.running_mean is not None and layer.running_var is not None
    if not layer.running_mean.any() and (layer.running_var == 1).all():
        return True
    # Trying a new model on a batch or two changes its statistics, but they remain mostly the initial ones.
    batches = int(layer.num_batches_tracked or 0)
    return batches > 0 and layer.momentum is not None and (1 - layer.momentum) ** batches > 0.5


def refuse_gradient_hooks(module: nn.Module) -> None:
    """Raise UnsupportedModelError if a trainable parameter has a gradient hook, which exact training would not run."""
    for name, parameter in module.named_parameters():
        if parameter.requires_grad and (parameter._backward_hooks or parameter._post_accumulate_grad_hooks):
            raise UnsupportedModelError(
                f"the parameter {name!r} has a gradient hook, which exact training would not run",
                remedy="remove it. To mask a gradient, use torch.where(mask, weight, weight.detach()) in forward",
            )
