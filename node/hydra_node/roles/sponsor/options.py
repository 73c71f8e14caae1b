"""What a sponsor may choose about a job, and the defaults for the rest."""

import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from numbers import Real
from typing import Any

from hydra_node.compute.spec import TrainingSpec, make
from hydra_node.datasets.columns import Column, LabelKind, with_role
from hydra_node.datasets.errors import SUPPORTED_TASKS
from hydra_node.datasets.readers import ReadOptions
from hydra_node.errors import HydraError
from hydra_node.roles.sponsor import phones
from hydra_node.roles.sponsor.recipe import Task

TRAFFIC_TARGET = 8e9
"""Bytes of gradients per trainer above which the default batch size grows, to take fewer steps."""
AUDIT_RATE = 0.05  # unless the sponsor chooses one
DEFAULT_MEMORY = 8.0  # GB, as in most laptops
DEFAULT_TRAINERS = 2
MIN_STEPS = 50
MIN_STEPS_OF_LARGER_BATCH = 2 * MIN_STEPS
MAX_DEFAULT_EPOCHS = 20
MAX_DEFAULT_BATCH = 512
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


@dataclass(frozen=True, slots=True)
class Defaults:
    """Hyperparameters for a kind of job.

    `lr` applies at `batch` and grows with the square root of the batch size. `short_job_lr` is a lower limit, which
    applies up to MIN_STEPS and then falls with the square root of the number of steps. `sample_grad_norm` is the
    typical L2 norm of one sample's gradient, where that is known.
    """

    epochs: float
    batch: int
    lr: float
    max_validation: int
    short_job_lr: float = 0.0
    sample_grad_norm: float = math.inf


FROM_SCRATCH = Defaults(epochs=10, batch=64, lr=2e-3, max_validation=2000)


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


def finetuning_defaults(task: Task, options: TrainingOptions, width: int) -> Defaults:
    """Return the defaults for a pretrained model with hidden size `width`."""
    if task is Task.CAUSAL_LM:
        return Defaults(1, 16, min(1e-3, 0.8 / width) if options.lora else min(1e-4, 0.03 / width), 100)
    if task is Task.SEQ2SEQ:
        return Defaults(3, 16, min(1e-3, 0.8 / width) if options.lora else 1e-4, 200)
    if options.lora and task is not Task.IMAGE_CLASSIFICATION:
        # Adapters start at zero, and at their usual rate they lag far behind full fine-tuning after a few dozen steps.
        return Defaults(3, 32, 5e-4, 1000, short_job_lr=min(3e-3, 1.15 / width))
    if options.head_only or options.lora:
        return Defaults(3, 32, 2e-3 if options.head_only else 5e-4, 1000)
    if task is Task.IMAGE_CLASSIFICATION:
        return Defaults(3, 32, 3e-5, 1000)
    # Narrow text encoders need much higher rates than BERT-base's 5e-5.
    return Defaults(3, 32, min(2e-4, 5e-5 * (768 / width) ** 2), 1000)


def pretraining_defaults(width: int) -> Defaults:
    """Return the defaults for a transformers model with hidden size `width` that starts from random weights."""
    return Defaults(3, 32, min(2e-3, 0.25 / width), 500)


def mlp_defaults(features: int) -> Defaults:
    """Return the defaults for the built-in MLP, given the number of its inputs."""
    # AdamW moves a weight by about the learning rate in each step, and the initial weights are of the order of
    # 1 / sqrt(features). At the usual rate, a short job on a narrow table would leave them almost as they were.
    short_job_lr = min(0.03, 0.1 / math.sqrt(features))
    return replace(FROM_SCRATCH, short_job_lr=short_job_lr, sample_grad_norm=4.0)


def validation_size(options: TrainingOptions, defaults: Defaults, rows: int) -> int:
    """Return how many of `rows` to hold out: at least one, unless that is all or the sponsor asks for none."""
    if rows < 2 or options.validation_split == 0:
        return 0
    if options.validation_split is None:
        return max(1, min(rows // 10, defaults.max_validation))
    return max(1, int(rows * options.validation_split))


def rows_needed(options: TrainingOptions, defaults: Defaults, rows: int) -> int:
    """Return how many of `rows` training rows a job reads; fewer than all if it is shorter than one epoch."""
    if options.steps:
        return min(rows, options.steps * (options.batch or _default_batch(options, defaults)))
    return min(rows, math.ceil(rows * (options.epochs or 1)))


def schedule(
    options: TrainingOptions, defaults: Defaults, samples: int, validation: int, parameters: int
) -> dict[str, Any]:
    """Return the spec fields that schedule a job.

    Args:
        options: The sponsor's choices.
        defaults: Values for what the sponsor left open.
        samples: Size of the job's dataset.
        validation: How many of them are held out.
        parameters: Number of trainable parameters.
    """
    train = samples - validation
    batch = options.batch or min(_default_batch(options, defaults), train)
    # Small datasets get more epochs, since a new head or adapter needs some dozens of steps.
    epochs = options.epochs or max(defaults.epochs, min(MAX_DEFAULT_EPOCHS, MIN_STEPS * batch / train))
    total = train * epochs
    if not options.batch and not options.steps:
        batch = max(batch, _batch_for_trainers(options.min_trainers, defaults, total))
        if options.browsers:
            batch = max(batch, min(options.min_trainers * phones.AMPLE_SHARE, int(total / MIN_STEPS)))
        affordable_steps = max(MIN_STEPS, TRAFFIC_TARGET / (4 * parameters))
        while batch < MAX_DEFAULT_BATCH and total / (2 * batch) >= affordable_steps:
            batch *= 2
    steps = options.steps or math.ceil(total / batch)
    lr_for_batch = defaults.lr * math.sqrt(min(batch, MAX_DEFAULT_BATCH) / defaults.batch)
    lr_for_steps = defaults.short_job_lr * math.sqrt(min(1, MIN_STEPS / steps))
    lr = options.lr or float(f"{max(lr_for_batch, lr_for_steps):.1e}")
    warmup = min(steps // 10, 500)
    # A leader can leave out all others, and then only this limit bounds its lie. Far above the norm of an honest
    # batch's gradient, it lets one lie outweigh many steps. Below that norm, it slows a short job.
    max_grad_norm = min(1.0, defaults.sample_grad_norm / math.sqrt(batch))
    return {
        "optimizer": {"name": "adamw", "lr": lr, "weight_decay": 0.01, "schedule": "linear", "warmup": warmup},
        "max_grad_norm": max_grad_norm,
        "global_batch": batch,
        "steps": steps,
        # The half keeps `int(samples * validation_split)` from rounding down to one less.
        "validation_split": (validation + 0.5) / samples if validation else 0.0,
        "audit_rate": AUDIT_RATE,
        "min_trainers": options.min_trainers,
        "seed": options.seed,
        "browsers": options.browsers,
    }


def check_overrides(overrides: Mapping[str, Any]) -> None:
    """Raise InvalidRequestError unless all fields are OVERRIDABLE."""
    for name in overrides:
        if name not in OVERRIDABLE:
            raise InvalidRequestError(
                f"the spec field {name!r} cannot be set directly",
                expected=f"one of {', '.join(OVERRIDABLE)}",
                remedy="the others follow from the model, the data and the options",
            )


def apply_overrides(spec: TrainingSpec, overrides: Mapping[str, Any]) -> TrainingSpec:
    """Return a spec with some fields replaced. Those of `optimizer` and `local` are replaced one by one.

    Raises:
        InvalidRequestError: A field is not OVERRIDABLE, or `local` changes the number of local steps.
        InvalidSpecError: A value is invalid.
    """
    check_overrides(overrides)
    fields = spec.to_dict()
    for name, value in overrides.items():
        planned = fields[name]
        if name == "optimizer" and isinstance(value, Mapping) and value.get("name") == "sgd":
            planned = {key: planned[key] for key in ("lr", "weight_decay", "schedule", "warmup")}
        if isinstance(planned, dict) and isinstance(value, Mapping):
            fields[name] = planned | dict(value)
        else:
            fields[name] = value
    changed = make(**fields)
    if changed.inner_steps != spec.inner_steps:
        raise InvalidRequestError("the number of local steps cannot be set directly", remedy="pass --local-steps")
    return changed


def _batch_for_trainers(trainers: int, defaults: Defaults, samples: float) -> int:
    """Return the batch that keeps this many trainers efficient, as far as a job of so many `samples` allows.

    Every local batch pays for padding and for reading the weights. If more trainers only divided the same batch, each
    would add less than the one before, until there were no samples left for the next.
    """
    efficient = trainers * defaults.batch // DEFAULT_TRAINERS
    return min(efficient, MAX_DEFAULT_BATCH, int(samples / MIN_STEPS_OF_LARGER_BATCH))


def _default_batch(options: TrainingOptions, defaults: Defaults) -> int:
    return phones.MIN_BATCH if options.browsers else defaults.batch
