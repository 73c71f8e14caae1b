"""The sponsor's note on how to turn a job's tensors back into a model.

It is stored in the program folder, where only export reads it. Trainers and validators know no model class.
"""

from enum import StrEnum
from typing import Annotated, NamedTuple

import msgspec

from hydra_node.datasets.columns import Column, LabelKind, check_columns
from hydra_node.errors import UnsupportedModelError

RECIPE_FILE = "recipe.json"
WEIGHTS_FILE = "model.safetensors"
RECIPE_KEY = "hydra"
"""The entry of the weights' metadata that holds their recipe."""
MAX_LORA_RANK = 1024


class Traits(NamedTuple):
    """What is known about a task without importing transformers.

    Attributes:
        label_kind: The kind of its label column; None if it generates text.
        head: Selects the model class from `transformers.MODEL_FOR_<head>_MAPPING`.
        pipeline: Its name in `transformers.pipeline`; empty if there is none.
        pipeline_options: The arguments that the pipeline needs, as the model card prints them.
        problem_type: The config's setting from which transformers chooses a loss and an activation.
        metrics: What the model card says about the loss and the accuracy.
    """

    label_kind: LabelKind | None
    head: str
    pipeline: str
    pipeline_options: str = ""
    problem_type: str | None = None
    metrics: str = ""


class Task(StrEnum):
    """What a transformers model learns, which selects its head and its loss."""

    CAUSAL_LM = "causal-lm"
    SEQ2SEQ = "seq2seq"
    TEXT_CLASSIFICATION = "text-classification"
    MULTI_LABEL = "multi-label-classification"
    REGRESSION = "regression"
    TOKEN_CLASSIFICATION = "token-classification"  # noqa: S105  not a secret
    IMAGE_CLASSIFICATION = "image-classification"

    @property
    def traits(self) -> Traits:
        """The task's kind of label, and its names in transformers."""
        return _TRAITS[self]

    @property
    def generates(self) -> bool:
        """Whether the model writes text, and so needs no new head."""
        return self.traits.label_kind is None


_PER_TARGET = "Loss and accuracy are per predicted token."
_ONE_CLASS = "single_label_classification"
_TRAITS = {
    Task.CAUSAL_LM: Traits(None, "CAUSAL_LM", "text-generation", metrics=_PER_TARGET),
    Task.SEQ2SEQ: Traits(None, "SEQ_TO_SEQ_CAUSAL_LM", pipeline="", metrics=_PER_TARGET),
    Task.TEXT_CLASSIFICATION: Traits(
        "category", "SEQUENCE_CLASSIFICATION", "text-classification", problem_type=_ONE_CLASS
    ),
    Task.MULTI_LABEL: Traits(
        "categories",
        "SEQUENCE_CLASSIFICATION",
        "text-classification",
        pipeline_options="top_k=None",
        problem_type="multi_label_classification",
        metrics="A sample is correct if exactly its classes score above 0.5.",
    ),
    Task.REGRESSION: Traits(
        "number",
        "SEQUENCE_CLASSIFICATION",
        "text-classification",
        problem_type="regression",
        metrics="The loss is the mean squared error of standardized labels. The model's score has their original unit.",
    ),
    Task.TOKEN_CLASSIFICATION: Traits(
        "tags",
        "TOKEN_CLASSIFICATION",
        "token-classification",
        pipeline_options='aggregation_strategy="first"',
        metrics="Loss and accuracy are per word, including words outside any entity.",
    ),
    Task.IMAGE_CLASSIFICATION: Traits(
        "category", "IMAGE_CLASSIFICATION", "image-classification", problem_type=_ONE_CLASS
    ),
}


class Network(StrEnum):
    """The small classifiers that `job create` builds without a transformers config."""

    MLP = "mlp"
    CNN = "cnn"


class TransformersRecipe(msgspec.Struct, frozen=True, tag="transformers"):
    """A transformers model, whose config and tokenizer or image processor are next to the recipe.

    `output_scaling` is the factor and the offset that turn a regression's output into the unit of its labels.
    """

    task: Task
    lora: Annotated[int, msgspec.Meta(ge=0, le=MAX_LORA_RANK)] = 0
    head_only: bool = False
    output_scaling: tuple[float, float] | None = None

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
