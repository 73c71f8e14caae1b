"""A job's result: how good its weights are, and the file in which they are published."""

import json
from collections.abc import Iterator

import numpy as np

from hydra_node.compute.data.samples import SampleSource
from hydra_node.compute.engine import serialization
from hydra_node.compute.engine.layout import ProgramLayout
from hydra_node.compute.engine.model import FlatModel, Score
from hydra_node.compute.engine.program import Program
from hydra_node.compute.engine.state import InvalidStateError
from hydra_node.compute.optim.optimizers import Vector
from hydra_node.compute.spec import MAX_SPEC_BYTES

_SORTED_MICRO_BATCHES = 16  # read at once, so that samples of similar length can share a micro-batch


def score_samples(model: FlatModel, samples: SampleSource) -> Iterator[Score]:
    """Yield the score of each of the `samples` at a model's current weights, though not in the samples' order."""
    for batch in samples.batches(_SORTED_MICRO_BATCHES * model.program.manifest.micro_batch):
        yield from model.score_each(batch)


def checkpoint_buffers(program: Program, parameters: Vector, step: int) -> list[memoryview]:
    """Return the consecutive parts of a safetensors file with the weights after `step` steps, without copying."""
    metadata = json.dumps({"spec": program.spec.to_dict(), "step": step}, sort_keys=True)
    return serialization.buffers(program.unflatten(parameters), {"hydra": metadata})


def read_checkpoint(program: ProgramLayout, data: bytes) -> Vector:
    """Return the flat parameters in a file from `checkpoint_buffers`. Raises InvalidStateError for any other file."""
    shapes = program.shapes()
    # No other thread runs while the header is parsed. Escapes lengthen the spec and the names in it.
    max_header_bytes = 3 * MAX_SPEC_BYTES + sum(12 * len(name) + 256 for name in shapes)
    try:
        tensors, _ = serialization.load(data, max_header_bytes)
    except serialization.InvalidTensorsError as error:
        raise InvalidStateError(f"the checkpoint is malformed: {error}") from error
    if {name: tensor.shape for name, tensor in tensors.items()} != shapes:
        raise InvalidStateError("the checkpoint does not match this job's model")
    return np.concatenate([tensors[name].reshape(-1) for name in shapes], dtype=np.float32)
