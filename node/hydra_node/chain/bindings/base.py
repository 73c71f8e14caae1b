"""The base classes of the generated events in `chain.bindings.events`."""

import msgspec


class ContractEvent(msgspec.Struct, frozen=True):
    """The base class of all decoded contract events, which records where on the chain the event occurred.

    The pair of `block_hash` and `log_index` identifies an event even across reorganizations.

    Attributes:
        block: The number of the event's block.
        block_hash: The hash of that block.
        tx_hash: The hash of the transaction that emitted the event.
        tx_index: The position of that transaction in its block.
        log_index: The position of the event among the logs.
        timestamp: The block's time, in seconds.
    """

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
    """The base class of the contract events that concern one campaign or training job, which `job_id` names."""

    job_id: int
