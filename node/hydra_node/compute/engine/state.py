"""The replicated training state, its serialization and its digest."""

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
    """A serialized training state is malformed or does not match the job."""


@dataclass(slots=True)
class TrainState:
    """The state after `step` optimizer steps; `step` is also the index of the next one."""

    step: int
    parameters: Vector
    optimizer: Optimizer
    sampler_state: SamplerState

    @classmethod
    def start(cls, spec: EngineSpec, model: Model) -> Self:
        """Return the initial state, given a newly built `model`."""
        optimizer = optimizers.build(spec, model.program.shapes())
        return cls(0, model.vector(), optimizer, SamplerState())

    @classmethod
    def initial(cls, program: ProgramLayout) -> Self:
        """Return the initial state, reading the weights from the program's files."""
        optimizer = optimizers.build(program.spec, program.shapes())
        return cls(0, program.read_parameters(), optimizer, SamplerState())

    def apply(self, gradient: Vector, sampler_state: SamplerState) -> None:
        """Take one optimizer step with the aggregated `gradient`."""
        self.optimizer.update(self.step, self.parameters, gradient)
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
        """Return the consecutive parts of `to_bytes` without copying. They are valid until the next step."""
        return buffers(self._vectors(), {_HEADER: self._header().decode()})

    @classmethod
    def from_bytes(cls, program: ProgramLayout, data: bytes | memoryview) -> Self:
        """Deserialize the output of `to_bytes` and validate it against the program. The result may alias `data`."""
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
    """Return an upper bound on the size of a job's serialized state."""
    return 4 * STATE_VECTORS * spec.parameters + _MAX_HEADER_BYTES


def checkpoint_buffers(program: ProgramLayout, parameters: Vector, step: int) -> list[memoryview]:
    """Return the consecutive parts of a safetensors file with the weights after `step` steps, without copying."""
    metadata = json.dumps({"spec": program.spec.to_dict(), "step": step}, sort_keys=True)
    return buffers(program.unflatten(parameters), {"hydra": metadata})


def read_checkpoint(program: ProgramLayout, data: bytes) -> Vector:
    """Return the flat parameters in a file from `checkpoint_buffers`. Raises InvalidStateError for any other file."""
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
