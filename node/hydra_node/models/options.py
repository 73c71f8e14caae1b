"""The options with which a sponsor controls training, and checks of a dataset's label that all models share."""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Annotated, Any

from msgspec import Meta

from hydra_node.datasets.columns import Column, LabelKind, with_role
from hydra_node.datasets.errors import SUPPORTED_TASKS
from hydra_node.datasets.readers import ReadOptions
from hydra_node.errors import HydraError, InvalidOptionError
from hydra_node.models.recipe import MAX_LORA_RANK, Task
from hydra_node.system.options import COMMON, Options

DEFAULT_MEMORY = 8.0  # GB, as in most laptops
DEFAULT_TRAINERS = 2
WEIGHT_BITS = (16, 8, 4)
"""The choices for storing frozen weights. 16 changes none of them, so a model that needs 32 bits keeps those."""
OVERRIDABLE = ("optimizer", "codec", "shares", "max_grad_norm", "clip", "min_link_speed", "seats")
"""The fields of a job's spec that have no option of their own, and that a sponsor may therefore set directly."""
ANOTHER_MODEL = "choose another --model; docs/reference/models.md lists the architectures that work"
"""The remedy in errors about a pretrained model that Hydra cannot train."""

Note = Callable[[str], None]
"""A callback that receives one line for the sponsor, about a decision or a change to the data."""


class InvalidRequestError(HydraError):
    """A training job cannot be planned, because its model, its data and its options do not fit together."""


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
    beta: Annotated[float | None, Meta(ge=0.001, le=10)] = None
    """For preference pairs, DPO's beta. A higher one keeps the model closer to its start. Default: 0.1."""
    head_only: bool = False
    """Freeze everything but the classification head."""
    quick: Annotated[bool, COMMON] = False
    """For speech, leave the encoder as it is. The job takes a fraction of the time, and makes more errors."""
    max_length: Annotated[int | None, Meta(ge=4)] = None
    """Maximum tokens per sample."""
    target_language: str | None = None
    """The language in which Whisper writes, by its code, such as sw. The default speech model needs none."""
    memory: Annotated[float, Meta(gt=0)] = DEFAULT_MEMORY
    """Memory of the smallest machine that should fit the job, in GB. For a job on graphics cards, the default is 16."""
    card: Annotated[float | None, Meta(ge=0, le=1024), COMMON] = None
    """Plan for graphics cards with this many GB; 0 plans for CPUs. Default: the members' cards, or else CPUs."""
    weight_bits: int | None = None
    """Bits for each frozen weight: 8 or 4, or 16 to keep them as published. Default: the most that fit."""
    image_size: Annotated[int | None, Meta(ge=8, le=4096)] = None
    """Side of an image, in pixels."""
    validation_split: Annotated[float | None, Meta(ge=0, le=0.9)] = None
    """Fraction of the data to hold out. Default: a tenth. The content of a row decides whether it is held out."""
    min_trainers: Annotated[int | None, Meta(ge=1, le=64)] = None
    """Number of trainers that the job needs to start. Default: 2, or 1 on a hosted network."""
    seed: Annotated[int, Meta(ge=0, le=2**32)] = 1
    """Random seed for shuffling and dropout."""
    browsers: bool = False
    """Use larger steps, so that browsers on phones can help to train. For speech, this chooses Whisper."""

    def _validate(self) -> None:
        if self.lora is not None:
            self.reject_changed("--lora", "head_only", "quick")
        if self.weight_bits not in (None, *WEIGHT_BITS):
            raise InvalidOptionError(f"--weight-bits is {self.weight_bits}", expected="16, 8 or 4")
        if self.steps:
            self.reject_changed("--steps", "epochs")

    @property
    def planned_trainers(self) -> int:
        """The number of trainers among which the plan assumes each step to be divided: `min_trainers`, or else two."""
        return self.min_trainers or DEFAULT_TRAINERS

    def reject_overridden(self, overrides: Mapping[str, Any]) -> None:
        """Raise InvalidRequestError if `lr` is set, and the sponsor's `overrides` of the spec set another learning
        rate.
        """
        optimizer = overrides.get("optimizer")
        if self.lr and isinstance(optimizer, Mapping) and optimizer.get("lr", self.lr) != self.lr:
            raise InvalidRequestError("both --lr and the spec's optimizer.lr are given", remedy="remove one of them")

    def for_reading(self, given: ReadOptions) -> ReadOptions:
        """Return the options for reading the job's data: `given`, with the kind of label that `task` implies.

        Raises:
            InvalidRequestError: The task generates text, but `given` names a label.
        """
        is_verdict = self.task is Task.PREFERENCE and not given.label_kind
        if self.task and self.task.generates and (given.label or given.label_kind) and not is_verdict:
            raise InvalidRequestError(
                f"--task {self.task} uses no label", remedy="name the columns with --prompt and --completion instead"
            )
        if self.task is None or given.label_kind:
            return given
        return replace(given, label_kind=self.task.traits.label_kind)


def label_column(columns: Sequence[Column], kind: LabelKind) -> Column:
    """Return a dataset's label column. Raises InvalidRequestError if there is none, or if it is not of this `kind`."""
    labels = with_role(columns, "label")
    if not labels:
        raise InvalidRequestError(
            "the data has no labels", remedy="name the column with --label, or put images into one folder per class"
        )
    if labels[0].kind != kind:
        raise InvalidRequestError(
            f"the label {labels[0].name!r} is of the kind {labels[0].kind}, but this model and task need {kind}",
            expected=SUPPORTED_TASKS,
            remedy=f"read the data with --label-kind {kind}; a number can be predicted from texts, or from a table",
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
    """Raise InvalidRequestError if a sponsor's `overrides` name a field of the job's spec that is not OVERRIDABLE."""
    for name in overrides:
        if name not in OVERRIDABLE:
            raise InvalidRequestError(
                f"the spec field {name!r} cannot be set directly",
                expected=f"one of {', '.join(OVERRIDABLE)}",
                remedy="the others follow from the model, the data and the options",
            )
