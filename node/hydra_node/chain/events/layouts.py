"""Where an event's fields are in its log: the indexed ones in topics, and the others in the data."""

from collections.abc import Hashable, Sequence
from dataclasses import dataclass
from functools import cache
from typing import Any

from eth_abi.exceptions import EncodingError
from eth_utils.abi import collapse_if_tuple, event_abi_to_log_topic

from hydra_node.chain.abi import artifacts
from hydra_node.chain.abi.codec import from_abi, offline_web3
from hydra_node.chain.bindings import events
from hydra_node.chain.bindings.base import ContractEvent

_SINGLE_WORDS = ("address", "bool", "bytes32", "uint")


@dataclass(frozen=True, slots=True)
class EventLayout:
    """The layout of one kind of event.

    Attributes:
        kind: Its class in the bindings, if it has one.
        signature: The first topic of its logs.
        topics: The ABI parameters of the later topics, by field name.
        data: The ABI parameters of the data, by field name.
    """

    kind: type[ContractEvent] | None
    signature: bytes
    topics: dict[str, Any]
    data: dict[str, Any]

    def decode(self, topics: Sequence[bytes], data: bytes) -> dict[str, Any]:
        """Return a log's fields, given the topics after its signature. Raises ValueError or DecodingError."""
        if len(topics) != len(self.topics):
            raise ValueError("the log has another number of topics")
        return _decode(self.topics, b"".join(topics)) | _decode(self.data, data)

    def word_of(self, field: str, value: Hashable) -> str | None:
        """Return the 64 hex digits that a log contains if its field has this value, or None if that is not known."""
        param = self.topics.get(field) or self.data.get(field)
        if param is None or not param["type"].startswith(_SINGLE_WORDS) or param["type"].endswith("]"):
            return None
        try:
            return offline_web3().codec.encode([param["type"]], [value]).hex()
        except EncodingError:  # a stranger can ask about any job number
            return "?" * 64


def _decode(params: dict[str, Any], encoded: bytes) -> dict[str, Any]:
    if not params:
        return {}
    values = offline_web3().codec.decode([collapse_if_tuple(each) for each in params.values()], encoded)
    return {name: from_abi(param, value) for (name, param), value in zip(params.items(), values, strict=True)}


@cache
def layouts_in(contract: str) -> dict[bytes, EventLayout]:
    """Return the layouts of a contract's events by signature."""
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
    """Return the layout of a class of `chain.bindings.events`."""
    return _layouts_by_kind()[kind]
