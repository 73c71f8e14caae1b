"""Short names for the peers in a proposer's broadcasts, of which peer IDs would otherwise be more than half.

A member's alias is its index in the view, which sender and receiver share because these messages are fenced.
"""

from collections.abc import Callable
from typing import TypeVar

from msgspec.structs import replace

from hydra_node.allreduce.core.messages import Accept, Plan
from hydra_node.allreduce.core.record import View, ViewRecord

M = TypeVar("M", bound=Plan | Accept)

_LITERAL = "="
"""Prefix of a peer ID that is not in the view."""


def shorten(message: M, view: View) -> M:
    """Replace the peer IDs in a message with aliases."""
    aliases = {peer: str(index) for index, peer in enumerate(view.members)}
    return _rename(message, lambda peer: aliases.get(peer, _LITERAL + peer))


def expand(message: M, view: View) -> M:
    """Invert `shorten`. The result is as untrusted as the message."""
    peers = {str(index): peer for index, peer in enumerate(view.members)}
    return _rename(message, lambda alias: peers.get(alias, alias.removeprefix(_LITERAL)))


def _rename(message: M, name: Callable[[str], str]) -> M:
    def each(peers: tuple[str, ...]) -> tuple[str, ...]:
        return tuple(map(name, peers))

    if isinstance(message, Plan):
        ranges = {name(peer): assigned for peer, assigned in message.ranges.items()}
        return replace(message, participants=each(message.participants), owners=each(message.owners), ranges=ranges)
    record = message.record
    if isinstance(record, ViewRecord):
        return replace(message, record=replace(record, next=replace(record.next, members=each(record.next.members))))
    ranges = {name(peer): assigned for peer, assigned in record.ranges.items()}
    lists = {field: each(getattr(record, field)) for field in ("members", "contributors", "owners")}
    return replace(message, record=replace(record, ranges=ranges, **lists))
