"""What a sponsor may choose about a job, and the defaults for the rest."""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Annotated, Any

from msgspec import Meta

from hydra_node.datasets.columns import Column, LabelKind, with_role
from hydra_node.datasets.errors import SUPPORTED_TASKS
from hydra_node.datasets.readers import ReadOptions
from hydra_node.errors import HydraError
from hydra_node.models.recipe import MAX_LORA_RANK, Task
from hydra_node.system.options import COMMON, Options

DEFAULT_MEMORY = 8.0  # GB, as in most laptops
DEFAULT_TRAINERS = 2
OVERRIDABLE = ("optimizer", "codec", "shares", "max_grad_norm", "clip", "min_link_speed", "seats")
"""The spec fields that have no option of their own, which a sponsor may set directly."""
ANOTHER_MODEL = "choose another --model; docs/reference/models.md lists the architectures that work"
"""The only remedy for a sponsor who did not write the model."""

Note = Callable[[str], None]
"""Receives one line for the sponsor about a decision or a change to the data."""


class InvalidRequestError(HydraError):
    """The model, the data and the options do not fit together."""


@dataclass(frozen=True, kw_only=True)
class TrainingOptions(Options):
    """How a job trains. None selects a default that suits the model and the data."""

    task: Task | None = None
    """What a pretrained model learns. Default: inferred from the data."""
    epochs: Annotated[float | None, Meta(gt=0, le=100_000), COMMON] = None
    """Passes over the data."""
    steps: Annotated[int | None, Meta(ge=1)] = None
    """Optimizer steps, instead of `epochs`."""
    batch: Annotated[int | None, Meta(ge=1), COMMON] = None
    """Samples in each optimizer step, over all trainers."""
    micro_batch: Annotated[int | None, Meta(ge=1, le=1024)] = None
    """The most samples that a trainer computes at once."""
    lr: Annotated[float | None, Meta(ge=1e-12, le=10)] = None
    """Peak learning rate."""
    lora: Annotated[int | None, Meta(ge=0, le=MAX_LORA_RANK), COMMON] = None
    """Rank of the LoRA adapters; 0 trains all weights."""
    head_only: bool = False
    """Freeze everything but the model's head."""
    max_length: Annotated[int | None, Meta(ge=4)] = None
    """Maximum tokens per sample."""
    target_language: str | None = None
    """The language in which Whisper writes, by its code, such as sw."""
    memory: Annotated[float, Meta(gt=0)] = DEFAULT_MEMORY
    """Memory of the smallest machine that should fit the job, in GB."""
    image_size: Annotated[int | None, Meta(ge=8, le=4096)] = None
    """Side of an image, in pixels."""
    validation_split: Annotated[float | None, Meta(ge=0, le=0.9)] = None
    """Fraction of the data to hold out. Default: a tenth. The content of a row decides whether it is held out."""
    min_trainers: Annotated[int | None, Meta(ge=1, le=64)] = None
    """Number of trainers that the job needs to start. Default: 2, or 1 for speech on a hosted network."""
    seed: Annotated[int, Meta(ge=0, le=2**32)] = 1
    """Random seed for shuffling and dropout."""
    browsers: bool = False
    """Plan for the phones behind a gateway, which need larger steps. Speech admits them anyway."""

    def _validate(self) -> None:
        if self.lora is not None:
            self.reject_changed("--lora", "head_only")
        if self.steps:
            self.reject_changed("--steps", "epochs")

    @property
    def planned_trainers(self) -> int:
        """The number of trainers among which a step is assumed to be shared: `min_trainers`, or else two."""
        return self.min_trainers or DEFAULT_TRAINERS

    def reject_overridden(self, overrides: Mapping[str, Any]) -> None:
        """Raise InvalidRequestError if spec fields that the sponsor sets directly would undo one of these options."""
        optimizer = overrides.get("optimizer")
        if self.lr and isinstance(optimizer, Mapping) and optimizer.get("lr", self.lr) != self.lr:
            raise InvalidRequestError("both --lr and the spec's optimizer.lr are given", remedy="remove one of them")

    def for_reading(self, given: ReadOptions) -> ReadOptions:
        """Return how to read the job's data: a task that the sponsor names settles what kind of label it has."""
        if self.task and self.task.generates and (given.label or given.label_kind):
            raise InvalidRequestError(
                f"--task {self.task} uses no label", remedy="name the columns with --prompt and --completion instead"
            )
        if self.task is None or given.label_kind:
            return given
        return replace(given, label_kind=self.task.traits.label_kind)


def label_column(columns: Sequence[Column], kind: LabelKind) -> Column:
    """Return the label column. Raises InvalidRequestError unless there is one of this kind."""
    labels = with_role(columns, "label")
    if not labels:
        raise InvalidRequestError(
            "the data has no labels", remedy="name the column with --label, or put images into one folder per class"
        )
    if labels[0].kind != kind:
        raise InvalidRequestError(
            f"the label {labels[0].name!r} is of the kind {labels[0].kind}, but this model and task need {kind}",
            expected=SUPPORTED_TASKS,
            remedy="label the rows with a few classes; to predict a number from a table, pass --model mlp",
        )
    return labels[0]


def class_names(columns: Sequence[Column]) -> tuple[str, ...]:
    """Return the names of the label column's classes. Raises InvalidRequestError unless there are at least two."""
    names = label_column(columns, "category").names
    if len(names) < 2:
        raise InvalidRequestError(
            f"the data has only the class {names[0]!r}" if names else "the data has no class labels",
            expected="at least two classes",
            remedy="name the column with --label, or put images into one folder per class",
        )
    return names


def check_overrides(overrides: Mapping[str, Any]) -> None:
    """Raise InvalidRequestError unless all fields are OVERRIDABLE."""
    for name in overrides:
        if name not in OVERRIDABLE:
            raise InvalidRequestError(
                f"the spec field {name!r} cannot be set directly",
                expected=f"one of {', '.join(OVERRIDABLE)}",
                remedy="the others follow from the model, the data and the options",
            )
