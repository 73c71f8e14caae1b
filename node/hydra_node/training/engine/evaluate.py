"""How good a trained model is, and the file that people load it from."""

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


class Quality(NamedTuple):
    """Mean cross-entropy, and the share of samples (of next tokens, for a model of text) that are predicted right."""

    loss: float
    accuracy: float


def evaluate(spec: TrainingSpec, parameters: Vector, samples: Samples) -> Quality:
    """What the model is worth on `samples`, of which there must be at least one."""
    model = FlatModel.of(spec)
    model.load(parameters)
    model.module.eval()
    loss = right = 0.0
    with torch.no_grad():
        for start in range(0, len(samples), model.chunk):
            losses, hits = model.losses(samples, start)
            loss, right = loss + float(losses.sum()), right + float(hits.sum())
    return Quality(loss / len(samples), right / len(samples))


def accuracy(spec: TrainingSpec, parameters: Vector, samples: Samples) -> float:
    """Share of `samples` whose most likely class is their label."""
    return evaluate(spec, parameters, samples).accuracy


def checkpoint(spec: TrainingSpec, parameters: Vector, step: int) -> bytes:
    """The model as safetensors under torch's names, with the spec in the metadata; the same bytes for everybody."""
    model = FlatModel.of(spec)
    model.load(parameters)
    named = {name: tensor.contiguous() for name, tensor in model.module.state_dict().items()}
    about = json.dumps({"spec": spec.model_dump(mode="json"), "step": step}, sort_keys=True)
    return bytes(save(named, metadata={"hydra": about}))


def load_exported(path: str | Path) -> nn.Module:
    """The model in a file of `hydra-node job export`, ready to predict.

    Raises InvalidTensorsError, InvalidStateError, InvalidSpecError, InvalidPluginError.
    """
    data = Path(path).read_bytes()
    _, metadata = serialization.load(data)
    try:
        spec = json.dumps(json.loads(metadata["hydra"])["spec"])
    except (KeyError, TypeError, ValueError):
        raise InvalidStateError(
            f"{path} does not say which model it holds", expected="a file of: hydra-node job export"
        ) from None
    return _module(parse(spec.encode()), data).eval()


def read_checkpoint(spec: TrainingSpec, data: bytes) -> Vector:
    """The parameters of a checkpoint as one vector, each tensor checked against the spec's model."""
    return FlatModel(_module(spec, data)).vector()


def _module(spec: TrainingSpec, data: bytes) -> nn.Module:
    module = factory.build(spec)
    try:
        module.load_state_dict(load(data))
    except (SafetensorError, RuntimeError, KeyError, TypeError) as error:
        raise InvalidStateError(f"the checkpoint does not hold this job's model: {error}") from error
    return module
