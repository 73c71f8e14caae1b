"""The base classes of the generated events in `chain.bindings.events`."""

from typing import TypeVar

import msgspec


class ContractEvent(msgspec.Struct, frozen=True):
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


class JobEvent(ContractEvent, frozen=True):
    """An event that concerns one campaign or training job."""

    job_id: int


E = TypeVar("E", bound=ContractEvent)
