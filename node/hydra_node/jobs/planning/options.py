"""What a sponsor may choose about a job, and the defaults for the rest."""

import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any

from hydra_node.datasets.columns import Column, with_role
from hydra_node.errors import HydraError
from hydra_node.training.config.model_config import TaskName

TRAFFIC_TARGET = 8e9
"""Bytes of gradients per trainer above which the default batch size grows, to take fewer steps."""
MIN_STEPS = 50
MAX_DEFAULT_EPOCHS = 20
MAX_DEFAULT_BATCH = 512
BROWSER_BATCH = 256  # a smaller one leaves phones no samples that are worth a round trip
BROWSER_WAIT = 10.0

Note = Callable[[str], None]
"""Receives one line for the sponsor about a decision or a change to the data."""


class InvalidRequestError(HydraError):
    """The model, the data and the options do not fit together."""


@dataclass(frozen=True, slots=True)
class TrainingOptions:
    """The training options of `job create`, which documents them. None selects a default."""

    task: TaskName | None = None
    lora: int = 0
    head_only: bool = False
    epochs: float | None = None
    steps: int | None = None
    batch: int | None = None
    lr: float | None = None
    max_length: int | None = None
    image_size: int | None = None
    validation_split: float | None = None
    round_steps: int | None = None
    audit_rate: float | None = None
    min_trainers: int = 2
    seed: int = 1
    browsers: bool = False


@dataclass(frozen=True, slots=True)
class Defaults:
    """Hyperparameters for a kind of job. `lr` applies at `batch` and grows with the square root of the batch size."""

    epochs: float
    batch: int
    lr: float
    max_validation: int


FROM_SCRATCH = Defaults(epochs=10, batch=64, lr=2e-3, max_validation=2000)


def infer_task(columns: Sequence[Column]) -> TaskName:
    """Return the task that the roles and kinds of a dataset's columns suggest."""
    if any(column.kind == "image" for column in with_role(columns, "input")):
        return "image-classification"
    return "text-classification" if with_role(columns, "label") else "causal-lm"


def class_names(columns: Sequence[Column]) -> tuple[str, ...]:
    """Return the names of the label column's classes. Raises InvalidRequestError unless there are at least two."""
    names = next((column.names for column in with_role(columns, "label")), ())
    if len(names) < 2:
        raise InvalidRequestError(
            f"the data has only the class {names[0]!r}" if names else "the data has no class labels",
            expected="at least two classes",
            remedy="name the column with --label, or put images into one folder per class",
        )
    return names


def finetuning_defaults(task: TaskName, options: TrainingOptions, width: int) -> Defaults:
    """Return the defaults for a pretrained model with hidden size `width`."""
    if task == "causal-lm":
        return Defaults(1, 16, min(1e-3, 0.8 / width) if options.lora else min(1e-4, 0.03 / width), 100)
    if options.head_only or options.lora:
        return Defaults(3, 32, 2e-3 if options.head_only else 5e-4, 1000)
    # Narrow text encoders need much higher rates than BERT-base's 5e-5.
    return Defaults(3, 32, min(2e-4, 5e-5 * (768 / width) ** 2) if task == "text-classification" else 3e-5, 1000)


def validation_size(options: TrainingOptions, defaults: Defaults, rows: int) -> int:
    """Return how many of `rows` to hold out."""
    if options.validation_split is None:
        return min(rows // 10, defaults.max_validation)
    return int(rows * options.validation_split)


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
    total = train * (options.epochs or max(defaults.epochs, min(MAX_DEFAULT_EPOCHS, MIN_STEPS * batch / train)))
    if not options.batch and not options.steps:
        while batch < MAX_DEFAULT_BATCH and total / (2 * batch) >= max(MIN_STEPS, TRAFFIC_TARGET / (4 * parameters)):
            batch *= 2
    steps = options.steps or math.ceil(total / batch)
    lr = options.lr or float(f"{defaults.lr * math.sqrt(min(batch, MAX_DEFAULT_BATCH) / defaults.batch):.1e}")
    warmup = min(steps // 10, 500)
    return {
        "optimizer": {"name": "adamw", "lr": lr, "weight_decay": 0.01, "schedule": "linear", "warmup": warmup},
        "max_grad_norm": 1.0,
        "global_batch": batch,
        "steps": steps,
        "round_steps": options.round_steps or min(steps, 200, max(20, math.ceil(steps / 10))),
        # The half keeps `int(samples * validation_split)` from rounding down to one less.
        "validation_split": (validation + 0.5) / samples if validation else 0.0,
        "audit_rate": 0.05 if options.audit_rate is None else options.audit_rate,
        "min_trainers": options.min_trainers,
        "seed": options.seed,
        "browser_wait": BROWSER_WAIT if options.browsers else 0.0,
    }


def _default_batch(options: TrainingOptions, defaults: Defaults) -> int:
    return BROWSER_BATCH if options.browsers else defaults.batch
