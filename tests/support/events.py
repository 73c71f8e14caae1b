"""Contract events for tests that have no chain."""

import dataclasses
from typing import Any

from hydra_node.chain.events.base import E, Event

LOCATION = {
    "block": 1,
    "block_hash": b"\1" * 32,
    "tx_hash": b"\2" * 32,
    "tx_index": 0,
    "log_index": 0,
    "timestamp": 100,
}


def make_event(kind: type[E], /, **values: Any) -> E:
    """Return an event with the fields that a test cares about. Its other arguments are None."""
    unset: dict[str, Any] = {field.name: None for field in dataclasses.fields(kind)}
    return kind(**(unset | LOCATION | values))


class FakeHistory:
    """An `EventStore` that holds the given events, all of them final."""

    def __init__(self, *events: Event) -> None:
        self.events = list(events)

    def refresh(self) -> None:
        pass

    def all(self) -> list[Event]:
        return self.events

    def find(self, kind: type[E], /, *, final: bool = False, **values: Any) -> list[E]:
        fitting = (each for each in self.events if isinstance(each, kind))
        return [each for each in fitting if all(getattr(each, key) == value for key, value in values.items())]
