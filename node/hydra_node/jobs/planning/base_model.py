"""Download of a transformers model, and its initial weights for a task."""

from collections.abc import Sequence
from pathlib import Path
from typing import Any

import huggingface_hub
import torch
import transformers
from torch import nn

from hydra_node.errors import UnsupportedModelError
from hydra_node.exact.seeding import seeded
from hydra_node.jobs.planning.options import Note
from hydra_node.jobs.planning.recipe import Task
from hydra_node.jobs.planning.tasks import architecture
from hydra_node.jobs.pretrained import library_errors, parse_config

_HUB_FILES = ("*.json", "*.txt", "*.jinja", "*.model", "model*.safetensors", "README.md")
_WEIGHT_SUFFIXES = {".safetensors", ".bin", ".pt", ".pth", ".ckpt", ".h5", ".msgpack", ".gguf", ".onnx"}


def locate(source: str, note: Note, *, allow_untrained: bool = False) -> tuple[Path, dict[str, str]]:
    """Return the folder of a model and its provenance fields.

    Args:
        source: A folder, or a Hugging Face Hub name with an optional `@revision`, which is downloaded.
        note: Receives progress messages.
        allow_untrained: Whether to accept a local folder that has a config and no weights in any format.

    Raises:
        UnsupportedModelError: The model does not exist or has no safetensors weights.
    """
    if (folder := Path(source).expanduser()).exists():
        _refuse_outside_links(folder.resolve())
        origin = {"model": folder.resolve().name}
        if allow_untrained and is_untrained(folder):
            return folder, origin
    else:
        name, _, revision = source.partition("@")
        note(f"fetching {source} from the Hugging Face Hub")
        remedy = "check the name and the connection; a gated model needs: hf auth login"
        with library_errors(f"find {source!r} as a folder or on the Hugging Face Hub", remedy):
            folder = Path(
                huggingface_hub.snapshot_download(
                    name, revision=revision or None, allow_patterns=list(_HUB_FILES), ignore_patterns=["*/*"]
                )
            )
        origin = {"model": name, "revision": folder.name}
    if (folder / "adapter_config.json").exists():
        raise UnsupportedModelError(f"{source} is an adapter", remedy="merge it with peft's merge_and_unload() first")
    if not (folder / "config.json").is_file() or not any(folder.glob("*.safetensors")):
        raise UnsupportedModelError(
            f"{source} is not a transformers model in safetensors format",
            expected="a folder with config.json and model.safetensors (pickled weights can run code)",
            remedy="load it with from_pretrained() if you trust it, and pass the output of save_pretrained()",
        )
    if (card := folder / "README.md").is_file():
        with library_errors(f"read the license in {card}"):
            origin["model_license"] = str((huggingface_hub.metadata_load(card) or {}).get("license", ""))
    return folder, origin


def is_untrained(folder: Path) -> bool:
    """Return whether a folder describes a model without holding its weights."""
    return (folder / "config.json").is_file() and not any(path.suffix in _WEIGHT_SUFFIXES for path in folder.rglob("*"))


def _refuse_outside_links(folder: Path) -> None:
    """A cloned repository can link to any local file, which the job would publish as a template or a vocabulary."""
    roots = [folder, folder.parents[1] / "blobs"] if folder.parent.name == "snapshots" else [folder]  # the hub's cache
    for path in (*folder.glob("[!.]*"), *folder.glob("[!.]*/*")):
        if not any(map(path.resolve().is_relative_to, roots)):
            raise UnsupportedModelError(
                f"{path} links to {path.resolve()}, outside the model's folder",
                remedy="remove the link, or replace it with a copy if the file may be published",
            )


def load(folder: Path, task: Task, labels: Sequence[str], seed: int, note: Note) -> Any:
    """Load a model in float32, with a head for the task. Whatever is random is the same on every machine.

    A classifier keeps its head if it already knows every name in `labels`, and otherwise gets a new one.

    Raises:
        UnsupportedModelError: The architecture does not support the task, or backbone weights are missing.
    """
    config = parse_config((folder / "config.json").read_bytes())
    model_class = architecture(task, config)
    _check_direction(config, task)
    new_head = not set(labels) <= set(config.id2label.values())
    if new_head:
        config.id2label = dict(enumerate(labels))
    if labels:
        config.label2id = {name: index for index, name in config.id2label.items()}
        config.problem_type = "single_label_classification"
        note(f"{'new' if new_head else 'existing'} classification head with {config.num_labels:,} classes")
    if is_untrained(folder):
        note(f"{folder} has no weights: training from scratch")
        config.dtype = torch.float32
        with library_errors("build the model"), seeded(seed):
            return model_class(config)

    with library_errors(f"load the weights in {folder}"), seeded(seed):
        model, info = model_class.from_pretrained(
            folder,
            config=config,
            dtype=torch.float32,
            use_safetensors=True,
            ignore_mismatched_sizes=True,
            output_loading_info=True,
        )
        if new_head:
            # A head for other classes may happen to have the right shape.
            output = [layer for layer in model.modules() if isinstance(layer, nn.Linear)][-1]
            nn.init.normal_(output.weight, std=0.02)
            if output.bias is not None:
                nn.init.zeros_(output.bias)
    fresh = {*info["missing_keys"], *(key[0] for key in info["mismatched_keys"])}
    backbone = f"{model.base_model_prefix}." if labels else ""
    lost = sorted(name for name in fresh if name.startswith(backbone) and ".pooler." not in name)
    if lost:
        raise UnsupportedModelError(f"{len(lost)} weights are missing or have the wrong shape, such as {lost[0]}")
    return model


def _check_direction(config: Any, task: Task) -> None:
    remedy = "choose another --model; to classify, name the column with --label"
    if config.is_encoder_decoder:
        raise UnsupportedModelError(
            f"{config.model_type} is an encoder-decoder model",
            expected=f"a decoder-only or encoder-only model for the task {task}",
            remedy="choose another --model, or write the loss yourself and call hydra_node.create_job",
        )
    is_encoder = type(config) in transformers.MODEL_FOR_MASKED_LM_MAPPING and not getattr(config, "is_decoder", False)
    if is_encoder and task is Task.CAUSAL_LM:
        raise UnsupportedModelError(
            f"{config.model_type} is an encoder model", expected=f"a decoder-only model for {task}", remedy=remedy
        )


def untie_head(model: Any) -> None:
    """Give a language model's output layer its own weights, so that it can be trained without the embeddings."""
    head = model.get_output_embeddings()
    head.weight = nn.Parameter(head.weight.detach().clone())
    model.config.tie_word_embeddings = False
