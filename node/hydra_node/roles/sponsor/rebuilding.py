"""Turn the tensors of a job back into a folder that transformers loads, with data but no code or paths of a sponsor."""

import json
import logging
import re
from pathlib import Path
from typing import Any

import safetensors.torch
import tokenizers
import torch

from hydra_node.compute import pretrained
from hydra_node.datasets.columns import abbreviate
from hydra_node.errors import UnsupportedModelError
from hydra_node.roles.sponsor import base_model, chat_format, token_rows
from hydra_node.roles.sponsor.recipe import TransformersRecipe

_VOCABULARIES = (
    *("tokenizer.json", "added_tokens.json", "vocab.json", "vocab.txt", "merges.txt"),
    *("tokenizer.model", "spiece.model", "spm.model", "sentencepiece.model", "sentencepiece.bpe.model"),
)
_SETTINGS = ("tokenizer_config.json", "special_tokens_map.json", "preprocessor_config.json", "generation_config.json")
# Only text can name a file, a repository or a kernel, so text is kept only where it is known to do no such thing.
_TEXT_SETTING = re.compile(
    r"\w+_token|\w+_special_tokens|added_tokens_decoder|tokenizer_class|image_processor_type|backend|errors"
    r"|(padding|truncation)_side|truncation_strategy|model_input_names|never_split|(src|tgt)_lang|prepend_scheme"
    r"|data_format|stop_strings|transformers_version"
)
# A number would be taken for a file descriptor, or select a way of decoding whose code comes from the hub.
_NEVER_KEPT = re.compile(
    r".*_files?|vocab|merges|init_inputs|auto_map|trust_remote_code"
    r"|penalty_alpha|dola_layers|num_beam_groups|force_words_ids|constraints"
)
_log = logging.getLogger(__name__)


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
        _save_processor(files, folder)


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
        if recipe.trained_tokens:
            token_rows.merge(adapted)
        return adapted.merge_and_unload()


def _save_processor(files: dict[str, bytes], folder: Path) -> None:
    """Write the harmless part of a sponsor's `files` into `folder`, and warn of the rest."""
    if "tokenizer.json" in files:
        tokenizers.Tokenizer.from_buffer(files["tokenizer.json"])  # it fails if a path stands for the vocabulary
    for name, data in files.items():
        if name in _VOCABULARIES:
            (folder / name).write_bytes(data)
        elif name in _SETTINGS:
            settings = json.loads(data)
            _save_chat_template(settings.pop("chat_template", None), settings, folder)
            (folder / name).write_text(json.dumps(_harmless(name, settings), indent=2), encoding="utf-8")
        else:
            _log.warning("the export leaves out the sponsor's file %r", name[:100])


def _harmless(file: str, settings: dict[str, Any]) -> dict[str, Any]:
    def is_harmless(name: str, value: object) -> bool:
        if _NEVER_KEPT.fullmatch(name):
            return value is None
        return bool(_TEXT_SETTING.fullmatch(name)) or not _has_text(value)

    kept = {name: value for name, value in settings.items() if is_harmless(name, value)}
    if len(kept) < len(settings):
        _log.warning("the export leaves out of %s: %r", file, abbreviate(sorted(settings.keys() - kept.keys())))
    return kept


def _has_text(value: object) -> bool:
    if isinstance(value, dict):
        return any(map(_has_text, value.values()))
    if isinstance(value, list):
        return any(map(_has_text, value))
    return isinstance(value, str)


def _save_chat_template(template: Any, settings: dict[str, Any], folder: Path) -> None:
    if isinstance(template, list):  # several named ones, of which transformers chooses between these two
        named = {each["name"]: each["template"] for each in template}
        template = named.get("default")
        if "tool_use" in named:
            (folder / chat_format.ORIGINAL_TOOLS_FILE).write_text(named["tool_use"], encoding="utf-8")
    if not template:
        return
    tokens = {name: value for name, value in settings.items() if name.endswith("_token") and isinstance(value, str)}
    (folder / "chat_template.jinja").write_text(chat_format.flatten(template, tokens), encoding="utf-8")
    (folder / chat_format.ORIGINAL_FILE).write_text(template, encoding="utf-8")
    _log.warning("the exported chat template formats only plain conversations; see %s", chat_format.ORIGINAL_FILE)
