"""The sponsor's note on how to turn a job's tensors back into a model.

It is stored in the program folder, where only export reads it. Trainers and validators know no model class.
"""

from enum import StrEnum
from typing import Annotated

import msgspec

from hydra_node.datasets.columns import Column, check_columns
from hydra_node.errors import UnsupportedModelError

RECIPE_FILE = "recipe.json"
WEIGHTS_FILE = "model.safetensors"
RECIPE_KEY = "hydra"
"""The entry of the weights' metadata that holds their recipe."""
MAX_LORA_RANK = 1024


class Task(StrEnum):
    """What a transformers model learns, which selects its head and its loss."""

    CAUSAL_LM = "causal-lm"
    TEXT_CLASSIFICATION = "text-classification"
    IMAGE_CLASSIFICATION = "image-classification"

    @property
    def pipeline(self) -> str:
        """The name of this task in `transformers.pipeline`."""
        if self is Task.CAUSAL_LM:
            return "text-generation"
        return self.value


class Network(StrEnum):
    """The small classifiers that `job create` builds without a transformers config."""

    MLP = "mlp"
    CNN = "cnn"


class TransformersRecipe(msgspec.Struct, frozen=True, tag="transformers"):
    """A transformers model, whose config and tokenizer or image processor are next to the recipe."""

    task: Task
    lora: Annotated[int, msgspec.Meta(ge=0, le=MAX_LORA_RANK)] = 0
    head_only: bool = False

    def describe(self) -> str:
        """Return which weights are trained, such as "LoRA rank 8"."""
        if self.lora:
            return f"LoRA rank {self.lora}"
        if self.head_only:
            return "head only"
        return "all weights"


class NetworkRecipe(msgspec.Struct, frozen=True, tag="network"):
    """A built-in network, whose size follows from the source data's `columns`."""

    network: Network
    columns: tuple[Column, ...]


class ModuleRecipe(msgspec.Struct, frozen=True, tag="module"):
    """A module from `create_job`, of which only the sponsor has the code. `names` are the keys of its state dict."""

    names: tuple[str, ...]


Recipe = TransformersRecipe | NetworkRecipe | ModuleRecipe


def encode_recipe(recipe: Recipe) -> bytes:
    """Return the contents of RECIPE_FILE."""
    return msgspec.json.encode(recipe)


def decode_recipe(document: bytes) -> Recipe:
    """Parse a recipe that anyone may have written. Raises UnsupportedModelError, MalformedManifestError."""
    try:
        recipe: Recipe = msgspec.json.decode(document, type=Recipe)
    except (msgspec.DecodeError, RecursionError, UnicodeDecodeError) as error:
        raise UnsupportedModelError(f"the model's {RECIPE_FILE} is invalid: {error}") from error
    if isinstance(recipe, NetworkRecipe):
        check_columns(recipe.columns)
    return recipe
