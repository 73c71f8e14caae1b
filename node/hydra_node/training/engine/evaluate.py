"""Model evaluation, export and loading."""

import json
from pathlib import Path
from typing import NamedTuple

import torch
from safetensors import SafetensorError
from safetensors.torch import load, save
from torch import nn

from hydra_node.training.config.spec import TrainingSpec, parse
from hydra_node.training.data.samples import Samples
from hydra_node.training.engine import serialization
from hydra_node.training.engine.compute import FlatModel
from hydra_node.training.engine.state import InvalidStateError
from hydra_node.training.models import factory
from hydra_node.training.optim.optimizers import Vector


class EvalResult(NamedTuple):
    """Mean cross-entropy in nats and top-1 accuracy in [0, 1] (next-token accuracy for a language model)."""

    loss: float
    accuracy: float


def evaluate(spec: TrainingSpec, parameters: Vector, samples: Samples) -> EvalResult:
    """Evaluate a model on the CPU.

    Args:
        spec: Spec that defines the model.
        parameters: Float32 vector of shape (parameter_count(spec),).
        samples: At least one sample, prepared by `samples.for_spec`.

    Returns:
        The mean loss and accuracy over `samples`.

    Raises:
        InvalidVectorError: `parameters` has the wrong shape.
    """
    model = FlatModel.of(spec)
    model.load(parameters)
    model.module.eval()
    loss = correct = 0.0
    with torch.no_grad():
        for start in range(0, len(samples), model.micro_batch_size):
            losses, hits = model.losses(samples, start)
            loss, correct = loss + float(losses.sum()), correct + float(hits.sum())
    return EvalResult(loss / len(samples), correct / len(samples))


def accuracy(spec: TrainingSpec, parameters: Vector, samples: Samples) -> float:
    """Return only the accuracy of `evaluate`."""
    return evaluate(spec, parameters, samples).accuracy


def checkpoint(spec: TrainingSpec, parameters: Vector, step: int) -> bytes:
    """Serialize the model's `state_dict` for export.

    Args:
        spec: Spec that defines the model; stored in the metadata.
        parameters: Float32 vector of shape (parameter_count(spec),).
        step: Number of completed steps; stored in the metadata.

    Returns:
        The contents of a safetensors file. Equal arguments give identical bytes.
    """
    model = FlatModel.of(spec)
    model.load(parameters)
    named = {name: tensor.contiguous() for name, tensor in model.module.state_dict().items()}
    metadata = json.dumps({"spec": spec.model_dump(mode="json"), "step": step}, sort_keys=True)
    return bytes(save(named, metadata={"hydra": metadata}))


def load_exported(path: str | Path) -> nn.Module:
    """Load an exported model for inference.

    Args:
        path: File written by `hydra-node job export`.

    Returns:
        A CPU module in eval mode that maps inputs of shape (N, *spec.shape), multiplied by `spec.scale`, to logits.

    Raises:
        InvalidTensorsError: The file is not valid safetensors.
        InvalidStateError: The spec is missing or does not match the tensors.
        InvalidSpecError: The spec is invalid.
        InvalidPluginError: The model's plug-in is missing or incompatible.
    """
    data = Path(path).read_bytes()
    _, metadata = serialization.load(data)
    try:
        spec = json.dumps(json.loads(metadata["hydra"])["spec"])
    except (KeyError, TypeError, ValueError):
        raise InvalidStateError(f"{path} has no training spec", expected="output of: hydra-node job export") from None
    return _module(parse(spec.encode()), data).eval()


def read_checkpoint(spec: TrainingSpec, data: bytes) -> Vector:
    """Read the parameters from a checkpoint.

    Args:
        spec: Spec that defines the model.
        data: Output of `checkpoint`.

    Returns:
        A float32 vector of shape (parameter_count(spec),).

    Raises:
        InvalidStateError: The data is malformed or its tensors do not match the model.
    """
    return FlatModel(_module(spec, data)).vector()


def _module(spec: TrainingSpec, data: bytes) -> nn.Module:
    module = factory.build(spec)
    try:
        module.load_state_dict(load(data))
    except (SafetensorError, RuntimeError, KeyError, TypeError) as error:
        raise InvalidStateError(f"the checkpoint does not match this job's model: {error}") from error
    return module
