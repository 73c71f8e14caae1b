"""Decode raw Ethereum logs, which hold an event's indexed fields in their topics and the other fields in their data."""

from collections.abc import Hashable, Sequence
from dataclasses import dataclass
from functools import cache
from typing import Any

from eth_abi.exceptions import EncodingError
from eth_utils.abi import collapse_if_tuple, event_abi_to_log_topic

from hydra_node.chain.abi import artifacts
from hydra_node.chain.abi.codec import from_abi, lenient_codec
from hydra_node.chain.bindings import events
from hydra_node.chain.bindings.base import ContractEvent

_SINGLE_WORDS = ("address", "bool", "bytes32", "uint")


@dataclass(frozen=True, slots=True)
class EventLayout:
    """How the fields of one kind of Solidity event are laid out in its raw logs.

    Attributes:
        kind: The event's class in `chain.bindings.events`, or None if it has none.
        signature: The first topic of its logs, which identifies the event.
        topics: The ABI entries of the indexed fields, which fill the later topics, by field name.
        data: The ABI entries of the other fields, by field name.
    """

    kind: type[ContractEvent] | None
    signature: bytes
    topics: dict[str, Any]
    data: dict[str, Any]

    def decode(self, topics: Sequence[bytes], data: bytes) -> dict[str, Any]:
        """Decode a raw log into the event's fields by name, given the `topics` after its signature, and its `data`.

        Raises ValueError or DecodingError if the log does not fit the layout.
        """
        if len(topics) != len(self.topics):
            raise ValueError("the log has another number of topics")
        return _decode(self.topics, b"".join(topics)) | _decode(self.data, data)

    def word_of(self, field: str, value: Hashable) -> str | None:
        """Return the 64 hex digits that a raw log contains if its `field` has this `value`, for a text search.

        The result is None unless the field takes exactly one ABI word, as an address or a number does.
        """
        param = self.topics.get(field) or self.data.get(field)
        if param is None or not param["type"].startswith(_SINGLE_WORDS) or param["type"].endswith("]"):
            return None
        try:
            return lenient_codec().encode([param["type"]], [value]).hex()
        except EncodingError:  # a stranger can ask about any job number
            return "?" * 64


def _decode(params: dict[str, Any], encoded: bytes) -> dict[str, Any]:
    if not params:
        return {}
    values = lenient_codec().decode([collapse_if_tuple(each) for each in params.values()], encoded)
    return {name: from_abi(param, value) for (name, param), value in zip(params.items(), values, strict=True)}


@cache
def layouts_in(contract: str) -> dict[bytes, EventLayout]:
    """Return how each event of the named contract is laid out in raw logs, keyed by the event's first topic."""
    layouts = {}
    for abi in artifacts.load(contract).entries("event"):
        params = {artifacts.field_name(param["name"]): param for param in abi["inputs"]}
        topics = {name: param for name, param in params.items() if param["indexed"]}
        data = {name: param for name, param in params.items() if not param["indexed"]}
        signature = event_abi_to_log_topic(abi)
        layouts[signature] = EventLayout(getattr(events, abi["name"], None), signature, topics, data)
    return layouts


@cache
def _layouts_by_kind() -> dict[type[ContractEvent] | None, EventLayout]:
    return {layout.kind: layout for name in artifacts.names() for layout in layouts_in(name).values()}


def layout_of(kind: type[ContractEvent]) -> EventLayout:
    """Return how the fields of an event class from `chain.bindings.events` are laid out in its raw logs."""
    return _layouts_by_kind()[kind]
