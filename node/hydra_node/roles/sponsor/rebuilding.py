"""Turn the tensors of a job back into a folder that transformers loads."""

from pathlib import Path
from typing import Any

import safetensors.torch
import torch

from hydra_node.compute import pretrained
from hydra_node.errors import UnsupportedModelError
from hydra_node.roles.sponsor import base_model, processor_files
from hydra_node.roles.sponsor.recipe import TransformersRecipe


def save_transformers(recipe: TransformersRecipe, files: dict[str, bytes], tensors: Path, folder: Path) -> None:
    """Write a model, with any adapters merged, and its tokenizer or image processor. Call it in a sandbox.

    Args:
        recipe: The job's task and adapters.
        files: The config and the processor's files, by name. The sponsor may be anyone, so none is trusted.
        tensors: A safetensors file with the parameters and buffers of the module that the sponsor traced.
        folder: An existing folder.

    Raises:
        UnsupportedModelError: The config is invalid or does not match the tensors.
    """
    if "config.json" not in files:
        raise UnsupportedModelError("the job's program has no config.json")
    config = pretrained.parse_config(files.pop("config.json"))
    model = _build(recipe, config, safetensors.torch.load_file(tensors))
    with pretrained.library_errors("save the model"):
        if recipe.output_scaling:
            base_model.scale_output(model, *recipe.output_scaling)
        model.save_pretrained(folder)
    for file in folder.glob("*.safetensors"):  # safetensors ignores the umask
        file.chmod((folder / "config.json").stat().st_mode)
    for file in folder.glob("generation_config.json"):  # derived from the sponsor's config
        files.setdefault(file.name, file.read_bytes())
    with pretrained.library_errors("save the tokenizer or image processor"):
        processor_files.save(files, folder)


def _build(recipe: TransformersRecipe, config: Any, weights: dict[str, torch.Tensor]) -> Any:
    model_class = base_model.architecture(recipe.task, config)
    size = sum(weight.numel() for weight in weights.values())
    if not recipe.lora:
        return pretrained.build(model_class, config, weights, size)
    base = {base_model.name_without_adapters(name): weight for name, weight in weights.items() if ".lora_" not in name}
    adapted = base_model.select_trainable(pretrained.build(model_class, config, base, size), recipe)
    adapters = {name: each for name, each in adapted.named_parameters() if ".lora_" in name}
    with pretrained.library_errors("merge the adapters"), torch.no_grad():
        for name, adapter in adapters.items():
            adapter.copy_(weights[name])
        return adapted.merge_and_unload()
