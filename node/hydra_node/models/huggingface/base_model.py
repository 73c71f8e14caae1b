"""Download and load a pretrained transformers model for a task, and choose which of its weights a job trains."""

import copy
import math
import re
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import Any, cast

import huggingface_hub
import safetensors
import torch
import transformers
from huggingface_hub.errors import HfHubHTTPError, LocalEntryNotFoundError
from torch import nn
from transformers.pytorch_utils import Conv1D

from hydra_node.compute.exact.seeding import seeded
from hydra_node.compute.pretrained import build_on_meta_device, parse_config, translate_library_errors
from hydra_node.datasets.errors import SUPPORTED_TASKS
from hydra_node.errors import UnsupportedModelError
from hydra_node.events import report_stage
from hydra_node.models.huggingface import classification_head, mapped_weights, trainable_tokens
from hydra_node.models.options import ANOTHER_MODEL, Note
from hydra_node.models.recipe import Task, TransformersRecipe
from hydra_node.system.hub_timeouts import limit_hub_timeouts

_HUB_SETTINGS = ("*.json", "*.txt", "*.jinja", "*.model", "*.codes", "README.md")
_HUB_WEIGHTS = "model*.safetensors"
_WEIGHT_SUFFIXES = {".safetensors", ".bin", ".pt", ".pth", ".ckpt", ".h5", ".msgpack", ".gguf", ".onnx"}
_SHARED_BLOB = re.compile(r"[0-9a-f]{64}")
SPEECH_TYPES = {"wav2vec2-bert": "w2v-BERT", "whisper": "Whisper"}
"""The names of the architectures that Hydra trains to transcribe, by their `model_type`."""
DEFAULT_LORA_RANK = 8
SPEECH_LORA_RANK = 16
"""The default LoRA rank for Whisper. It exceeds that of other models, since a new language is much to learn."""
SMALL_MODEL = 5_000_000
"""The number of parameters up to which a job trains all weights by default, instead of LoRA adapters.

The whole gradient of so small a model is cheap to send between trainers.
"""
MAX_WIDENED_BYTES = 1 << 29
"""The largest checkpoint that is converted to float32 on loading. A larger one stays in 16 bits, mapped from disk."""
MAX_RESIDENT_BYTES = 1 << 31
"""The largest checkpoint of a language model that stays in memory once it has been read; see `mapped_weights`."""
_MAX_WRITING_BYTES = 1 << 31
_LARGE_MODEL = 10**9  # parameters, beyond which nearly all models are published in 16 bits
_HALF_TYPES = {"BF16": torch.bfloat16, "F16": torch.float16}


def locate(
    source: str, note: Note, *, allow_untrained: bool = False, with_weights: bool = True
) -> tuple[Path, dict[str, str]]:
    """Find or download a transformers model, and check that its folder is safe to load.

    Args:
        source: A folder, or a Hugging Face Hub name with an optional `@revision`, which is downloaded.
        note: Receives progress messages.
        allow_untrained: Whether to accept a local folder that has a config and no weights in any format.
        with_weights: Whether to download the weights too. Otherwise `has_weights` tells whether they are there.

    Returns:
        The model's folder, and where it comes from: its "model" name and, if known, "revision" and "model_license".

    Raises:
        UnsupportedModelError: The model does not exist, has no safetensors weights, or links to files elsewhere.
    """
    folder = Path(source).expanduser()
    if folder.exists():
        _refuse_outside_links(folder.resolve())
        origin = {"model": folder.resolve().name}
        if allow_untrained and is_untrained(folder):
            return folder, origin
    else:
        name, _, revision = source.partition("@")
        note(f"fetching {source} from the Hugging Face Hub")
        report_stage(f"downloading {source}")
        folder = _download(name, revision, ["config.json"])
        if (folder / "config.json").is_file():
            read_config(folder)  # which may refuse the model, and spare the sponsor gigabytes of weights
        folder = _download(name, revision, [*_HUB_SETTINGS, _HUB_WEIGHTS] if with_weights else _HUB_SETTINGS)
        origin = {"model": name, "revision": folder.name}
    if (folder / "adapter_config.json").exists():
        raise UnsupportedModelError(f"{source} is an adapter", remedy="merge it with peft's merge_and_unload() first")
    needs_weights = with_weights or not is_published(origin)
    if not (folder / "config.json").is_file() or (needs_weights and not any(folder.glob("*.safetensors"))):
        raise UnsupportedModelError(
            f"{source} is not a transformers model in safetensors format",
            expected="a folder with config.json and model.safetensors (pickled weights can run code)",
            remedy="load it with from_pretrained() if you trust it, and pass the output of save_pretrained()",
        )
    card = folder / "README.md"
    if card.is_file():
        with translate_library_errors(f"read the license in {card}"):
            origin["model_license"] = _license_in(huggingface_hub.metadata_load(card) or {})
    return folder, origin


def is_published(origin: Mapping[str, str]) -> bool:
    """Return whether a model comes from the Hugging Face Hub, given its `origin` from `locate`."""
    return "revision" in origin


def has_weights(folder: Path) -> bool:
    """Return whether a model's folder holds all of its safetensors files."""
    return all(path.is_file() for path in mapped_weights.checkpoint_files(folder))


def checkpoint_bytes(folder: Path) -> int:
    """Return the size of the safetensors files in a model's folder."""
    return sum(path.stat().st_size for path in folder.glob(_HUB_WEIGHTS))


def writes_examples(folder: Path) -> bool:
    """Return whether a language model is small enough to write examples unasked. An 8B model takes a CPU an hour."""
    return checkpoint_bytes(folder) <= _MAX_WRITING_BYTES


def published_dtype(folder: Path, model: Any) -> torch.dtype:
    """Return the type of most of a model's weights. If the `folder` lacks those, the `model`'s config decides."""
    if has_weights(folder):
        return _checkpoint_dtype(folder)
    stated = read_config(folder).dtype
    if stated in (torch.float32, *_HALF_TYPES.values()):
        return cast(torch.dtype, stated)
    return torch.bfloat16 if model.num_parameters() > _LARGE_MODEL else torch.float32


def _license_in(header: dict[str, Any]) -> str:
    """Return the license that the header of a model's card states, or "" if it states none."""
    # An export whose data has conditions of its own has the license "other".
    stated = header.get("base_model_license") or header.get("license") or ""
    if stated == "other":
        stated = header.get("license_name") or stated
    return " AND ".join(map(str, stated)) if isinstance(stated, list) else str(stated)


def _download(name: str, revision: str, patterns: Sequence[str]) -> Path:
    source = f"{name}@{revision}" if revision else name
    remedy = "check the name (OWNER/NAME) and the connection; a gated model needs: hf auth login"
    limit_hub_timeouts()
    with translate_library_errors(f"find {source!r} as a folder or on the Hugging Face Hub", remedy):
        try:
            return Path(
                huggingface_hub.snapshot_download(
                    name, revision=revision or None, allow_patterns=list(patterns), ignore_patterns=["*/*"]
                )
            )
        except LocalEntryNotFoundError as error:  # as in the field, where an organizer has never named this model
            if isinstance(error.__cause__, HfHubHTTPError):  # the Hub has answered, such as that it lacks the revision
                raise
            raise UnsupportedModelError(
                f"this computer does not have the model {source!r}, and cannot reach the Hugging Face Hub",
                remedy="connect it to the internet, and try again; a model is downloaded only once",
            ) from error


def is_untrained(folder: Path) -> bool:
    """Return whether a model's folder has a config but no weights, so that the model trains from scratch."""
    return (folder / "config.json").is_file() and not any(path.suffix in _WEIGHT_SUFFIXES for path in folder.rglob("*"))


def _checkpoint_dtype(folder: Path) -> torch.dtype:
    """Return the type of most weights in a model's files, which its config may omit or misstate. Default: float32."""
    elements = Counter({torch.float32: 0})
    with translate_library_errors(f"read the weights in {folder}"):
        for _, stored in _stored_tensors(folder):
            elements[_HALF_TYPES.get(stored.get_dtype(), torch.float32)] += math.prod(stored.get_shape())
    return max(elements, key=elements.__getitem__)


def _stored_tensors(folder: Path) -> Iterator[tuple[str, Any]]:
    """Yield the name of each tensor of a checkpoint, and a slice from which its type and elements can be read."""
    for path in sorted(folder.glob(_HUB_WEIGHTS)):
        with safetensors.safe_open(path, "pt") as file:
            yield from ((name, file.get_slice(name)) for name in file.keys())  # noqa: SIM118  # it is no mapping


def _refuse_outside_links(folder: Path) -> None:
    """Raise UnsupportedModelError if a file in a model's folder is a link to somewhere else.

    A cloned repository can link to any local file, which the job would publish as a template or a vocabulary.
    """
    for path in (*folder.glob("[!.]*"), *folder.glob("[!.]*/*")):
        if not (path.resolve().is_relative_to(folder) or _is_blob_of(folder, path.resolve())):
            raise UnsupportedModelError(
                f"{path} links to {path.resolve()}, outside the model's folder",
                remedy="remove the link, or replace it with a copy if the file may be published",
            )


def _is_blob_of(folder: Path, file: Path) -> bool:
    """Return whether `folder` is a snapshot in the cache of huggingface_hub, and `file` is a download in that cache.

    CACHE/REPOSITORY/snapshots/REVISION links into CACHE/REPOSITORY/blobs, which may link on to CACHE/blobs/HA/HASH.
    """
    if folder.parent.name != "snapshots":
        return False
    repository = folder.parents[1]
    is_shared = file.parent == repository.parent / "blobs" / file.name[:2] and _SHARED_BLOB.fullmatch(file.name)
    return bool(is_shared) or file.is_relative_to(repository / "blobs")


def read_config(folder: Path) -> Any:
    """Return the transformers config of the model in `folder`.

    Raises:
        UnsupportedModelError: The config is invalid, or Hydra cannot train such a model, such as a mixture of experts.
    """
    config = parse_config((folder / "config.json").read_bytes())
    speech_models = (
        transformers.MODEL_FOR_SPEECH_SEQ_2_SEQ_MAPPING,
        transformers.MODEL_FOR_CTC_MAPPING,
        transformers.MODEL_FOR_AUDIO_CLASSIFICATION_MAPPING,
        transformers.MODEL_FOR_TEXT_TO_WAVEFORM_MAPPING,
    )
    if config.model_type not in SPEECH_TYPES and any(type(config) in models for models in speech_models):
        raise UnsupportedModelError(
            f"{config.model_type} is a speech model other than w2v-BERT and Whisper, which Hydra does not support",
            expected=f"a model for {SUPPORTED_TASKS}",
            remedy=ANOTHER_MODEL,
        )
    if config.model_type != "whisper" and config.is_encoder_decoder:
        raise UnsupportedModelError(
            f"{config.model_type} is an encoder-decoder model other than Whisper, which Hydra does not support",
            expected=f"a model for {SUPPORTED_TASKS}",
            remedy="choose another --model: a decoder-only language model can learn from the same pairs of texts",
        )
    if _has_experts(config):
        raise UnsupportedModelError(
            f"{config.model_type} is a mixture of experts, which Hydra does not support",
            expected="a dense model, in which every token passes through the same layers",
            remedy=ANOTHER_MODEL,
        )
    return config


def _has_experts(config: Any) -> bool:
    """Return whether a model is a mixture of experts. The layers decide, as some dense configs count experts too."""
    if "expert" not in config.to_json_string(use_diff=False) or type(config) not in transformers.MODEL_MAPPING:
        return False
    with translate_library_errors("build the model"):
        model = build_on_meta_device(transformers.AutoModel.from_config, copy.deepcopy(config))
    return any(name.endswith(".experts") or "Experts" in type(layer).__name__ for name, layer in model.named_modules())


def architecture(task: Task, config: Any) -> Any:
    """Return the transformers model class that a `config` has for a `task`. Raises UnsupportedModelError if it has
    none.
    """
    if type(config) not in _classes(task):
        is_multimodal = type(config) in transformers.MODEL_FOR_IMAGE_TEXT_TO_TEXT_MAPPING
        kind = " are vision-language models, and" if is_multimodal else ""
        other_tasks = [each for each in Task if type(config) in _classes(each)]
        raise UnsupportedModelError(
            f"{config.model_type} models{kind} do not support the task {task}",
            expected=f"data for {' or '.join(other_tasks)}" if other_tasks else "",
            remedy=ANOTHER_MODEL,
        )
    found = _classes(task)[type(config)]
    if isinstance(found, tuple):
        return found[0]
    return found


def _classes(task: Task) -> Any:
    return getattr(transformers, f"MODEL_FOR_{task.traits.model_kind}_MAPPING")


def load(folder: Path, task: Task, labels: Sequence[str], seed: int, note: Note) -> Any:
    """Load a transformers model for a task. Any new weights are initialized from `seed`, alike on every machine.

    The model is in float32, unless its checkpoint is large and has 16 bits. No stored weight is rounded.

    Args:
        folder: The model's files. Without weights, the whole model is initialized at random.
        task: What the model will learn.
        labels: A classifier's classes; see `classification_head.plan_outputs`. If empty, the model keeps its own.
        seed: The job's seed.
        note: Receives messages for the sponsor.

    Raises:
        UnsupportedModelError: The architecture does not support the task, or backbone weights are missing.
    """
    report_stage("loading the model")
    model_class, config, head = _configure(folder, task, labels, note)
    if is_untrained(folder):
        config.dtype = torch.float32
        with translate_library_errors("build the model"), seeded(seed):
            return model_class(config)

    size = checkpoint_bytes(folder)
    dtype = _checkpoint_dtype(folder) if size > MAX_WIDENED_BYTES else torch.float32
    with translate_library_errors(f"load the weights in {folder}"), seeded(seed):
        from_pretrained = partial(
            model_class.from_pretrained,
            config=config,
            dtype=dtype,
            ignore_mismatched_sizes=True,
            output_loading_info=True,
        )
        if size > MAX_RESIDENT_BYTES and task.traits.model_kind == "CAUSAL_LM":
            model, info = from_pretrained(None, state_dict=mapped_weights.map_checkpoint(folder))
            _load_generation_config(model, folder)
        else:
            model, info = from_pretrained(folder, use_safetensors=True)
        if dtype is not torch.float32:
            _restore_other_types(model, folder, dtype)
        if not head.is_unchanged:
            # An output layer for other classes may happen to have the right shape.
            output = output_layer(model)
            nn.init.normal_(output.weight, std=0.02)
            if output.bias is not None:
                nn.init.zeros_(output.bias)
    # transformers initializes missing weights at random and only warns. That is intended for a classification head
    # alone.
    fresh = {*info["missing_keys"], *(key[0] for key in info["mismatched_keys"])}
    backbone = f"{model.base_model_prefix}." if labels else ""
    lost = sorted(name for name in fresh if name.startswith(backbone) and ".pooler." not in name)
    if lost:
        raise UnsupportedModelError(f"{len(lost)} weights are missing or have the wrong shape, such as {lost[0]}")
    return model


def load_shapes(folder: Path, task: Task, labels: Sequence[str], note: Note) -> Any:
    """Build the model that `load` would return on torch's meta device, from its config alone. See `placeholders`."""
    model_class, config, _ = _configure(folder, task, labels, note)
    with translate_library_errors("build the model"):
        model = build_on_meta_device(model_class, config)
        _load_generation_config(model, folder)
    return model


def _configure(
    folder: Path, task: Task, labels: Sequence[str], note: Note
) -> tuple[Any, Any, classification_head.ClassifierOutputs]:
    """Return the class and the config of a model for a task, and what becomes of its classification head."""
    config = read_config(folder)
    head = classification_head.plan_outputs(config, task, labels)
    _check_direction(config, task)
    model_class = architecture(task, config)
    if model_class.config_class is config.sub_configs.get("text_config"):  # as the Auto classes do
        note(f"only the language model of {config.model_type} is trained and exported")
        config = config.get_text_config()
    if labels:
        config.id2label = dict(enumerate(head.outputs))
        config.label2id = {name: index for index, name in config.id2label.items()}
        config.problem_type = task.traits.problem_type
        note(head.describe())
    return model_class, config, head


def _load_generation_config(model: Any, folder: Path) -> None:
    if model.can_generate() and (folder / "generation_config.json").is_file():
        model.generation_config = transformers.GenerationConfig.from_pretrained(folder)


def _restore_other_types(model: nn.Module, folder: Path, dtype: torch.dtype) -> None:
    """Undo the rounding of the tensors that a checkpoint keeps in another type than most, such as norms in float32."""
    loaded = model.state_dict(keep_vars=True)
    for stored_name, stored in _stored_tensors(folder):
        if _HALF_TYPES.get(stored.get_dtype()) is dtype or "F" not in stored.get_dtype():
            continue
        exact = stored[...].float()
        # transformers renames tensors as it loads them, so find the one whose name ends most like the stored one.
        rounded = [name for name, each in loaded.items() if each.shape == exact.shape and each.equal(exact.to(each))]
        if rounded:
            loaded[max(rounded, key=partial(_common_ending, stored_name))].data = exact


def _common_ending(first: str, second: str) -> int:
    return max(length for length in range(len(first) + 1) if second.endswith(first[len(first) - length :]))


def _check_direction(config: Any, task: Task) -> None:
    """Raise UnsupportedModelError if the model cannot do the task at all, such as an encoder that should write text."""
    remedy = "choose another --model; to classify, name the column with --label"
    if config.model_type in SPEECH_TYPES and task is not Task.TRANSCRIPTION:
        what = f"{SPEECH_TYPES[config.model_type]} can only learn to transcribe"
        raise UnsupportedModelError(what, expected="recordings with transcripts", remedy=ANOTHER_MODEL)
    if config.model_type not in SPEECH_TYPES and task is Task.TRANSCRIPTION:
        what = f"{config.model_type} models cannot transcribe speech"
        raise UnsupportedModelError(what, remedy="omit --model, or name a w2v-BERT or Whisper model")
    is_encoder = type(config) in transformers.MODEL_FOR_MASKED_LM_MAPPING and not getattr(config, "is_decoder", False)
    if is_encoder and task.traits.model_kind == "CAUSAL_LM":
        raise UnsupportedModelError(
            f"{config.model_type} is an encoder model", expected="a model that generates text", remedy=remedy
        )


def output_layer(model: Any) -> Any:
    """Return the linear layer that computes a classifier's logits."""
    return [layer for layer in model.modules() if isinstance(layer, nn.Linear)][-1]


def scale_output(model: Any, factor: float, offset: float) -> None:
    """Change a model's output layer so that each output y becomes `factor * y + offset`. An offset needs a bias."""
    layer = output_layer(model)
    layer.weight.data = layer.weight.data.float() * factor
    if layer.bias is not None:
        layer.bias.data = layer.bias.data.float() * factor + offset


def choose_lora_rank(model: Any) -> int:
    """Return the default LoRA rank for a pretrained model, or 0 (no LoRA) if it is small or mostly convolutional."""

    def weights_in(*kinds: type[nn.Module]) -> int:
        layers = [layer for layer in backbone_of(model).modules() if isinstance(layer, kinds)]
        return sum(each.numel() for layer in layers for each in layer.parameters())

    if model.num_parameters() <= SMALL_MODEL or weights_in(nn.Linear, Conv1D) <= weights_in(nn.Conv2d):
        return 0
    return SPEECH_LORA_RANK if model.config.model_type == "whisper" else DEFAULT_LORA_RANK


def backbone_of(model: Any) -> Any:
    """Return the part of a transformers model before its classification head or language-modeling head."""
    # CLIP's and SigLIP's classifiers name themselves as their `base_model`.
    if model.base_model is model:
        return getattr(model, "vision_model", model)
    return model.base_model


def backbone_parameters(model: Any) -> set[nn.Parameter]:
    """Return a model's parameters, with any adapters, except those of its pooler and its classification or output
    layers.
    """
    return {each for name, each in backbone_of(model).named_parameters() if not name.startswith("pooler.")}


def freeze_hidden_head(model: Any) -> None:
    """Freeze the layers of a classification head that lie between the backbone and the already fitted output layer.

    The fitted weights are large, and amplify every change to these layers so much that a few steps would undo the fit.
    """
    kept = backbone_parameters(model) | set(output_layer(model).parameters())
    for parameter in set(model.parameters()) - kept:
        parameter.requires_grad_(False)


def select_trainable(model: Any, recipe: TransformersRecipe) -> Any:
    """Freeze the weights that a job does not train, add any LoRA adapters, and return the model to train.

    LoRA (Hu et al. 2021, arXiv 2106.09685) adapts every linear layer of the backbone with alpha = 2 * rank. A
    classification head, including its pooler, is trained too. Whatever is trained becomes float32.

    Args:
        model: A transformers model, which is modified in place.
        recipe: The sponsor's choice of LoRA, only the classification head, or all weights.

    Raises:
        UnsupportedModelError: The model has no layer that LoRA can adapt.
    """
    backbone = backbone_parameters(model)
    head = [each for each in model.parameters() if each not in backbone]
    if recipe.lora:
        if recipe.task.generates:
            head = []
        model = _add_lora(model, backbone, recipe.lora)
        if recipe.trained_tokens:
            with translate_library_errors("train the special tokens", "pass --lora 0"):
                trainable_tokens.make_trainable(model, recipe.trained_tokens)
    elif recipe.head_only:
        model.requires_grad_(False)
    for parameter in head:
        parameter.requires_grad_(True)
    for parameter in model.parameters():
        # torch's convolutions refuse a 16-bit bias beside float32 activations.
        if parameter.requires_grad or parameter.dim() < 2:
            parameter.data = parameter.data.to(torch.float32, copy=mapped_weights.is_mapped(parameter))
    return model


def name_without_adapters(name: str) -> str:
    """Return the name that a tensor of a LoRA model had before `select_trainable`."""
    return name.removeprefix("base_model.model.").replace(".base_layer.", ".")


def _add_lora(model: Any, backbone: set[nn.Parameter], rank: int) -> nn.Module:
    import peft  # takes seconds

    output = model.get_output_embeddings()  # may be tied to the backbone's embeddings
    used = set(getattr(model.base_model, "language_model", model).modules())  # a text reaches no vision tower
    layers = {
        name: layer
        for name, layer in model.named_modules()
        if layer in used and _takes_adapter(model, name, layer) and layer.weight in backbone and layer is not output
    }
    if not layers:
        raise UnsupportedModelError("the model has no linear layers for LoRA", remedy="pass --lora 0 or --head-only")
    transposed = any(isinstance(layer, Conv1D) for layer in layers.values())
    with translate_library_errors("add LoRA adapters", "pass --lora 0 or --head-only"):
        settings = peft.LoraConfig(r=rank, lora_alpha=2 * rank, target_modules=list(layers), fan_in_fan_out=transposed)
        adapted: nn.Module = peft.get_peft_model(model, settings)
    return adapted


def _takes_adapter(model: Any, name: str, layer: nn.Module) -> bool:
    """Return whether a layer is linear, and is always called. Code that only reads its weight would skip an adapter."""
    owner_name, _, role = name.rpartition(".")
    owner = model.get_submodule(owner_name)
    # The fused kernels of state-space layers read these weights, and peft refuses some of them for that reason.
    is_state_space = hasattr(owner, "A_log") and hasattr(owner, "D")
    if (is_state_space or isinstance(owner, nn.MultiheadAttention)) and role in ("dt_proj", "out_proj"):
        return False
    return isinstance(layer, nn.Linear | Conv1D)
