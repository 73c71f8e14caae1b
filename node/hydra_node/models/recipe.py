"""The *recipe* of a job, which says how to turn its tensors back into a model, and the tasks that models can learn.

The recipe is stored with the job's program, where only export and evaluation read it. Trainers and validators know no
model class. This module imports no torch, so that commands can use its names without delay.
"""

from enum import StrEnum
from typing import Annotated, Literal, NamedTuple, Self, TypeGuard

import msgspec

from hydra_node.datasets.columns import Column, LabelKind, check_columns
from hydra_node.errors import UnsupportedModelError

RECIPE_FILE = "recipe.json"
WEIGHTS_FILE = "model.safetensors"
ADAPTER_FOLDER = "adapter"
ADAPTER_FILE = "adapter_model.safetensors"
TEMPLATE_FILE = "chat_template.jinja"
ORIGINAL_TEMPLATE_FILE = "chat_template.original.txt"
"""Where an export puts an untrusted sponsor's chat template. No library reads a file of this name, so it never runs."""
ORIGINAL_TOOLS_FILE = "chat_template.tool_use.original.txt"
"""Where an export puts an untrusted sponsor's separate chat template for conversations with tools."""
VOCABULARIES = (
    *("tokenizer.json", "added_tokens.json", "vocab.json", "vocab.txt", "merges.txt"),
    *("tokenizer.model", "spiece.model", "spm.model", "sentencepiece.model", "sentencepiece.bpe.model"),
    *("bpe.codes", "dict.txt"),
)
SETTINGS = ("tokenizer_config.json", "special_tokens_map.json", "preprocessor_config.json", "generation_config.json")
EXPORTED_FILES = (
    *("config.json", WEIGHTS_FILE, *VOCABULARIES, *SETTINGS),
    *(TEMPLATE_FILE, ORIGINAL_TEMPLATE_FILE, ORIGINAL_TOOLS_FILE),
    *(f"{ADAPTER_FOLDER}/{name}" for name in ("adapter_config.json", ADAPTER_FILE)),
)
"""The only file names that are copied from a rebuilt transformers model into an export."""

RECIPE_KEY = "hydra"
"""The key under which an exported `mlp` or `cnn` has its recipe, in the metadata of its safetensors file."""
MAX_LORA_RANK = 1024
MAX_TRAINED_TOKENS = 64
_ONE_CLASS = "single_label_classification"


class TaskTraits(NamedTuple):
    """The fixed properties of a training task, such as its preprocessor and its class of model in transformers.

    Attributes:
        preprocessor: The task's class in the package `huggingface.tasks`, as "module:Class".
        label_kind: The kind of its label column, or None if the task generates text.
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
    """The tasks for which a transformers model can be trained. Each is a value of `--task`, and has `traits`."""

    CAUSAL_LM = "causal-lm", TaskTraits("language_modeling:LanguageModeling", None, "CAUSAL_LM", "text-generation")
    PREFERENCE = "preference", TaskTraits("preference:PreferenceLearning", None, "CAUSAL_LM", "text-generation")
    TEXT_CLASSIFICATION = (
        "text-classification",
        TaskTraits("text_classification:TextClassification", "category", problem_type=_ONE_CLASS),
    )
    REGRESSION = "regression", TaskTraits("text_regression:TextRegression", "number", problem_type="regression")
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
        """Whether the task's output is text, as in language modeling and transcription, instead of a label."""
        return self.traits.label_kind is None


class SmallModel(StrEnum):
    """Hydra's built-in networks, trained from scratch: a multilayer perceptron and a convolutional network."""

    MLP = "mlp"
    CNN = "cnn"


AUTO_MODEL = "auto"
"""The value of `--model` with which Hydra chooses a model that suits the data."""
TEXT_MODEL = "sentence-transformers/all-MiniLM-L6-v2"
CHAT_MODEL = "HuggingFaceTB/SmolLM2-135M-Instruct"
PHOTO_MODEL = "facebook/dinov2-small"
SPEECH_MODEL = "facebook/w2v-bert-2.0"
SPEECH_MODEL_GIGABYTES = 4
"""The memory of the smallest machine that can train `SPEECH_MODEL`."""
SMALL_SPEECH_MODEL = "openai/whisper-tiny"
"""The default for speech where `SPEECH_MODEL` is too large, as in a browser. Untrained, it is that model's baseline."""
MODEL_KEYWORDS = (AUTO_MODEL, *SmallModel)
"""The values of `--model` that never mean a folder."""


class Variant(msgspec.Struct, frozen=True, kw_only=True):
    """One way to train on a speech job's data, with an estimate of what it takes.

    Attributes:
        model: The value for `--model`, or "" for the one that the request has.
        is_quick: The value for `--quick`.
        is_planned: Whether this is the job that was planned.
        relative_cost: The time of a sample's gradient, divided by that in the planned job.
        frozen_share: The part of that time which a machine spends only the first time that it gets a sample.
        relative_passes: The passes over the data, divided by those of the planned job.
        gigabytes: The memory of the smallest machine that can train it, in GB.
        fits_tabs: Whether browser tabs can train it.
    """

    model: str = ""
    is_quick: bool = False
    is_planned: bool = False
    relative_cost: float = 1.0
    frozen_share: float = 0.0
    relative_passes: float = 1.0
    gigabytes: int
    fits_tabs: bool = False

    def mean_cost(self, passes: float, machines: int = 1) -> float:
        """Return the mean `relative_cost` over some `passes`, in which each sample goes to one of some `machines`."""
        return self.relative_cost * cost_with_caches(self.frozen_share, passes, machines)


def cost_with_caches(frozen_share: float, passes: float, machines: int) -> float:
    """Return a sample's mean time over some `passes`, relative to the first, if `machines` cache the frozen layers.

    `frozen_share` is those layers' part of the first time. A sample mostly returns to a machine that has had it, but
    even shares take it to about 0.6 others in the course of a job.
    """
    first_times = min(passes, 1 + 0.6 * (1 - 1 / machines))
    return 1 - frozen_share * (1 - first_times / passes)


class PromptFormat(StrEnum):
    """How a language model was trained to see a prompt and its response joined.

    PLAIN means running text without prompts, LINE a newline between the two, and CHAT the model's chat template.
    """

    PLAIN = "plain"
    LINE = "line"
    CHAT = "chat"


_Size = Annotated[int, msgspec.Meta(ge=1, le=1024)]
Letters = Annotated[str, msgspec.Meta(max_length=1 << 16, pattern=r"^ [^\x00-\x20\x7f-\x9f]+\Z")]
"""The characters that a CTC model writes, of which the first is the space."""
ClipLengths = dict[Literal["usual_seconds", "longest_seconds"], Annotated[float, msgspec.Meta(ge=0.1, le=30)]]
"""The lengths of a speech model's training clips."""


class CtcLayout(msgspec.Struct, frozen=True, kw_only=True):
    """What the tensors of a speech model with a CTC output do not say about it.

    Attributes:
        letters: The character that each output stands for, after the blank.
        heads: The number of attention heads in each layer.
        left_positions: The distance up to which attention tells earlier frames apart.
        clip_lengths: The "usual_seconds" and the "longest_seconds" of the training clips.
        is_continued: Whether an earlier job has trained the layers above the encoder.
        language: The code of the language that the transcripts resemble most, for the baseline.
    """

    letters: Letters
    heads: _Size
    left_positions: _Size
    clip_lengths: ClipLengths
    is_continued: bool = False
    language: str = ""


class TransformersRecipe(msgspec.Struct, frozen=True, tag="transformers"):
    """How to rebuild a transformers model from a job's tensors. Its config and its tokenizer are separate files.

    Attributes:
        task: What the model learns.
        lora: The rank of the LoRA adapters, or 0 if there are none.
        head_only: Whether only the classification head is trained.
        trained_tokens: The IDs of the special tokens whose rows of the output layer are trained along with LoRA.
        columns: The columns of the source data.
        prompt_format: How a language model's prompts were joined with their responses.
        ctc: For a speech model with a CTC output, its letters and sizes. Such a job has no config or tokenizer.
        output_scaling: For regression, the factor and the offset that give the trained output the unit of the label.
    """

    task: Task
    lora: Annotated[int, msgspec.Meta(ge=0, le=MAX_LORA_RANK)] = 0
    head_only: bool = False
    trained_tokens: Annotated[tuple[int, ...], msgspec.Meta(max_length=MAX_TRAINED_TOKENS)] = ()
    columns: tuple[Column, ...] = ()
    prompt_format: PromptFormat = PromptFormat.PLAIN
    ctc: CtcLayout | None = None
    output_scaling: tuple[float, float] | None = None

    @property
    def has_adapter(self) -> bool:
        """Whether an export also holds the LoRA adapters alone. A speech model differs from its base in more."""
        return bool(self.lora) and self.task is not Task.TRANSCRIPTION

    @property
    def merges_into_16_bits(self) -> bool:
        """Whether the exported model has 16 bits. Without adapters, it is the only copy of what was trained."""
        return bool(self.lora) and is_language_model(self)

    def describe(self) -> str:
        """Return which weights are trained, such as "LoRA rank 8"."""
        if self.lora:
            return f"LoRA rank {self.lora}"
        if self.head_only:
            return "head only"
        return "all weights"


_LayerSize = Annotated[int, msgspec.Meta(ge=1, le=1 << 24)]


class TableLayout(msgspec.Struct, frozen=True):
    """The sizes from which the built-in MLP for a table can be rebuilt.

    Attributes:
        bins: The number of piecewise-linear bins in its first, fixed layer, over all features.
        thresholds: The number of comparisons of a feature with a threshold in that layer.
        width: The number of units in each hidden layer.
        output_scaling: For regression, the factor and the offset that give its output the unit of the label.
    """

    bins: _LayerSize
    thresholds: _LayerSize
    width: _LayerSize
    output_scaling: tuple[float, float] | None = None


class NetworkRecipe(msgspec.Struct, frozen=True, tag="network"):
    """How to rebuild a built-in `mlp` or `cnn` from a job's tensors.

    Attributes:
        network: The kind of network.
        columns: The columns of the source data, which determine the network's inputs and outputs.
        table: The sizes of the layers if the network reads a table, or None if it reads images.
    """

    network: SmallModel
    columns: tuple[Column, ...]
    table: TableLayout | None = None

    @property
    def output_scaling(self) -> tuple[float, float] | None:
        """The factor and the offset that give a regression's output the unit of its label; None for a classifier."""
        return self.table.output_scaling if self.table else None


class ModuleRecipe(msgspec.Struct, frozen=True, tag="module"):
    """Marks a job that trains the sponsor's own torch module, which can only be exported as a state dict.

    `names` are the keys of that state dict. Nobody but the sponsor has the module's code.
    """

    names: tuple[str, ...]


Recipe = TransformersRecipe | NetworkRecipe | ModuleRecipe


def is_language_model(recipe: Recipe | None) -> TypeGuard[TransformersRecipe]:
    """Return whether a recipe is that of a model which continues texts or answers chats."""
    return isinstance(recipe, TransformersRecipe) and recipe.task.traits.model_kind == "CAUSAL_LM"


def ranks_pairs(recipe: Recipe | None) -> TypeGuard[TransformersRecipe]:
    """Return whether a recipe is that of a language model which has learned from preference pairs."""
    return isinstance(recipe, TransformersRecipe) and recipe.task is Task.PREFERENCE


def decode_recipe(document: bytes) -> Recipe:
    """Parse and validate the untrusted JSON that says how to rebuild a job's model.

    Raises:
        UnsupportedModelError: The document is no recipe.
        MalformedManifestError: Its columns are invalid.
    """
    try:
        recipe: Recipe = msgspec.json.decode(document, type=Recipe)
    except (msgspec.DecodeError, RecursionError, UnicodeDecodeError) as error:
        raise UnsupportedModelError(f"the model's {RECIPE_FILE} is invalid: {error}") from error
    if isinstance(recipe, NetworkRecipe) or (isinstance(recipe, TransformersRecipe) and recipe.columns):
        check_columns(recipe.columns)
    return recipe
