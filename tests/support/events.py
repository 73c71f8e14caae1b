"""Contract events for tests that have no chain."""

import sys
from collections.abc import Callable
from typing import Any

from hydra_node.chain.bindings.base import ContractEvent
from hydra_node.chain.contracts.poller import Intervals, Poller
from hydra_node.chain.events.index import EventIndex

LOCATION = {
    "block": 1,
    "block_hash": b"\1" * 32,
    "tx_hash": b"\2" * 32,
    "tx_index": 0,
    "log_index": 0,
    "timestamp": 100,
}


def make_event[E: ContractEvent](kind: type[E], /, **values: Any) -> E:
    """Return an event with the fields that a test cares about. Its other arguments are None."""
    unset: dict[str, Any] = dict.fromkeys(kind.__struct_fields__)
    return kind(**(unset | LOCATION | values))


def fast_poller(poll: Callable[[], None] = lambda: None) -> Poller:
    """Return a poller that calls `poll` about every millisecond."""
    return Poller(poll, Intervals(idle=0.001, working=0.001))


class FakeHistory(EventIndex):
    """An `EventStore` without a chain. It holds the given events, all of them final."""

    def __init__(self, *events: ContractEvent) -> None:
        super().__init__()
        self.replace_from(0, events, sys.maxsize)
        self.latest_block_number = 0
        self.now = 0
        self.is_hosted = False
        self.rollbacks = ()

    @property
    def count(self) -> int:
        return len(self._events)

    def refresh(self) -> None:
        pass

    def emit[E: ContractEvent](self, kind: type[E], /, **values: Any) -> E:
        """Add an event in a block of its own."""
        block = self.count + 1
        event = make_event(kind, **{"block": block, "block_hash": block.to_bytes(32), "timestamp": block} | values)
        self.replace_from(block, [event], sys.maxsize)
        return event
