"""The state of a training between two steps: one value, one form of bytes, one digest."""

from dataclasses import dataclass
from typing import Self

import msgspec
import numpy as np
from blake3 import blake3

from hydra_node.collective.tensor.vectors import raw
from hydra_node.errors import HydraError
from hydra_node.training.config.spec import TrainingSpec, parameter_count
from hydra_node.training.data.sampler_state import SamplerState
from hydra_node.training.engine.compute import FlatModel
from hydra_node.training.engine.serialization import InvalidTensorsError, load, save
from hydra_node.training.optim import optimizers
from hydra_node.training.optim.optimizers import Optimizer, Vector

_HEADER = "hydra"


class InvalidStateError(HydraError):
    """Bytes that are not a training state of this job."""


@dataclass(slots=True)
class TrainState:
    """`step` steps have been applied to `parameters`; the next one is number `step`."""

    step: int
    parameters: Vector
    optimizer: Optimizer
    ledger: SamplerState

    @classmethod
    def start(cls, spec: TrainingSpec, model: FlatModel | None = None) -> Self:
        """The state before the first step: alike for everybody who has the spec.

        `model` is the spec's, at its start, if the caller has it: to build one takes a while.
        """
        parameters = (model or FlatModel.of(spec)).vector()
        return cls(0, parameters, optimizers.build(spec, len(parameters)), SamplerState())

    def apply(self, gradient: Vector, ledger: SamplerState) -> None:
        """Takes one step along the agreed `gradient`."""
        self.optimizer.update(self.step, self.parameters, gradient)
        self.ledger = ledger
        self.step += 1

    def digest(self) -> bytes:
        """BLAKE3 over step, ledger, parameters and optimizer."""
        hasher = blake3(self._header())
        for _, vector in sorted(self._vectors().items()):
            hasher.update(raw(vector))
        return hasher.digest()

    def to_bytes(self) -> memoryview:
        """A copy as safetensors, with `parameters` and the optimizer's vectors; step and ledger in the metadata."""
        return save(self._vectors(), {_HEADER: self._header().decode()})

    @classmethod
    def from_bytes(cls, spec: TrainingSpec, data: bytes | memoryview) -> Self:
        """Reads what `to_bytes` wrote, and may go on in its memory; every size is checked against the spec's model."""
        size = parameter_count(spec)
        optimizer = optimizers.build(spec, size)
        try:
            vectors, metadata = load(data)
            step, ledger = _read_header(metadata[_HEADER])
        except (InvalidTensorsError, msgspec.DecodeError, ValueError, KeyError, TypeError) as error:
            raise InvalidStateError(
                f"the training state cannot be read: {error}", remedy="fetch it from another peer"
            ) from error
        expected = {"parameters", *optimizer.slots}
        if set(vectors) != expected or any(
            vector.shape != (size,) or vector.dtype != np.float32 for vector in vectors.values()
        ):
            raise InvalidStateError(
                f"the training state holds {sorted(vectors)}", expected=f"{sorted(expected)}, each of {size} float32"
            )
        parameters = vectors.pop("parameters")
        optimizer.slots.update(vectors)
        return cls(step, parameters, optimizer, ledger)

    def _header(self) -> bytes:
        return msgspec.json.encode({"step": self.step, "ledger": self.ledger}, order="deterministic")

    def _vectors(self) -> dict[str, Vector]:
        return {"parameters": self.parameters, **self.optimizer.slots}


class _Header(msgspec.Struct):
    step: int
    ledger: SamplerState


def _read_header(text: str) -> tuple[int, SamplerState]:
    header = msgspec.json.decode(text, type=_Header)
    if header.step < 0:
        raise ValueError(f"step {header.step}")
    return header.step, header.ledger
