"""Score a transformers model that Hydra has not exported, such as the base model of a job."""

import re
from collections.abc import Sequence
from pathlib import Path

import huggingface_hub
from msgspec.structs import replace

from hydra_node.datasets.columns import Column
from hydra_node.errors import UnsupportedModelError
from hydra_node.models.huggingface import base_model
from hydra_node.models.huggingface.finetuning import infer_task
from hydra_node.models.recipe import Task, TransformersRecipe

_BASE = re.compile(r'^base_model: "(\w[\w.-]*/\w[\w.-]*)"$.*^- Base model revision: ([0-9a-f]{40})$', re.M | re.S)
_CARD_CHARACTERS = 1 << 14


def describe_published(folder: Path, name: str, columns: Sequence[Column]) -> TransformersRecipe:
    """Return the recipe by which the model in `folder`, which has none, is run on rows with these `columns`.

    Raises:
        UnsupportedModelError: The model cannot do the task of those columns without being trained.
    """
    config = base_model.read_config(folder)
    task = infer_task(columns)
    model_class = base_model.architecture(task, config)
    if task.generates:
        if task is Task.TRANSCRIPTION and config.model_type != "whisper":
            raise UnsupportedModelError(f"{name} cannot transcribe until it is trained", remedy="name a Whisper model")
        return TransformersRecipe(task, columns=tuple(columns))
    if model_class.__name__ not in (config.architectures or ()):
        remedy = "evaluate a job alone, which compares it with its baseline"
        raise UnsupportedModelError(f"{name} has no trained output layer for {task}", remedy=remedy)
    if task is Task.REGRESSION:
        return TransformersRecipe(task, columns=tuple(columns), output_scaling=(1.0, 0.0))
    classes = tuple(config.id2label[index] for index in sorted(config.id2label))
    named = (replace(each, names=classes) if each.role == "label" else each for each in columns)
    return TransformersRecipe(task, columns=tuple(named))


def find_base_model(export: Path) -> tuple[str, Path | None]:
    """Return the published base model that an export's card names, or "", and its folder if this machine has it."""
    card = export / "README.md"
    found = _BASE.search(card.read_text("utf-8", "replace")[:_CARD_CHARACTERS]) if card.is_file() else None
    if found is None:
        return "", None
    try:
        config = huggingface_hub.try_to_load_from_cache(found[1], "config.json", revision=found[2])
    except ValueError:  # no valid name
        return "", None
    has_weights = isinstance(config, str) and any(Path(config).parent.glob("model*.safetensors"))
    return found[1], Path(config).parent if has_weights else None
