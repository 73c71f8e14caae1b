"""The base classes of the generated events in `chain.bindings.events`."""

from dataclasses import dataclass
from typing import TypeVar


@dataclass(frozen=True, slots=True)
class ContractEvent:
    """A decoded log, identified across reorgs by (`block_hash`, `log_index`). `timestamp` is chain time in seconds."""

    block: int
    block_hash: bytes
    tx_hash: bytes
    tx_index: int
    log_index: int
    timestamp: int

    def position(self) -> tuple[int, int, int]:
        """Return the sort key that puts events in chain order."""
        return self.block, self.tx_index, self.log_index


@dataclass(frozen=True, slots=True)
class JobEvent(ContractEvent):
    """An event that concerns one campaign or training job."""

    job_id: int


E = TypeVar("E", bound=ContractEvent)
