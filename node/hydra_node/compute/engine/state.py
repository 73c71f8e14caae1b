"""The training state that all trainers and validators of a job replicate, and the files in which it is saved.

A serialized *state* has all that is needed to continue training. A *checkpoint* file has only the trainable weights,
and is what a job publishes as its result.
"""

import json
from dataclasses import dataclass
from typing import Annotated, Self

import msgspec
import numpy as np
from blake3 import blake3

from hydra_node.allreduce.tensor.vectors import raw
from hydra_node.compute.data.sampler_state import SamplerState
from hydra_node.compute.engine.manifest import ProgramLayout
from hydra_node.compute.engine.model import Model
from hydra_node.compute.engine.serialization import InvalidTensorsError, buffers, load, save
from hydra_node.compute.optim import optimizers
from hydra_node.compute.optim.optimizers import Optimizer, Vector, canonicalize
from hydra_node.compute.spec import MAX_SPEC_BYTES, EngineSpec
from hydra_node.errors import HydraError

_HEADER = "hydra"
STATE_VECTORS = 3  # at most: the parameters and two optimizer slots
_MAX_HEADER_BYTES = 16 << 20


class InvalidStateError(HydraError):
    """A serialized training state or checkpoint is malformed, or does not match the job's model."""


@dataclass(slots=True)
class TrainState:
    """All that is needed to continue a training job. It is identical on every honest trainer and validator.

    Attributes:
        step: The number of optimizer steps so far, which is also the index of the next step.
        parameters: The trainable weights, as one flat float32 vector.
        optimizer: The optimizer with its running averages.
        sampler_state: Which samples have been trained on, and by whom.
    """

    step: int
    parameters: Vector
    optimizer: Optimizer
    sampler_state: SamplerState

    @classmethod
    def start(cls, spec: EngineSpec, model: Model) -> Self:
        """Return a job's training state before its first step, with a copy of the weights of a newly loaded `model`."""
        optimizer = optimizers.build(spec, model.program.shapes())
        return cls(0, model.vector(), optimizer, SamplerState())

    @classmethod
    def initial(cls, program: ProgramLayout) -> Self:
        """Return a job's training state before its first step, reading the initial weights from the program's files."""
        optimizer = optimizers.build(program.spec, program.shapes())
        return cls(0, program.read_parameters(), optimizer, SamplerState())

    def apply(self, gradient: Vector, sampler_state: SamplerState) -> None:
        """Advance the state in place by one optimizer step, given the mean `gradient` and the new `sampler_state`."""
        self.optimizer.update(self.step, self.parameters, gradient)
        # A run that diverges has NaNs, whose bits differ between processors, and the state's digest covers them.
        for vector in self._vectors().values():
            canonicalize(vector)
        self.sampler_state = sampler_state
        self.step += 1

    def digest(self) -> bytes:
        """Return the BLAKE3 digest of the step, sampler state, parameters and optimizer state."""
        hasher = blake3(self._header())
        for _, vector in sorted(self._vectors().items()):
            hasher.update(raw(vector))
        return hasher.digest()

    def to_bytes(self) -> memoryview:
        """Serialize the parameters and optimizer state as safetensors, with step and sampler state as metadata."""
        return save(self._vectors(), {_HEADER: self._header().decode()})

    def buffers(self) -> list[memoryview]:
        """Return the serialized state as a list of buffers to be written in order, without copying the weights.

        The buffers share the state's memory, so they are valid only until the next step. Joined, they equal `to_bytes`.
        """
        return buffers(self._vectors(), {_HEADER: self._header().decode()})

    @classmethod
    def from_bytes(cls, program: ProgramLayout, data: bytes | memoryview) -> Self:
        """Parse a training state that `to_bytes` has serialized, which may be untrusted.

        The result may share `data`'s memory.

        Raises:
            InvalidStateError: The data is malformed, or does not have the vectors that the job's model and optimizer
                need.
        """
        size = program.spec.parameters
        optimizer = optimizers.build(program.spec, program.shapes())
        try:
            vectors, metadata = load(data)
            header = msgspec.json.decode(metadata[_HEADER], type=_Header)
        except (InvalidTensorsError, msgspec.DecodeError, RecursionError, ValueError, KeyError, TypeError) as error:
            raise InvalidStateError(f"invalid training state: {error}", remedy="fetch it from another peer") from error
        expected = {"parameters", *optimizer.slots}
        is_well_typed = all(vector.shape == (size,) and vector.dtype == np.float32 for vector in vectors.values())
        if set(vectors) != expected or not is_well_typed:
            raise InvalidStateError(
                f"the training state contains {sorted(vectors)}", expected=f"{sorted(expected)}, each float32[{size}]"
            )
        parameters = vectors.pop("parameters")
        optimizer.slots.update(vectors)
        return cls(header.step, parameters, optimizer, header.sampler_state)

    def _header(self) -> bytes:
        return msgspec.json.encode({"step": self.step, "ledger": self.sampler_state}, order="deterministic")

    def _vectors(self) -> dict[str, Vector]:
        return {"parameters": self.parameters, **self.optimizer.slots}


def max_state_bytes(spec: EngineSpec) -> int:
    """Return an upper bound on the size of a job's serialized training state, with which a download can be limited."""
    return 4 * STATE_VECTORS * spec.parameters + _MAX_HEADER_BYTES


def checkpoint_buffers(program: ProgramLayout, parameters: Vector, step: int) -> list[memoryview]:
    """Return a checkpoint file, in safetensors format, as a list of buffers to be written in order.

    The file holds the trainable `parameters` after `step` steps under their own names, and the job's spec as metadata.
    The buffers share the memory of `parameters`.
    """
    metadata = json.dumps({"spec": program.spec.to_dict(), "step": step}, sort_keys=True)
    return buffers(program.unflatten(parameters), {"hydra": metadata})


def read_checkpoint(program: ProgramLayout, data: bytes) -> Vector:
    """Parse an untrusted checkpoint file of a job, and return its trainable weights as one flat vector.

    Raises:
        InvalidStateError: The file is malformed, or its tensors do not have the names and shapes of the job's model.
    """
    shapes = program.shapes()
    # No other thread runs while the header is parsed. Escapes lengthen the spec and the names in it.
    max_header_bytes = 3 * MAX_SPEC_BYTES + sum(12 * len(name) + 256 for name in shapes)
    try:
        tensors, _ = load(data, max_header_bytes)
    except InvalidTensorsError as error:
        raise InvalidStateError(f"the checkpoint is malformed: {error}") from error
    if {name: tensor.shape for name, tensor in tensors.items()} != shapes:
        raise InvalidStateError("the checkpoint does not match this job's model")
    return np.concatenate([tensors[name].reshape(-1) for name in shapes], dtype=np.float32)


class _Header(msgspec.Struct):
    step: Annotated[int, msgspec.Meta(ge=0)]
    sampler_state: SamplerState = msgspec.field(name="ledger")
