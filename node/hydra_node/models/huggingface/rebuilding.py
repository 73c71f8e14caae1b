"""Turn a job's trained tensors back into a folder that transformers loads, without any code or paths of the sponsor.

The whole model is never in memory. transformers and peft build a *skeleton*, a model whose weights take no space. It
shows that the tensors match the config, and which LoRA adapter belongs to which tensor. Each tensor is then read,
merged with its adapter and written.
"""

import math
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Self

import safetensors
import torch
from torch import Tensor

from hydra_node.compute import pretrained
from hydra_node.compute.engine import serialization
from hydra_node.errors import UnsupportedModelError
from hydra_node.models.huggingface import base_model, processor_files
from hydra_node.models.recipe import ADAPTER_FILE, ADAPTER_FOLDER, WEIGHTS_FILE, TransformersRecipe

_ADAPTER_NAME = "default"
_PEFT_PREFIX = "base_model.model."


def save_transformers(
    recipe: TransformersRecipe, files: dict[str, bytes], tensors: Path, folder: Path, *, is_own: bool = False
) -> None:
    """Write a model, with any adapters merged, and its tokenizer or image processor.

    The weights are written in float32 whatever the base model's type, because what a short job has changed is often
    smaller than the gap between two numbers of 16 bits. The adapters are also written alone, in peft's format.

    Args:
        recipe: The job's task and adapters.
        files: The config and the processor's files, by name.
        tensors: A safetensors file with the parameters and buffers of the module that the sponsor traced.
        folder: An existing folder.
        is_own: Whether this machine planned the job. Otherwise no file is trusted, and the call belongs in a sandbox.

    Raises:
        UnsupportedModelError: The config is invalid or does not match the tensors.
    """
    if "config.json" not in files:
        raise UnsupportedModelError("the job's program has no config.json")
    config = pretrained.parse_config(files["config.json"])
    with pretrained.translate_library_errors("save the model"), torch.no_grad():
        model = _Model.build(recipe, config, tensors)
        if recipe.lora:
            model.add_adapters()
        if recipe.has_adapter:
            model.save_adapters(folder / ADAPTER_FOLDER)
        model.save(folder)
        if model.skeleton.can_generate():
            model.skeleton.generation_config.save_pretrained(folder)
    for file in folder.glob("generation_config.json"):  # derived from the sponsor's config
        files.setdefault(file.name, file.read_bytes())
    with pretrained.translate_library_errors("save the tokenizer or image processor"):
        processor_files.write(files, folder, is_own=is_own)


@dataclass
class _Model:
    """A transformers model whose weights stay in a file until they are asked for.

    Attributes:
        recipe: The job's task and adapters.
        file: The tensors of the traced module.
        stored_names: The name in `file` of each tensor. Elsewhere, names are those of the model without adapters.
        skeleton: The model, with placeholders for its weights.
        placeholders: The model's tensors that a checkpoint holds. Tied ones appear once.
        adapted: peft's wrapper of the skeleton, once there is one.
    """

    recipe: TransformersRecipe
    file: Path
    stored_names: Mapping[str, str]
    skeleton: Any
    placeholders: Mapping[str, Tensor]
    adapted: Any = None

    @classmethod
    def build(cls, recipe: TransformersRecipe, config: Any, file: Path) -> Self:
        """Build the skeleton. Raises UnsupportedModelError unless `file` has all of its tensors in the right shapes."""
        with safetensors.safe_open(file, "pt") as opened:
            names = opened.keys()
            shapes = {name: opened.get_slice(name).get_shape() for name in names}
        stored_names = {name: name for name in shapes}
        if recipe.lora:
            stored_names = {base_model.name_without_adapters(name): name for name in shapes if ".lora_" not in name}
        # Each repeats one number. They differ, because transformers would tie equal weights if the config said so.
        empty = {
            name: torch.tensor(float(number)).expand(shapes[stored])
            for number, (name, stored) in enumerate(stored_names.items())
        }
        size = sum(map(math.prod, shapes.values()))
        skeleton = pretrained.build_model(base_model.architecture(recipe.task, config), config, empty, size)
        state = skeleton.state_dict(keep_vars=True)
        placeholders = {name: tensor for name, tensor in state.items() if name in stored_names}
        placeholders |= dict(skeleton.named_parameters())
        return cls(recipe, file, stored_names, skeleton, placeholders)

    def add_adapters(self) -> None:
        """Add the trained adapters to the skeleton."""
        self.adapted = base_model.select_trainable(self.skeleton, self.recipe)
        for name, adapter in self.adapted.named_parameters():
            if ".lora_" in name:
                adapter.copy_(self._read(name))

    def save(self, folder: Path) -> None:
        """Write the config and the merged weights, as `save_pretrained` would."""
        config = self.skeleton.config
        config.architectures = [type(self.skeleton).__name__]
        for part in filter(None, (config, *(getattr(config, name) for name in config.sub_configs))):
            part.dtype = torch.float32
        config.save_pretrained(folder)

        templates = {}
        for name, placeholder in self.placeholders.items():
            dtype = torch.float32 if placeholder.is_floating_point() else placeholder.dtype
            templates[name] = placeholder.to("meta", dtype)
        _write_tensors(folder / WEIGHTS_FILE, templates, self._merged)

    def save_adapters(self, folder: Path) -> None:
        """Write all that was trained into a new folder, in float32, for `peft.PeftModel.from_pretrained`."""
        settings = self.adapted.peft_config[_ADAPTER_NAME]
        tensors = {
            name.removeprefix(_PEFT_PREFIX).replace(f".{_ADAPTER_NAME}.", "."): adapter
            for name, adapter in self.adapted.named_parameters()
            if f".{_ADAPTER_NAME}." in name
        }
        head = {name.rpartition(".")[0] for name, each in self.placeholders.items() if each.requires_grad}
        settings.modules_to_save = sorted(head) or None
        tensors |= {name: self._merged(name) for name in self.placeholders if name.rpartition(".")[0] in head}
        if self.recipe.trained_tokens:
            # If the output layer is tied, this is the embedding, from which peft ties it again.
            name = next(name for name, each in self.placeholders.items() if self._has_trained_rows(each))
            layer = name.removesuffix(".weight")
            tokens = list(self.recipe.trained_tokens)
            settings.trainable_token_indices = {layer: tokens}
            tensors[f"{layer}.token_adapter.trainable_tokens_delta"] = self._merged(name)[tokens]  # not differences
        settings.inference_mode = True
        settings.base_model_name_or_path = None
        settings.save_pretrained(folder)
        prefixed = {_PEFT_PREFIX + name: tensor for name, tensor in tensors.items()}
        _write_tensors(folder / ADAPTER_FILE, prefixed, prefixed.__getitem__)

    def _merged(self, name: str) -> Tensor:
        """Return a tensor with what its adapter learned. A regression's output layer gets the unit of the label."""
        tensor = self._read(self.stored_names[name])
        if self._has_trained_rows(self.placeholders[name]):
            tokens = torch.tensor(self.recipe.trained_tokens)
            return tensor.float().index_add_(0, tokens, self.skeleton.get_output_embeddings().change)
        layer = self.skeleton.get_submodule(name.rpartition(".")[0])
        if name.endswith(".weight") and hasattr(layer, "get_delta_weight"):
            return tensor.float().add_(layer.get_delta_weight(_ADAPTER_NAME))
        if self.recipe.output_scaling and layer is base_model.output_layer(self.skeleton):
            factor, offset = self.recipe.output_scaling
            return tensor.float() * factor + (offset if name.endswith(".bias") else 0)
        return tensor

    def _has_trained_rows(self, placeholder: Tensor) -> bool:
        if not (self.recipe.lora and self.recipe.trained_tokens):
            return False
        return placeholder is self.skeleton.get_output_embeddings().weight

    def _read(self, stored_name: str) -> Tensor:
        # The file is opened each time, because whatever was read stays resident for as long as it is mapped.
        with safetensors.safe_open(self.file, "pt") as opened:
            tensor: Tensor = opened.get_tensor(stored_name)
            return tensor


def _write_tensors(path: Path, templates: Mapping[str, Tensor], read: Callable[[str], Tensor]) -> None:
    """Write a safetensors file, reading one tensor at a time and converting it to the type of its template."""
    layouts = {
        name: serialization.TensorHeader(str(each.dtype).removeprefix("torch."), each.itemsize, tuple(each.shape))
        for name, each in templates.items()
    }
    header, order = serialization.file_header(layouts, {"format": "pt"})
    with path.open("wb") as file:
        file.write(header)
        for name in order:
            file.write(read(name).detach().to(templates[name].dtype).reshape(-1).view(torch.uint8).numpy().data)
