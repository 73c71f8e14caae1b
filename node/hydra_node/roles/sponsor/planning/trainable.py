"""Which weights of a transformers model a job trains."""

from typing import Any

from torch import nn
from transformers.pytorch_utils import Conv1D

from hydra_node.compute.pretrained import library_errors
from hydra_node.errors import UnsupportedModelError
from hydra_node.roles.sponsor.planning.recipe import TransformersRecipe

DEFAULT_LORA_RANK = 8
SMALL_MODEL = 5_000_000
"""Parameters up to which exchanging all of them is cheap."""


def choose_lora_rank(model: Any) -> int:
    """Return the LoRA rank for a pretrained model, or 0 if it is small or mostly convolutional."""

    def weights_in(*kinds: type[nn.Module]) -> int:
        layers = [layer for layer in model.base_model.modules() if isinstance(layer, kinds)]
        return sum(each.numel() for layer in layers for each in layer.parameters())

    if model.num_parameters() <= SMALL_MODEL or weights_in(nn.Linear, Conv1D) <= weights_in(nn.Conv2d):
        return 0
    return DEFAULT_LORA_RANK


def select_trainable(model: Any, recipe: TransformersRecipe) -> Any:
    """Freeze what a job does not train, add its adapters, and return the model to train.

    LoRA (Hu et al. 2021, arXiv 2106.09685) adapts every linear layer of the backbone with alpha = 2 * rank. A
    classifier's head, including its pooler, is always trained.

    Args:
        model: A transformers model; modified in place.
        recipe: The sponsor's choice of LoRA or the head alone.

    Raises:
        UnsupportedModelError: The model has no layer that LoRA can adapt.
    """
    backbone = {each for name, each in model.base_model.named_parameters() if not name.startswith("pooler.")}
    head = [each for each in model.parameters() if each not in backbone]
    if recipe.lora:
        if recipe.task.generates:
            head = []
        model = _add_lora(model, backbone, recipe.lora)
    elif recipe.head_only:
        model.requires_grad_(False)
    for parameter in head:
        parameter.requires_grad_(True)
    return model


def name_without_adapters(name: str) -> str:
    """Return the name that a tensor of a LoRA model had before `select_trainable`."""
    return name.removeprefix("base_model.model.").replace(".base_layer.", ".")


def _add_lora(model: Any, backbone: set[nn.Parameter], rank: int) -> nn.Module:
    import peft  # takes seconds

    output = model.get_output_embeddings()  # may be tied to the backbone's embeddings
    layers = {
        name: layer
        for name, layer in model.named_modules()
        if isinstance(layer, nn.Linear | Conv1D) and layer.weight in backbone and layer is not output
    }
    if not layers:
        raise UnsupportedModelError("the model has no linear layers for LoRA", remedy="pass --lora 0 or --head-only")
    transposed = any(isinstance(layer, Conv1D) for layer in layers.values())
    with library_errors("add LoRA adapters", "pass --lora 0 or --head-only"):
        settings = peft.LoraConfig(r=rank, lora_alpha=2 * rank, target_modules=list(layers), fan_in_fan_out=transposed)
        adapted: nn.Module = peft.get_peft_model(model, settings)
    return adapted
