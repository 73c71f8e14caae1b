"""The weights of validators, which are their matured stakes, as recorded by events."""

import math

from hydra_node.chain.bindings.events import WeightChanged
from hydra_node.chain.events.store import EventStore


def validator_weights(history: EventStore, time: float = math.inf) -> dict[str, int]:
    """Return the weight of every validator that had one at a chain time, by default the latest."""
    latest = {event.operator: event.weight for event in history.find(WeightChanged) if event.timestamp <= time}
    return {validator: weight for validator, weight in latest.items() if weight}
