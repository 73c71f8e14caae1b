"""The sponsor's note on how to turn a job's tensors back into a model.

It is stored with the program, where only export and evaluation read it. Trainers and validators know no model class.
"""

from enum import StrEnum
from typing import Annotated, NamedTuple, Self

import msgspec

from hydra_node.datasets.columns import Column, LabelKind, check_columns
from hydra_node.errors import UnsupportedModelError

RECIPE_FILE = "recipe.json"
WEIGHTS_FILE = "model.safetensors"
TEMPLATE_FILE = "chat_template.jinja"
ORIGINAL_TEMPLATE_FILE = "chat_template.original.txt"
"""Holds a stranger's template. No library reads a file of this name."""
VOCABULARIES = (
    *("tokenizer.json", "added_tokens.json", "vocab.json", "vocab.txt", "merges.txt"),
    *("tokenizer.model", "spiece.model", "spm.model", "sentencepiece.model", "sentencepiece.bpe.model"),
    *("bpe.codes", "dict.txt"),
)
SETTINGS = ("tokenizer_config.json", "special_tokens_map.json", "preprocessor_config.json", "generation_config.json")
EXPORTED_FILES = ("config.json", WEIGHTS_FILE, *VOCABULARIES, *SETTINGS, TEMPLATE_FILE, ORIGINAL_TEMPLATE_FILE)
"""All that a rebuilt transformers model can consist of."""

RECIPE_KEY = "hydra"
"""The entry of the weights' metadata that holds their recipe."""
MAX_LORA_RANK = 1024
MAX_TRAINED_TOKENS = 64
_ONE_CLASS = "single_label_classification"


class TaskTraits(NamedTuple):
    """What is known about a task without importing torch.

    Attributes:
        preprocessor: The task's class in the package `tasks`, as "module:Class".
        label_kind: The kind of its label column; None if it generates text.
        model_kind: Selects the model class from `transformers.MODEL_FOR_<model_kind>_MAPPING`.
        pipeline: The task's name in `transformers.pipeline`.
        problem_type: The config's setting from which transformers chooses a loss and an activation.
    """

    preprocessor: str
    label_kind: LabelKind | None
    model_kind: str = "SEQUENCE_CLASSIFICATION"
    pipeline: str = "text-classification"
    problem_type: str | None = None

    @property
    def auto_class(self) -> str:
        """The name of the transformers class that loads a model for the task."""
        irregular = {"CAUSAL_LM": "CausalLM", "SPEECH_SEQ_2_SEQ": "SpeechSeq2Seq"}
        return "AutoModelFor" + irregular.get(self.model_kind, self.model_kind.title().replace("_", ""))


class Task(StrEnum):
    """What a transformers model learns: a value of `--task`, with its `traits`."""

    CAUSAL_LM = "causal-lm", TaskTraits("language_modeling:LanguageModeling", None, "CAUSAL_LM", "text-generation")
    TEXT_CLASSIFICATION = (
        "text-classification",
        TaskTraits("text_classification:TextClassification", "category", problem_type=_ONE_CLASS),
    )
    IMAGE_CLASSIFICATION = (
        "image-classification",
        TaskTraits(
            "image_classification:ImageClassification",
            "category",
            "IMAGE_CLASSIFICATION",
            "image-classification",
            problem_type=_ONE_CLASS,
        ),
    )
    TRANSCRIPTION = (
        "transcription",
        TaskTraits("transcription:Transcription", None, "SPEECH_SEQ_2_SEQ", "automatic-speech-recognition"),
    )

    traits: TaskTraits

    def __new__(cls, name: str, traits: TaskTraits) -> Self:
        task = str.__new__(cls, name)
        task._value_ = name
        task.traits = traits
        return task

    @property
    def generates(self) -> bool:
        """Whether the model writes text, and so needs no new head."""
        return self.traits.label_kind is None


class SmallModel(StrEnum):
    """The small networks that `job create` builds without a transformers config."""

    MLP = "mlp"
    CNN = "cnn"


AUTO_MODEL = "auto"
"""The `--model` of a job that leaves the choice to its data."""
TEXT_MODEL = "sentence-transformers/all-MiniLM-L6-v2"
CHAT_MODEL = "HuggingFaceTB/SmolLM2-135M-Instruct"
PHOTO_MODEL = "facebook/dinov2-small"
SPEECH_MODEL = "openai/whisper-tiny"
MODEL_KEYWORDS = (AUTO_MODEL, *SmallModel)
"""The values of `--model` that never mean a folder."""


class ModelSize(NamedTuple):
    """An estimate of what a planned speech job would take with another size of Whisper.

    Attributes:
        name: The model's name on the Hugging Face Hub.
        relative_time: The training time with this model, divided by that with the planned model.
        gigabytes: The memory of the smallest machine that can train this model, in GB.
    """

    name: str
    relative_time: float
    gigabytes: int


class PromptFormat(StrEnum):
    """What a language model has seen between a prompt and its response: nothing, a newline, or its chat template."""

    PLAIN = "plain"
    LINE = "line"
    CHAT = "chat"


class TransformersRecipe(msgspec.Struct, frozen=True, tag="transformers"):
    """A transformers model, whose config and tokenizer or image processor are next to the recipe.

    `trained_tokens` are the IDs whose rows of the output layer are trained along with LoRA adapters.
    `columns` are those of the source data, and `prompt_format` says how a language model has read them.
    """

    task: Task
    lora: Annotated[int, msgspec.Meta(ge=0, le=MAX_LORA_RANK)] = 0
    head_only: bool = False
    trained_tokens: Annotated[tuple[int, ...], msgspec.Meta(max_length=MAX_TRAINED_TOKENS)] = ()
    columns: tuple[Column, ...] = ()
    prompt_format: PromptFormat = PromptFormat.PLAIN

    def describe(self) -> str:
        """Return which weights are trained, such as "LoRA rank 8"."""
        if self.lora:
            return f"LoRA rank {self.lora}"
        if self.head_only:
            return "head only"
        return "all weights"


_LayerSize = Annotated[int, msgspec.Meta(ge=1, le=1 << 24)]


class TableLayout(msgspec.Struct, frozen=True):
    """What the network for a table consists of.

    Attributes:
        bins: The number of piecewise-linear bins in its encoding, over all features.
        width: The number of units in each hidden layer.
        output_scaling: For regression, the factor and the offset that give its output the unit of the label.
    """

    bins: _LayerSize
    width: _LayerSize
    output_scaling: tuple[float, float] | None = None


class NetworkRecipe(msgspec.Struct, frozen=True, tag="network"):
    """A built-in network for the source data's `columns`. `table` is None if it reads images."""

    network: SmallModel
    columns: tuple[Column, ...]
    table: TableLayout | None = None

    @property
    def output_scaling(self) -> tuple[float, float] | None:
        """The factor and the offset that give a regression's output the unit of its label; None for a classifier."""
        return self.table.output_scaling if self.table else None


class ModuleRecipe(msgspec.Struct, frozen=True, tag="module"):
    """A sponsor's own module, of which nobody else has the code. `names` are the keys of its state dict."""

    names: tuple[str, ...]


Recipe = TransformersRecipe | NetworkRecipe | ModuleRecipe


def decode_recipe(document: bytes) -> Recipe:
    """Parse a recipe that anyone may have written. Raises UnsupportedModelError, MalformedManifestError."""
    try:
        recipe: Recipe = msgspec.json.decode(document, type=Recipe)
    except (msgspec.DecodeError, RecursionError, UnicodeDecodeError) as error:
        raise UnsupportedModelError(f"the model's {RECIPE_FILE} is invalid: {error}") from error
    if isinstance(recipe, NetworkRecipe) or (isinstance(recipe, TransformersRecipe) and recipe.columns):
        check_columns(recipe.columns)
    return recipe
