"""Recognize a language model whose layers all compute the same, so that a job traces and checks only a few of them."""

from typing import Any

from torch import nn

from hydra_node.compute.exact.tracing import Stack

REPEATING_TYPES = frozenset({"llama", "mistral", "qwen2", "qwen3", "phi3", "gemma", "granite", "olmo2"})
"""The architectures in which a layer's number changes nothing. A test compares each with a trace of all its layers."""
MIN_LAYERS = 8
"""The fewest layers for which tracing only some of them pays."""


def find_stack(module: Any) -> Stack | None:
    """Return the equal layers of a transformers model with its adapters, or None if they must all be traced."""
    config = module.config
    if config.model_type not in REPEATING_TYPES or len(set(getattr(config, "layer_types", None) or ())) > 1:
        return None
    for name, layers in module.named_modules():
        if isinstance(layers, nn.ModuleList) and len(layers) == config.num_hidden_layers >= MIN_LAYERS:
            first = _describe(layers[0])
            return Stack(name, layers) if all(_describe(each) == first for each in layers) else None
    return None


def _describe(layer: nn.Module) -> list[object]:
    """Return all that could make one layer compute something else than another, apart from its weights' values."""
    parts: list[object] = [(name, each.shape, each.requires_grad) for name, each in layer.named_parameters()]
    for name, part in layer.named_modules():
        settings = {key: each for key, each in vars(part).items() if isinstance(each, int | float | str | None)}
        parts.append((name, type(part), settings | {"layer_idx": None}))
    return parts
