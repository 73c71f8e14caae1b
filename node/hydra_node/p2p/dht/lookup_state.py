"""Sans-IO state of a Kademlia lookup: candidate selection and termination.

Follows Maymounkov & Mazières, "Kademlia: A Peer-to-Peer Information System Based on the XOR Metric", 2002, section 2.3,
with a sliding window of `alpha` queries, so an unresponsive node blocks one slot rather than a round.
"""

from collections.abc import Iterable
from typing import Annotated

import msgspec

ID_SIZE = 20

Id = Annotated[bytes, msgspec.Meta(min_length=ID_SIZE, max_length=ID_SIZE)]


class Contact(msgspec.Struct, frozen=True, array_like=True):
    """A DHT node and its UDP address; `node_id` has 20 bytes."""

    node_id: Id
    host: Annotated[str, msgspec.Meta(max_length=45)]
    port: Annotated[int, msgspec.Meta(ge=1, le=65535)]

    def distance(self, target: bytes) -> int:
        """Return the XOR distance to `target`."""
        return int.from_bytes(self.node_id) ^ int.from_bytes(target)


class LookupState:
    """A search for the `width` responsive nodes closest to `target`."""

    def __init__(self, target: bytes, own_id: bytes, start: Iterable[Contact], *, width: int, alpha: int) -> None:
        self._target = target
        self._width = width
        self._alpha = alpha
        self._candidates: list[Contact] = []
        self._seen: set[bytes] = {own_id}
        self._queried: set[bytes] = set()
        self._responded: set[bytes] = set()
        self._in_flight: set[bytes] = set()
        self.add_candidates(start)

    def next(self) -> list[Contact]:
        """Return the contacts to query now. Report each outcome with `on_response` or `on_failure`."""
        slots = self._alpha - len(self._in_flight)
        chosen = [c for c in self._candidates[: self._width] if c.node_id not in self._queried][: max(0, slots)]
        for contact in chosen:
            self._queried.add(contact.node_id)
            self._in_flight.add(contact.node_id)
        return chosen

    def on_response(self, contact: Contact, nodes: Iterable[Contact]) -> None:
        """Record a response and the contacts it lists."""
        self._in_flight.discard(contact.node_id)
        self._responded.add(contact.node_id)
        if contact not in self._candidates:
            self._insert([contact])
        self.add_candidates(nodes)

    def on_failure(self, contact: Contact) -> None:
        """Free the slot of a failed or overdue query. A late response is still accepted."""
        self._in_flight.discard(contact.node_id)
        self._candidates = [c for c in self._candidates if c.node_id != contact.node_id]

    @property
    def settled(self) -> bool:
        """Whether all the closest candidates have been queried. Responses may still be pending."""
        return all(c.node_id in self._queried for c in self._candidates[: self._width])

    def nearest(self) -> list[Contact]:
        """Return the closest nodes that responded, closest first."""
        return [c for c in self._candidates if c.node_id in self._responded][: self._width]

    def add_candidates(self, contacts: Iterable[Contact]) -> None:
        unseen = {contact.node_id: contact for contact in contacts if contact.node_id not in self._seen}
        if unseen:
            self._seen |= unseen.keys()
            self._insert(unseen.values())

    def _insert(self, contacts: Iterable[Contact]) -> None:
        self._candidates += contacts
        self._candidates.sort(key=lambda contact: contact.distance(self._target))
