"""The head, the loss and the trainable weights of a transformers model, for each task."""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

import torch
import transformers
from torch import Tensor, nn
from torch.nn import functional
from transformers.pytorch_utils import Conv1D

from hydra_node.errors import UnsupportedModelError
from hydra_node.jobs.planning.losses import IGNORE_INDEX, classification_loss, token_loss
from hydra_node.jobs.planning.recipe import Task, TransformersRecipe
from hydra_node.jobs.pretrained import library_errors

PADDING = -1
"""Marks padding among token IDs, since a model's own padding token may also occur in the text."""
_ARCHITECTURES = {
    Task.CAUSAL_LM: "MODEL_FOR_CAUSAL_LM_MAPPING",
    Task.TEXT_CLASSIFICATION: "MODEL_FOR_SEQUENCE_CLASSIFICATION_MAPPING",
    Task.IMAGE_CLASSIFICATION: "MODEL_FOR_IMAGE_CLASSIFICATION_MAPPING",
}


def architecture(task: Task, config: Any) -> Any:
    """Return the transformers class for a task and config. Raises UnsupportedModelError."""
    classes = getattr(transformers, _ARCHITECTURES[task])
    if type(config) not in classes:
        raise UnsupportedModelError(
            f"{config.model_type} models do not support the task {task}", remedy="choose another --model or --task"
        )
    found = classes[type(config)]
    if isinstance(found, tuple):
        return found[0]
    return found


def language_modeling_loss(model: Any, batch: Mapping[str, Tensor]) -> dict[str, Tensor]:
    """Return each sample's loss of predicting `label[i + 1]` from `input[: i + 1]`, summed over its targets."""
    logits = model(**_text_inputs(model, batch), use_cache=False).logits
    next_tokens = functional.pad(batch["label"][:, 1:], (0, 1), value=IGNORE_INDEX)
    return token_loss(logits, next_tokens)


def text_classification_loss(model: Any, batch: Mapping[str, Tensor]) -> dict[str, Tensor]:
    """Return each sample's loss of predicting `label` from the tokens `input`."""
    logits = model(**_text_inputs(model, batch)).logits
    return classification_loss(logits, batch["label"])


@dataclass(frozen=True)
class ImageClassificationLoss:
    """Each sample's loss of predicting `label` from `input`: pixels in [0, 255], normalized per channel."""

    mean: tuple[float, ...]
    std: tuple[float, ...]

    def __call__(self, model: Any, batch: Mapping[str, Tensor]) -> dict[str, Tensor]:
        mean = torch.tensor(self.mean).view(-1, 1, 1)
        std = torch.tensor(self.std).view(-1, 1, 1)
        logits = model(pixel_values=(batch["input"] - mean) / std).logits
        return classification_loss(logits, batch["label"])


def _text_inputs(model: Any, batch: Mapping[str, Tensor]) -> dict[str, Tensor]:
    is_token = batch["input"] != PADDING
    padding_token = getattr(model.config, "pad_token_id", None) or 0
    inputs = {"input_ids": batch["input"].where(is_token, padding_token), "attention_mask": is_token.long()}
    if "segment" in batch:
        inputs["token_type_ids"] = batch["segment"]
    return inputs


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
        if recipe.task is Task.CAUSAL_LM:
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
    import peft  # takes seconds, and most jobs do not need it

    output = model.get_output_embeddings()  # may be tied to the backbone's embeddings
    layers = {
        name: layer
        for name, layer in model.named_modules()
        if isinstance(layer, nn.Linear | Conv1D) and layer.weight in backbone and layer is not output
    }
    if not layers:
        raise UnsupportedModelError("the model has no linear layers for LoRA", remedy="omit --lora, or use --head-only")
    transposed = any(isinstance(layer, Conv1D) for layer in layers.values())
    with library_errors("add LoRA adapters", "omit --lora, or use --head-only"):
        settings = peft.LoraConfig(r=rank, lora_alpha=2 * rank, target_modules=list(layers), fan_in_fan_out=transposed)
        adapted: nn.Module = peft.get_peft_model(model, settings)
    return adapted
