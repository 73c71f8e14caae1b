"""What a sponsor may choose about a job, and the defaults for the rest."""

import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from numbers import Real
from typing import Any

from hydra_node.datasets.columns import Column, LabelKind, with_role
from hydra_node.datasets.errors import SUPPORTED_TASKS
from hydra_node.datasets.readers import ReadOptions
from hydra_node.errors import HydraError
from hydra_node.models.recipe import Task

DEFAULT_MEMORY = 8.0  # GB, as in most laptops
DEFAULT_TRAINERS = 2
OVERRIDABLE = ("optimizer", "local", "codec", "shares", "max_grad_norm", "clip", "min_link_speed")
"""The spec fields that have no option of their own, which a sponsor may set directly."""
ANOTHER_MODEL = "choose another --model; docs/reference/models.md lists the architectures that work"
"""The only remedy for a sponsor who did not write the model."""

Note = Callable[[str], None]
"""Receives one line for the sponsor about a decision or a change to the data."""


class InvalidRequestError(HydraError):
    """The model, the data and the options do not fit together."""


@dataclass(frozen=True, slots=True)
class TrainingOptions:
    """How a job trains. None selects a default that suits the model and the data.

    Attributes:
        task: What a pretrained model learns, such as "causal-lm". Default: inferred from the data.
        lora: The rank of LoRA adapters; 0 trains all weights.
        head_only: Whether to freeze everything but the model's head.
        epochs: Passes over the data.
        steps: Optimizer steps, instead of `epochs`.
        batch: Samples in each optimizer step, over all trainers.
        micro_batch: The most samples that a trainer computes at once.
        lr: The peak learning rate of AdamW.
        max_length: The most tokens in a sample.
        memory: The memory of the smallest machine that should fit the job, in GB.
        image_size: The side of an image, in pixels.
        validation_split: The fraction of the data to hold out. Default: a tenth, up to a limit.
        min_trainers: Trainers that are required to start.
        seed: That of the sample order, dropout and the validation split.
        browsers: Whether to plan for the phones behind a gateway, which need larger steps and less memory.
    """

    task: Task | None = None
    lora: int | None = None
    head_only: bool = False
    epochs: float | None = None
    steps: int | None = None
    batch: int | None = None
    micro_batch: int | None = None
    lr: float | None = None
    max_length: int | None = None
    memory: float = DEFAULT_MEMORY
    image_size: int | None = None
    validation_split: float | None = None
    min_trainers: int = DEFAULT_TRAINERS
    seed: int = 1
    browsers: bool = False

    def __post_init__(self) -> None:
        for name in ("epochs", "steps", "batch", "micro_batch", "lr", "memory", "min_trainers"):
            value = getattr(self, name)
            if value is not None and not (isinstance(value, Real) and 0 < float(value) < math.inf):
                raise InvalidRequestError(f"{name} is {value!r}", expected="a positive number")
        for name in ("lora", "steps", "batch", "micro_batch", "max_length", "image_size", "min_trainers", "seed"):
            value = getattr(self, name)
            if value is not None and (not isinstance(value, int) or value < 0):
                raise InvalidRequestError(f"{name} is {value!r}", expected="an int that is not negative")
        if self.task is not None:
            tasks = {each.value: each for each in Task}
            if self.task not in tasks:
                raise InvalidRequestError(f"task is {self.task!r}", expected=f"one of {', '.join(Task)}")
            object.__setattr__(self, "task", tasks[self.task])
        if self.head_only and self.lora is not None:
            raise InvalidRequestError("both lora and head_only are given", remedy="remove one of them")
        if not 0 <= (self.validation_split or 0) < 1:
            raise InvalidRequestError(f"validation_split is {self.validation_split}", expected="a fraction below 1")
        if self.steps and self.epochs:
            raise InvalidRequestError("both steps and epochs are given", remedy="remove one of them")

    def reject_overridden(self, overrides: Mapping[str, Any]) -> None:
        """Raise InvalidRequestError if spec fields that the sponsor sets directly would undo one of these options."""
        optimizer = overrides.get("optimizer")
        if self.lr and isinstance(optimizer, Mapping) and optimizer.get("lr", self.lr) != self.lr:
            raise InvalidRequestError("both lr and the spec's optimizer.lr are given", remedy="remove one of them")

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
            remedy=f"import the data with --label-kind {kind}, or write the loss yourself, in Python",
        )
    return labels[0]


def class_names(columns: Sequence[Column], kind: LabelKind = "category") -> tuple[str, ...]:
    """Return the names of the label column's classes. Raises InvalidRequestError unless there are at least two."""
    names = label_column(columns, kind).names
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
