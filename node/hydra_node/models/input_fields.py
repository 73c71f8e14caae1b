"""Tell the inputs of a sponsor's own samples from their labels, which only the sponsor's loss knows."""

import contextlib
from collections.abc import Mapping
from typing import Any

import torch
from torch import Tensor, nn

from hydra_node.compute.exact.preservation import preserved
from hydra_node.compute.exact.tracing import Loss
from hydra_node.datasets.splitting import array_key


def find_input_fields(module: nn.Module, loss: Loss, batch: Mapping[str, Tensor]) -> list[str]:
    """Return the fields of a batch whose values reach a layer with weights, or all if none is seen to."""
    unchanged = _layer_inputs(module, loss, batch)
    inputs = []
    for name, values in batch.items():
        other_values = (values == 0).to(values.dtype)  # 0 and 1 are valid as classes, tokens and masks
        if _layer_inputs(module, loss, {**batch, name: other_values}) != unchanged:
            inputs.append(name)
    return inputs or list(batch)


def _layer_inputs(module: nn.Module, loss: Loss, batch: Mapping[str, Tensor]) -> list[int]:
    """Compute the loss, and return the array_keys of the tensors that layers with weights receive."""
    seen: list[int] = []

    def record(_layer: nn.Module, arguments: tuple[Any, ...], keywords: dict[str, Any]) -> None:
        tensors = [each for each in (*arguments, *keywords.values()) if isinstance(each, Tensor)]
        seen.extend(array_key(each.double().numpy(force=True)) for each in tensors)

    with contextlib.ExitStack() as hooks, torch.no_grad(), torch.random.fork_rng(devices=[]), preserved(module):
        module.eval()
        for layer in module.modules():
            # A module that contains other layers may receive the labels only to compute the loss.
            if 0 < len(list(layer.parameters(recurse=False))) == len(list(layer.parameters())):
                hooks.enter_context(layer.register_forward_pre_hook(record, with_kwargs=True))
        # The loss may reject made-up values. If that keeps them from a layer, the result differs, as it should.
        with contextlib.suppress(LookupError, RuntimeError, ValueError):
            loss(module, {name: values.clone() for name, values in batch.items()})
    return seen
