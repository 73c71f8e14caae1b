"""Default batch sizes, numbers of steps and learning rates for each kind of job, as one machine would train it.

The functions `*_defaults` return a `Defaults`, and `schedule` combines it with the sponsor's options.
"""

import math
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from typing import Any

from hydra_node.compute.optim import muon
from hydra_node.compute.spec import EngineSpec
from hydra_node.models import phones
from hydra_node.models.options import TrainingOptions, check_overrides
from hydra_node.models.recipe import Task

TRAFFIC_TARGET = 8e9
"""The bytes of gradients that one trainer should send in a whole job.

Each step sends one gradient. If a job would send more, its default batch size is doubled, so that it takes fewer steps.
"""
MIN_STEPS = 50
MAX_DEFAULT_EPOCHS = 20
MAX_DEFAULT_BATCH = 512

ADAMW = {"name": "adamw"}
# A job has few steps, of which the usual momentum would span too many. Muon's updates have a fixed size from the first
# step on, so it needs no warmup.
MUON = {"name": "muon", "beta1": 0.75, "schedule": "trapezoid", "warmup": 0}


@dataclass(frozen=True, slots=True)
class Defaults:
    """The default hyperparameters of one kind of job, from which `schedule` derives those of a particular job.

    Attributes:
        epochs: The number of passes over the data. A small dataset gets more.
        batch: The smallest default number of samples in an optimizer step.
        lr: The peak learning rate at `batch`. It grows with the square root of the batch size.
        max_validation: The most held-out rows that are scored.
        short_job_lr: A lower limit on the learning rate. It applies up to MIN_STEPS, and then falls with the square
            root of the number of steps.
        short_job_batch: A smaller batch is too noisy for `short_job_lr`, and lowers that limit in proportion.
        sample_grad_norm: The typical L2 norm of one sample's gradient, if known. It sets the limit for clipping.
        max_lr: The most to which a large batch raises `lr`, or 0 for no limit.
        max_batch: The size up to which the batch grows with the data. Only a plan for many trainers exceeds it.
        max_epochs: The most passes that a small dataset gets.
        optimizer: The optimizer's name, and any settings that differ from its usual ones.
    """

    epochs: float
    batch: int
    lr: float
    max_validation: int
    short_job_lr: float = 0.0
    short_job_batch: int = 1
    sample_grad_norm: float = math.inf
    max_lr: float = 0.0
    max_batch: int = MAX_DEFAULT_BATCH
    max_epochs: float = MAX_DEFAULT_EPOCHS
    optimizer: Mapping[str, Any] = field(default_factory=lambda: ADAMW)


FROM_SCRATCH = Defaults(epochs=10, batch=64, lr=2e-3, max_validation=2000)
"""The defaults for a small network with random initial weights."""


def finetuning_defaults(task: Task, options: TrainingOptions, width: int) -> Defaults:
    """Return the default hyperparameters for fine-tuning a pretrained transformers model with hidden size `width`."""
    if task.generates:
        return _generation_defaults(task, options, width)
    if options.lora and task is not Task.IMAGE_CLASSIFICATION:
        return _text_adapter_defaults(width)
    if options.head_only or options.lora:
        return Defaults(3, 32, 2e-3 if options.head_only else 5e-4, 1000)
    if task is Task.IMAGE_CLASSIFICATION:
        return Defaults(3, 32, 3e-5, 1000)
    # Narrow text encoders need much higher rates than BERT-base's 5e-5.
    return Defaults(3, 32, min(2e-4, 5e-5 * (768 / width) ** 2), 1000)


def _generation_defaults(task: Task, options: TrainingOptions, width: int) -> Defaults:
    if task is Task.PREFERENCE:
        # A pair says far less than a response, so the rate is a fifth of a chat's, and more passes memorize the pairs.
        return Defaults(1, 16, min(3e-4, 0.16 / width), 300, max_batch=64, max_epochs=3)
    if task is Task.CAUSAL_LM:
        return Defaults(1, 16, min(1e-3, 0.8 / width) if options.lora else min(1e-4, 0.03 / width), 100)
    # Clips take so long that fewer steps would save one machine nothing, and larger batches learn less from each clip.
    if options.lora and options.lora <= muon.MAX_RANK:
        lr = min(3e-3, 1.15 / width)
        usual = Defaults(5, 16, lr, 200, max_lr=2 * lr, max_batch=32, optimizer=MUON)
        return replace(usual, short_job_lr=2.4 * lr, short_job_batch=32)  # many trainers take few steps
    lr = min(2e-3, 0.8 / width) if options.lora else min(1e-4, 0.03 / width)
    return Defaults(5, 16, lr, 200, max_lr=lr, max_batch=32)


def ctc_defaults(clips: int, *, is_quick: bool) -> Defaults:
    """Return the default hyperparameters for teaching a speech encoder to write, on so many `clips`."""
    batch = 8 if clips < 3000 else 16 if clips < 12_000 else 32
    # A new head needs some hundreds of steps, however few clips there are.
    epochs = min(max(8 if is_quick else 5, round(400 * batch / clips)), MAX_DEFAULT_EPOCHS)
    optimizer = {"name": "block-muon", "schedule": "trapezoid", "warmup": 5}
    lr = 3e-3 * math.sqrt(batch / 8)
    return Defaults(epochs, batch, lr, 200, max_lr=1e-2, max_batch=batch, optimizer=optimizer)


def _text_adapter_defaults(width: int) -> Defaults:
    # Adapters start at zero, and at their usual rate they lag far behind full fine-tuning after a few dozen steps.
    highest_lr = min(3e-3, 1.15 / width)
    # A fitted output layer leaves a short job less to catch up on, and more to lose.
    return Defaults(5, 32, max(5e-4, highest_lr / 3), 1000, short_job_lr=highest_lr / 2, max_lr=highest_lr)


def pretraining_defaults(width: int) -> Defaults:
    """Return the default hyperparameters for training a transformers model of hidden size `width` from scratch."""
    return Defaults(3, 32, min(2e-3, 0.25 / width), 500)


def mlp_defaults(features: int) -> Defaults:
    """Return the default hyperparameters of the built-in MLP on images with that many input `features`."""
    # AdamW moves a weight by about the learning rate in each step, and the initial weights are of the order of
    # 1 / sqrt(features). At the usual rate, a short job on small images would leave them almost as they were.
    short_job_lr = min(0.03, 0.1 / math.sqrt(features))
    return replace(FROM_SCRATCH, short_job_lr=short_job_lr, sample_grad_norm=4.0)


def table_defaults(rows: int, signal: float = 1.0) -> Defaults:
    """Return the default hyperparameters of the built-in MLP on a table.

    Args:
        rows: The number of rows in the table.
        signal: How learnable the labels are, from 0 for pure noise to 1, as `BoostedTrees.estimate_signal` measures it.
            The learning rate is proportional to it, down to a fifth of the full rate.
    """
    # Each step of a paid job waits for the network. So the batch grows with the table, and the usual 20 epochs give
    # way to keep a job between about 100 and 1,000 steps.
    min_batch = 128
    samples = min(max(100 * min_batch, 20 * rows), 1000 * MAX_DEFAULT_BATCH)
    batch = min(max(min_batch, 2 * _critical_batch(samples)), MAX_DEFAULT_BATCH)
    epochs = min(max(2, samples / rows), 40)
    # At the full rate, the network would memorize a noisy table. Fewer steps would prevent that too, but would give a
    # false step more weight. The minimum is for patterns that trees overlook.
    lr = 0.01 * max(0.2, signal)
    return replace(FROM_SCRATCH, epochs=epochs, batch=batch, lr=lr, sample_grad_norm=1.0)


def scored_rows(options: TrainingOptions, defaults: Defaults) -> int | None:
    """Return the most held-out rows that a job scores, or None (all) if the sponsor has set `validation_split`."""
    return defaults.max_validation if options.validation_split is None else None


def rows_needed(options: TrainingOptions, defaults: Defaults, rows: int) -> int:
    """Return how many of its training `rows` a job will read. A job shorter than one epoch reads fewer than all."""
    if options.steps:
        return min(rows, options.steps * (options.batch or _default_batch(options, defaults)))
    return min(rows, math.ceil(rows * (options.epochs or 1)))


def schedule(
    options: TrainingOptions, defaults: Defaults, samples: int, validation: int, parameters: int
) -> dict[str, Any]:
    """Choose a job's batch size, number of steps and optimizer settings, and return them as fields of an `EngineSpec`.

    Args:
        options: The sponsor's choices.
        defaults: Values for what the sponsor left open.
        samples: The number of samples in the job's dataset, including the held-out ones.
        validation: The number of held-out samples.
        parameters: The number of trainable parameters, which determines the traffic of a step.
    """
    train = samples - validation
    batch = options.batch or min(_default_batch(options, defaults), train)
    # Small datasets get more epochs, since a new output layer or adapter needs some dozens of steps.
    default_epochs = max(defaults.epochs, min(defaults.max_epochs, MIN_STEPS * batch / train))
    total = train * (options.epochs or default_epochs)
    if not options.batch and not options.steps:
        batch = max(batch, min(_critical_batch(total), train, defaults.max_batch))
        if options.browsers:
            batch = max(batch, min(options.planned_trainers * phones.AMPLE_SHARE, int(total / MIN_STEPS)))
        affordable_steps = max(MIN_STEPS, TRAFFIC_TARGET / (4 * parameters))
        while batch < defaults.max_batch and total / (2 * batch) >= affordable_steps:
            batch *= 2
    steps = options.steps or math.ceil(total / batch)
    return {
        **optimizer_fields(options, defaults, batch, steps),
        # The half keeps `int(samples * validation_split)` from rounding down to one less.
        "validation_split": (validation + 0.5) / samples if validation else 0.0,
        "min_trainers": options.planned_trainers,
        "seed": options.seed,
        "browsers": options.browsers,
    }


def optimizer_fields(options: TrainingOptions, defaults: Defaults, batch: int, steps: int) -> dict[str, Any]:
    """Return the optimizer settings and the gradient clipping for a job of `steps` steps of `batch` samples each.

    The result has fields of an `EngineSpec`, including `global_batch` and `steps`. Unless the sponsor has set the
    learning rate, it is scaled to the batch size and the job's length as `Defaults` describes.
    """
    lr_for_batch = defaults.lr * math.sqrt(min(batch, MAX_DEFAULT_BATCH) / defaults.batch)
    if defaults.max_lr:
        lr_for_batch = min(lr_for_batch, max(defaults.lr, defaults.max_lr))
    lr_for_steps = defaults.short_job_lr * math.sqrt(min(1, MIN_STEPS / steps))
    lr_for_steps *= min(1, batch / defaults.short_job_batch)
    lr = options.lr or float(f"{max(lr_for_batch, lr_for_steps):.1e}")
    warmup = min(steps // 10, 500)
    # The trainer that leads a step can leave out all others, and then only clipping bounds a false gradient. A limit
    # far above the norm of an honest gradient lets one false step outweigh many true ones. A limit below that norm
    # slows a short job.
    max_grad_norm = min(1.0, defaults.sample_grad_norm / math.sqrt(batch))
    return {
        "optimizer": {"lr": lr, "weight_decay": 0.01, "schedule": "linear", "warmup": warmup, **defaults.optimizer},
        "max_grad_norm": max_grad_norm,
        "global_batch": batch,
        "steps": steps,
    }


def apply_overrides[Spec: EngineSpec](spec: Spec, overrides: Mapping[str, Any]) -> Spec:
    """Return a copy of a job's spec with the fields that the sponsor sets directly, such as `codec`.

    The settings within `optimizer` are replaced one by one, so the sponsor can change one and keep the others.

    Raises:
        InvalidRequestError: A field is not OVERRIDABLE.
        InvalidSpecError: A value is invalid.
    """
    check_overrides(overrides)
    fields = spec.to_dict()
    for name, value in overrides.items():
        planned = fields[name]
        if name == "optimizer" and isinstance(value, Mapping) and value.get("name") == "sgd":
            # SGD would refuse the planned optimizer's other settings, such as its betas.
            planned = {key: planned[key] for key in ("lr", "weight_decay", "schedule", "warmup")}
        if isinstance(planned, dict) and isinstance(value, Mapping):
            fields[name] = planned | dict(value)
        else:
            fields[name] = value
    return spec.make(**fields)


def _critical_batch(samples: float) -> int:
    """Return a batch size, a power of two, that costs a job of so many `samples` in all little accuracy.

    The critical batch size grows with about the square root of the data, and hardly depends on the model (Zhang et al.
    2024, arXiv 2410.21676). The trainers play no part in it, so any number of them takes the same steps.
    """
    exponent = round(math.log2(math.sqrt(samples) / 2))
    return min(1 << max(0, exponent), MAX_DEFAULT_BATCH)


def _default_batch(options: TrainingOptions, defaults: Defaults) -> int:
    return phones.MIN_BATCH if options.browsers else defaults.batch
