"""Find out how to run a model that Hydra 0.5 has exported, whose folder has no file with its recipe."""

import re
from pathlib import Path
from typing import Any

import msgspec
from safetensors import SafetensorError, safe_open

from hydra_node.datasets.columns import Column, check_columns
from hydra_node.errors import UnsupportedModelError
from hydra_node.models.exported.script import SCRIPT_FILE
from hydra_node.models.recipe import (
    RECIPE_KEY,
    WEIGHTS_FILE,
    PromptFormat,
    Recipe,
    Task,
    TransformersRecipe,
    decode_recipe,
)

_INPUT_NAMES = re.compile(r"call `predict`\. Input columns: ('[^']+'(?:, '[^']+')*)")
_CONVERSATION_NAMES = ("messages", "conversation", "conversations")
_POSITIONS_PER_SECOND, _MOST_TOKENS = 50, 440  # of Whisper's encoder and decoder


class _Config(msgspec.Struct):
    id2label: dict[int, str] = {}


def infer_recipe(folder: Path) -> Recipe | None:
    """Return the recipe of an untrusted export of Hydra 0.5, or None if `folder` is no such export.

    An `mlp` or a `cnn` has its recipe among its weights. For a transformers model, the text of `predict.py` shows the
    task, and the card names the input columns. Nothing is run.

    Raises:
        UnsupportedModelError: The export is damaged, or this release cannot score its task.
    """
    if not all((folder / name).is_file() for name in (SCRIPT_FILE, WEIGHTS_FILE)):
        return None
    try:
        with safe_open(folder / WEIGHTS_FILE, framework="numpy") as file:  # reads only the header
            stored = (file.metadata() or {}).get(RECIPE_KEY)
        return decode_recipe(stored.encode()) if stored else _transformers_recipe(folder)
    except (OSError, ValueError, RecursionError, SafetensorError) as error:
        raise UnsupportedModelError(f"the export in {folder} is damaged ({error})") from error


def adapt_recognizer(model: Any, processor: Any) -> None:
    """Let a Whisper model that Hydra 0.5 has exported hear clips of its own, shortened window. Others are unchanged."""
    if not hasattr(model.config, "clip_lengths"):
        seconds = model.config.max_source_positions // _POSITIONS_PER_SECOND
        lengths = {"longest_seconds": seconds, "usual_seconds": seconds, "tokens_per_second": _MOST_TOKENS / seconds}
        model.config.clip_lengths = lengths
        processor.feature_extractor = type(processor.feature_extractor)(model.config.num_mel_bins, chunk_length=seconds)


def _transformers_recipe(folder: Path) -> TransformersRecipe:
    script = (folder / SCRIPT_FILE).read_text(encoding="utf-8")
    task = next((each for each in Task if f"{each.traits.auto_class}.from_pretrained" in script), None)
    if task is None or not (task.generates or "id2label[scores.argmax()" in script):
        what = f"Hydra no longer scores the task of the model in {folder}"
        raise UnsupportedModelError(what, remedy=f"its {SCRIPT_FILE} still runs it")
    prompt_format = PromptFormat.PLAIN
    if "apply_chat_template" in script:
        prompt_format = PromptFormat.CHAT
    elif "prompt[-1:].isspace()" in script:
        prompt_format = PromptFormat.LINE
    columns = _columns(task, prompt_format, _input_names(folder / "README.md"))
    if not task.generates:
        names = msgspec.json.decode((folder / "config.json").read_bytes(), type=_Config).id2label
        columns.append(Column("label", "category", "label", names=tuple(names[each] for each in sorted(names))))
    check_columns(columns)
    return TransformersRecipe(task, columns=tuple(columns), prompt_format=prompt_format)


def _input_names(card: Path) -> list[str]:
    found = _INPUT_NAMES.search(card.read_text(encoding="utf-8")) if card.is_file() else None
    return re.findall("'([^']+)'", found[1]) if found else []


def _columns(task: Task, prompt_format: PromptFormat, inputs: list[str]) -> list[Column]:
    """Return the columns apart from a label. A test set's own columns are matched to them by role."""
    if task is Task.TRANSCRIPTION:
        return [Column(inputs[0] if inputs else "audio", "audio"), Column("text", "text", "completion")]
    if task is Task.IMAGE_CLASSIFICATION:
        return [Column(inputs[0] if inputs else "image", "image")]
    if prompt_format is PromptFormat.PLAIN:
        return [Column(name, "text") for name in inputs or ["text"]]
    if inputs and inputs[0] in _CONVERSATION_NAMES:
        return [Column(inputs[0], "messages")]
    return [
        *(Column(name, "text", "prompt") for name in inputs or ["prompt"]),
        Column("completion", "text", "completion"),
    ]
