"""Model evaluation and checkpoints."""

import json
from collections.abc import Iterable
from typing import NamedTuple

import numpy as np

from hydra_node.compute.data.samples import SampleSource
from hydra_node.compute.engine import serialization
from hydra_node.compute.engine.model import FlatModel, Score
from hydra_node.compute.engine.profiler import build_model_within_memory
from hydra_node.compute.engine.program import Program
from hydra_node.compute.engine.state import InvalidStateError
from hydra_node.compute.optim.optimizers import Vector

_SORTED_MICRO_BATCHES = 16  # read at once, so that samples of similar length can share a micro-batch


class EvalResult(NamedTuple):
    """The mean loss per target, and the fraction of targets predicted correctly (0 if the program does not count)."""

    loss: float
    accuracy: float

    @classmethod
    def of(cls, scores: Iterable[Score]) -> "EvalResult":
        """Average over the labels or tokens of several batches."""
        loss = correct = targets = 0.0
        for score in scores:
            loss += score.loss
            correct += score.correct
            targets += score.targets
        return cls(loss / max(1.0, targets), correct / max(1.0, targets))


def evaluate(program: Program, parameters: Vector, samples: SampleSource) -> EvalResult:
    """Evaluate a model on the CPU.

    Args:
        program: The job's program.
        parameters: Float32 vector of shape (spec.parameters,).
        samples: At least one sample.

    Returns:
        The mean loss and accuracy over `samples`.

    Raises:
        InvalidVectorError: `parameters` has the wrong shape.
        InsufficientMemoryError: The program does not fit in memory.
    """
    model = build_model_within_memory(program, vectors=0)
    model.load(parameters)
    return evaluate_model(model, samples)


def evaluate_model(model: FlatModel, samples: SampleSource) -> EvalResult:
    """Like `evaluate`, at the current weights of a model that is already loaded."""
    batches = samples.batches(_SORTED_MICRO_BATCHES * model.program.manifest.micro_batch)
    return EvalResult.of(model.score(batch) for batch in batches)


def accuracy(program: Program, parameters: Vector, samples: SampleSource) -> float:
    """Return only the accuracy of `evaluate`."""
    return evaluate(program, parameters, samples).accuracy


def checkpoint(program: Program, parameters: Vector, step: int) -> bytes:
    """Serialize the trainable parameters by name.

    Args:
        program: The job's program; its spec is stored in the metadata.
        parameters: Float32 vector of shape (spec.parameters,).
        step: Number of completed steps; stored in the metadata.

    Returns:
        The contents of a safetensors file. Equal arguments give identical bytes.
    """
    return b"".join(checkpoint_buffers(program, parameters, step))


def checkpoint_buffers(program: Program, parameters: Vector, step: int) -> list[memoryview]:
    """Return the consecutive parts of `checkpoint` without copying the parameters."""
    metadata = json.dumps({"spec": program.spec.model_dump(mode="json"), "step": step}, sort_keys=True)
    return serialization.buffers(program.unflatten(parameters), {"hydra": metadata})


def read_checkpoint(program: Program, data: bytes) -> Vector:
    """Read the parameters from a checkpoint.

    Args:
        program: The job's program.
        data: Output of `checkpoint`.

    Returns:
        A float32 vector of shape (spec.parameters,).

    Raises:
        InvalidStateError: The data is malformed or its tensors do not match the model.
    """
    try:
        tensors, _ = serialization.load(data)
    except serialization.InvalidTensorsError as error:
        raise InvalidStateError(f"the checkpoint is malformed: {error}") from error
    shapes = program.shapes()
    if {name: tensor.shape for name, tensor in tensors.items()} != shapes:
        raise InvalidStateError("the checkpoint does not match this job's model")
    return np.concatenate([tensors[name].reshape(-1) for name in shapes], dtype=np.float32)
