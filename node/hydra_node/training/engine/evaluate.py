"""Model evaluation and checkpoints."""

import json
from collections.abc import Iterable
from pathlib import Path
from typing import NamedTuple

import numpy as np
import torch
from torch import nn

from hydra_node.training.config.spec import parse
from hydra_node.training.data.samples import Samples, SampleSource
from hydra_node.training.engine import serialization
from hydra_node.training.engine.compute import FlatModel
from hydra_node.training.engine.profiler import build_model_within_memory
from hydra_node.training.engine.state import InvalidStateError
from hydra_node.training.optim.optimizers import Vector
from hydra_node.training.tasks.base import Loss, Task
from hydra_node.training.tasks.builtin import WEIGHTS_FILE
from hydra_node.training.tasks.registry import load_task


class EvalResult(NamedTuple):
    """Mean cross-entropy in nats and top-1 accuracy in [0, 1] (next-token accuracy for a language model)."""

    loss: float
    accuracy: float

    @classmethod
    def of(cls, losses: Iterable[Loss]) -> "EvalResult":
        """Average over the labels or tokens of at least one batch."""
        total, correct, targets = (sum(map(float, each)) for each in zip(*losses, strict=True))
        return cls(total / max(1, targets), correct / max(1, targets))


def evaluate_batch(model: FlatModel, batch: Samples) -> Loss:
    """Return the loss of one micro-batch in eval mode."""
    model.module.eval()
    with torch.no_grad():
        return model.loss(batch)


def evaluate(task: Task, parameters: Vector, samples: SampleSource) -> EvalResult:
    """Evaluate a model on the CPU.

    Args:
        task: Task that defines the model.
        parameters: Float32 vector of shape (parameter_count(spec),).
        samples: At least one sample.

    Returns:
        The mean loss and accuracy over `samples`.

    Raises:
        InvalidVectorError: `parameters` has the wrong shape.
    """
    model = build_model_within_memory(task, samples, "cpu", None, vectors=0)
    model.load(parameters)
    return EvalResult.of(evaluate_batch(model, batch) for batch in samples.batches(model.micro_batch_size))


def accuracy(task: Task, parameters: Vector, samples: SampleSource) -> float:
    """Return only the accuracy of `evaluate`."""
    return evaluate(task, parameters, samples).accuracy


def checkpoint(task: Task, parameters: Vector, step: int) -> bytes:
    """Serialize the trainable parameters by name.

    Args:
        task: Task that defines the model; its spec is stored in the metadata.
        parameters: Float32 vector of shape (parameter_count(spec),).
        step: Number of completed steps; stored in the metadata.

    Returns:
        The contents of a safetensors file. Equal arguments give identical bytes.
    """
    return b"".join(checkpoint_buffers(task, parameters, step))


def checkpoint_buffers(task: Task, parameters: Vector, step: int) -> list[memoryview]:
    """Return the consecutive parts of `checkpoint` without copying the parameters."""
    shapes = task.shapes()
    parts = np.split(parameters, np.cumsum([shape.numel() for shape in shapes.values()])[:-1])
    named = {name: part.reshape(shape) for (name, shape), part in zip(shapes.items(), parts, strict=True)}
    metadata = json.dumps({"spec": task.spec.model_dump(mode="json"), "step": step}, sort_keys=True)
    return serialization.buffers(named, {"hydra": metadata})


def load_exported(path: str | Path) -> nn.Module:
    """Load an exported built-in or plug-in model for inference. Pretrained models load with `from_pretrained`.

    Args:
        path: Folder or .safetensors file written by `hydra-node job export`.

    Returns:
        A CPU module in eval mode that maps inputs of shape (N, *spec.shape), multiplied by `spec.scale`, to logits.

    Raises:
        InvalidTensorsError: The file is not valid safetensors.
        InvalidStateError: The spec is missing.
        InvalidWeightsError: The tensors do not match the spec.
        InvalidSpecError: The spec is invalid.
        InvalidPluginError: The model's plug-in is missing or incompatible.
    """
    return exported_task(path).build().eval()


def exported_task(path: str | Path) -> Task:
    """Return the task whose initial weights are an exported model. See `load_exported`."""
    file = Path(path) / WEIGHTS_FILE if Path(path).is_dir() else Path(path)
    _, metadata = serialization.load(file.read_bytes())
    try:
        spec = json.dumps(json.loads(metadata["hydra"])["spec"])
    except (KeyError, TypeError, ValueError):
        raise InvalidStateError(f"{path} has no training spec", expected="output of: hydra-node job export") from None
    return load_task(parse(spec.encode()), [file])


def read_checkpoint(task: Task, data: bytes) -> Vector:
    """Read the parameters from a checkpoint.

    Args:
        task: Task that defines the model.
        data: Output of `checkpoint`.

    Returns:
        A float32 vector of shape (parameter_count(spec),).

    Raises:
        InvalidStateError: The data is malformed or its tensors do not match the model.
    """
    try:
        tensors, _ = serialization.load(data)
    except serialization.InvalidTensorsError as error:
        raise InvalidStateError(f"the checkpoint is malformed: {error}") from error
    shapes = task.shapes()
    if {name: tensor.shape for name, tensor in tensors.items()} != shapes:
        raise InvalidStateError("the checkpoint does not match this job's model")
    return np.concatenate([tensors[name].reshape(-1) for name in shapes], dtype=np.float32)
