"""Turn a job's trained tensors back into a folder that transformers loads, without any code or paths of the sponsor.

The whole model is never in memory. transformers and peft build a *skeleton*, a model whose weights take no space. It
shows that the tensors match the config, and which LoRA adapter belongs to which tensor. Each tensor is then read,
merged with its adapter and written, a slab of rows at a time.
"""

import math
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Self

import numpy as np
import torch
from torch import Tensor

from hydra_node.compute import pretrained
from hydra_node.compute.engine import serialization
from hydra_node.compute.exact.weights import Encoding, Frozen, encoding_of, release, widen_range
from hydra_node.errors import UnsupportedModelError
from hydra_node.events import with_progress
from hydra_node.models.huggingface import base_model, processor_files
from hydra_node.models.recipe import ADAPTER_FILE, ADAPTER_FOLDER, WEIGHTS_FILE, TransformersRecipe

_ADAPTER_NAME = "default"
_PEFT_PREFIX = "base_model.model."
_SLAB = 1 << 18  # elements, which stay in the processor's cache from reading to writing
_DROPPED_BITS = {torch.bfloat16: 16, torch.float16: 13}  # of a float32


def save_transformers(
    recipe: TransformersRecipe,
    files: dict[str, bytes],
    tensors: Mapping[str, Frozen],
    folder: Path,
    *,
    is_own: bool = False,
) -> None:
    """Write a model, with any adapters merged, and its tokenizer or image processor.

    A language model with merged adapters is written in 16 bits, and any other model in float32. The adapters are also
    written alone and exactly, in peft's format.

    Args:
        recipe: The job's task and adapters.
        files: The config and the processor's files, by name.
        tensors: The parameters and buffers of the module that the sponsor traced, as the job stores them.
        folder: An existing folder.
        is_own: Whether this machine planned the job. Otherwise no file is trusted, and the call belongs in a sandbox.

    Raises:
        UnsupportedModelError: The config is invalid or does not match the tensors.
    """
    if "config.json" not in files:
        raise UnsupportedModelError("the job's program has no config.json")
    config = pretrained.parse_config(files["config.json"])
    dtype = _exported_dtype(recipe, config, tensors)
    with pretrained.translate_library_errors("save the model"), torch.no_grad():
        model = _Model.build(recipe, config, tensors)
        if recipe.lora:
            model.add_adapters()
        if recipe.has_adapter:
            model.save_adapters(folder / ADAPTER_FOLDER)
        model.save(folder, dtype)
        if model.skeleton.can_generate():
            model.skeleton.generation_config.save_pretrained(folder)
    for file in folder.glob("generation_config.json"):  # derived from the sponsor's config
        files.setdefault(file.name, file.read_bytes())
    with pretrained.translate_library_errors("save the tokenizer or image processor"):
        processor_files.write(files, folder, is_own=is_own)


def _exported_dtype(recipe: TransformersRecipe, config: Any, tensors: Mapping[str, Frozen]) -> torch.dtype:
    if not recipe.merges_into_16_bits:
        return torch.float32
    was_float16 = config.dtype is torch.float16 or Encoding.FLOAT16 in map(encoding_of, tensors.values())
    return torch.float16 if was_float16 else torch.bfloat16


@dataclass
class _Model:
    """A transformers model whose weights stay as they are stored until they are asked for.

    Attributes:
        recipe: The job's task and adapters.
        tensors: The tensors of the traced module.
        stored_names: The name in `tensors` of each tensor. Elsewhere, names are those of the model without adapters.
        skeleton: The model, with placeholders for its weights.
        placeholders: The model's tensors that a checkpoint holds. Tied ones appear once.
        adapted: peft's wrapper of the skeleton, once there is one.
    """

    recipe: TransformersRecipe
    tensors: Mapping[str, Frozen]
    stored_names: Mapping[str, str]
    skeleton: Any
    placeholders: Mapping[str, Tensor]
    adapted: Any = None

    @classmethod
    def build(cls, recipe: TransformersRecipe, config: Any, tensors: Mapping[str, Frozen]) -> Self:
        """Build the skeleton. Raises UnsupportedModelError unless it finds all its `tensors` in the right shapes."""
        shapes = {name: tensor.shape for name, tensor in tensors.items()}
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
        return cls(recipe, tensors, stored_names, skeleton, placeholders)

    def add_adapters(self) -> None:
        """Add the trained adapters to the skeleton."""
        self.adapted = base_model.select_trainable(self.skeleton, self.recipe)
        for name, adapter in self.adapted.named_parameters():
            if ".lora_" in name:
                adapter.copy_(_read(self.tensors[name]).view(self.tensors[name].shape))

    def save(self, folder: Path, dtype: torch.dtype) -> None:
        """Write the config and the merged weights, as `save_pretrained` would for a model of this type."""
        config = self.skeleton.config
        config.architectures = [type(self.skeleton).__name__]
        for part in filter(None, (config, *(getattr(config, name) for name in config.sub_configs))):
            part.dtype = dtype
        config.save_pretrained(folder)

        templates = {
            name: placeholder.to("meta", dtype if placeholder.is_floating_point() else placeholder.dtype)
            for name, placeholder in self.placeholders.items()
        }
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
        for name, placeholder in self.placeholders.items():
            if name.rpartition(".")[0] in head:
                tensors[name] = torch.cat([*self._merged(name)]).view(placeholder.shape)
        if self.recipe.trained_tokens:
            # If the output layer is tied, this is the embedding, from which peft ties it again.
            name = next(name for name, each in self.placeholders.items() if self._has_trained_rows(each))
            layer = name.removesuffix(".weight")
            tokens = list(self.recipe.trained_tokens)
            settings.trainable_token_indices = {layer: tokens}
            rows = torch.cat([_read(self.tensors[self.stored_names[name]], token, token + 1) for token in tokens])
            rows += self.skeleton.get_output_embeddings().change
            tensors[f"{layer}.token_adapter.trainable_tokens_delta"] = rows  # not differences
        settings.inference_mode = True
        settings.base_model_name_or_path = None
        settings.save_pretrained(folder)
        prefixed = {_PEFT_PREFIX + name: tensor for name, tensor in tensors.items()}
        _write_tensors(folder / ADAPTER_FILE, prefixed, lambda name: [prefixed[name]])

    def _merged(self, name: str) -> Iterator[Tensor]:
        """Yield slabs of a tensor's rows with what its adapter learned, as matrices."""
        stored = self.tensors[self.stored_names[name]]
        merge = self._merger(name)
        height = max(1, _SLAB // math.prod(stored.shape[1:]))
        for first in range(0, math.prod(stored.shape[:1]), height):
            yield merge(_read(stored, first, first + height), first)
        release(stored)

    def _merger(self, name: str) -> Callable[[Tensor, int], Tensor]:
        """Return what gives some of a tensor's rows their trained values, given the index of the first of them."""
        layer = self.skeleton.get_submodule(name.rpartition(".")[0])
        if self._has_trained_rows(self.placeholders[name]):
            tokens, change = torch.tensor(self.recipe.trained_tokens), self.skeleton.get_output_embeddings().change

            def add_to_tokens(rows: Tensor, first: int) -> Tensor:
                is_here = (first <= tokens) & (tokens < first + len(rows))
                return rows.index_add_(0, tokens[is_here] - first, change[is_here])

            return add_to_tokens
        if name.endswith(".weight") and hasattr(layer, "get_delta_weight"):
            delta = layer.get_delta_weight(_ADAPTER_NAME)
            return lambda rows, first: rows.add_(delta[first : first + len(rows)])
        if self.recipe.output_scaling and layer is base_model.output_layer(self.skeleton):
            factor, offset = self.recipe.output_scaling  # which give a regression's output the unit of the label
            return lambda rows, _: rows * factor + (offset if name.endswith(".bias") else 0)
        return lambda rows, _: rows

    def _has_trained_rows(self, placeholder: Tensor) -> bool:
        if not (self.recipe.lora and self.recipe.trained_tokens):
            return False
        return placeholder is self.skeleton.get_output_embeddings().weight


def _read(stored: Frozen, first: int = 0, stop: int | None = None) -> Tensor:
    """Return a copy of some rows of a tensor, by default of all, as a matrix of float32 or int32."""
    width = math.prod(stored.shape[1:])
    elements = widen_range(stored, first * width, stored.size if stop is None else stop * width)
    is_view = encoding_of(stored) is Encoding.FLOAT32
    return torch.from_numpy(elements.copy() if is_view else elements).view(-1, width)


def _write_tensors(path: Path, templates: Mapping[str, Tensor], read: Callable[[str], Iterable[Tensor]]) -> None:
    """Write a safetensors file, given a function that reads a tensor in slabs. Each gets the type of its template."""
    layouts = {
        name: serialization.TensorHeader(str(each.dtype).removeprefix("torch."), each.itemsize, tuple(each.shape))
        for name, each in templates.items()
    }
    header, order = serialization.file_header(layouts, {"format": "pt"})
    random = np.random.PCG64(0)
    with path.open("wb") as file:
        file.write(header)
        for name in with_progress(order, len(order), "writing the model", "tensors"):
            for slab in read(name):
                converted = _convert(slab.detach().reshape(-1), templates[name].dtype, random)
                file.write(converted.view(torch.uint8).numpy().data)


def _convert(values: Tensor, dtype: torch.dtype, random: np.random.BitGenerator) -> Tensor:
    """Convert a vector to another type. Floats that 16 bits cannot hold are rounded up or down at random.

    What a short job has changed is often less than half the gap between two such numbers, so the nearest one would be
    the untrained weight again. Chances in proportion to the nearness keep the change on average, and a layer adds up
    hundreds of weights.
    """
    if dtype not in _DROPPED_BITS or values.dtype is not torch.float32:
        return values.to(dtype)
    dropped = np.uint32((1 << _DROPPED_BITS[dtype]) - 1)
    noise = random.random_raw(len(values) // 4 + 1).view(np.uint16)[: len(values)] & dropped
    noise += values.numpy().view(np.uint32)
    noise &= ~dropped
    return torch.from_numpy(noise.view(np.float32)).to(dtype)
