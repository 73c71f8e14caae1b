"""Turn the tensors of a job back into a folder that transformers loads."""

from collections.abc import Mapping
from pathlib import Path
from typing import Any

import torch
from numpy.typing import NDArray

from hydra_node.allocator import bounded_allocations
from hydra_node.errors import UnsupportedModelError
from hydra_node.jobs import pretrained
from hydra_node.jobs.planning import tasks
from hydra_node.jobs.planning.recipe import TransformersRecipe
from hydra_node.training.engine.program import ProgramFile

_COPIED_PREFIXES = (
    "tokenizer",
    "special_tokens",
    "added_tokens",
    "vocab",
    "merges",
    "chat_template",
    "preprocessor",
    "generation_config",
)


def save_transformers(
    recipe: TransformersRecipe, files: Mapping[str, ProgramFile], tensors: Mapping[str, NDArray[Any]], folder: Path
) -> None:
    """Write a model, with any adapters merged, and its tokenizer or image processor.

    Args:
        recipe: The job's task and adapters.
        files: The program's folder. Its sponsor may be anyone, so nothing in it is trusted.
        tensors: The parameters and buffers of the module that the sponsor traced, by name.
        folder: An existing folder.

    Raises:
        UnsupportedModelError: The config is invalid or does not match the tensors.
    """
    if "config.json" not in files:
        raise UnsupportedModelError("the job's program has no config.json")
    config = pretrained.parse_config(files["config.json"].read_bytes())
    weights = {name: torch.from_numpy(tensor) for name, tensor in tensors.items()}
    with bounded_allocations():
        model = _build(recipe, config, weights)
    with pretrained.library_errors("save the model"):
        model.save_pretrained(folder)
    for file in folder.glob("*.safetensors"):  # safetensors ignores the umask
        file.chmod((folder / "config.json").stat().st_mode)
    for name in filter(_is_processor_file, files):
        (folder / name).write_bytes(files[name].read_bytes())


def _build(recipe: TransformersRecipe, config: Any, weights: dict[str, torch.Tensor]) -> Any:
    model_class = tasks.architecture(recipe.task, config)
    size = sum(weight.numel() for weight in weights.values())
    if not recipe.lora:
        return pretrained.build(model_class, config, weights, size)
    base = {tasks.name_without_adapters(name): weight for name, weight in weights.items() if ".lora_" not in name}
    adapted = tasks.select_trainable(pretrained.build(model_class, config, base, size), recipe)
    adapters = {name: each for name, each in adapted.named_parameters() if ".lora_" in name}
    with pretrained.library_errors("merge the adapters"), torch.no_grad():
        for name, adapter in adapters.items():
            adapter.copy_(weights[name])
        return adapted.merge_and_unload()


def _is_processor_file(name: str) -> bool:
    if name != Path(name).name:
        return False
    return name.endswith(".model") or (name.startswith(_COPIED_PREFIXES) and name.endswith((".json", ".txt", ".jinja")))
