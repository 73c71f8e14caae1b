"""The `kademlia` package's routing table, with IP diversity limits against eclipse attacks.

A node is added only after proving its key and address. Each address holds one node, and each subnet at most two per
bucket and ten in total, so an attacker who rents a subnet cannot surround a key or a node.
"""

from collections.abc import Callable

from cachetools import TTLCache
from kademlia.node import Node
from kademlia.routing import KBucket
from kademlia.routing import RoutingTable as KBucketTable

from hydra_node.p2p.dht.messages import Address, Contact
from hydra_node.p2p.transport.rate_limit import subnet_of

K = 16
"""Kademlia's k: the size of a bucket."""
MAX_IN_BUCKET = 2
MAX_IN_TABLE = 10
COOLDOWN_SECONDS = 10.0
MAX_SUSPECTS = 4096


class RoutingTable:
    """Contacts by XOR distance, and recently unresponsive addresses. `now` returns the time in seconds.

    `pinger.call_ping(node)` probes the oldest node of a full bucket. An unresponsive address is excluded from lookups
    for COOLDOWN_SECONDS.
    """

    def __init__(self, node_id: bytes, pinger: object, now: Callable[[], float]) -> None:
        self._routing = KBucketTable(pinger, K, Node(node_id))
        self._contacts: dict[Address, Contact] = {}
        self._by_id: dict[int, Contact] = {}
        self._suspects = TTLCache[Address, None](MAX_SUSPECTS, COOLDOWN_SECONDS, now)

    def contacts(self) -> list[Contact]:
        return list(self._contacts.values())

    def near(self, target: bytes, count: int = K) -> list[Contact]:
        """Return the known nodes closest to `target`, closest first."""
        target_id = int.from_bytes(target)
        distances = sorted([node_id ^ target_id for node_id in self._by_id])
        return [self._by_id[distance ^ target_id] for distance in distances[:count]]

    def covers(self, target: bytes, count: int) -> bool:
        """Return whether the `count` nodes closest to `target` are probably known, because its bucket is not full."""
        return len(self._contacts) >= count and len(self._bucket(Node(target)).nodes) < K

    def at(self, address: Address) -> Contact | None:
        return self._contacts.get(address)

    def touch(self, contact: Contact) -> bool:
        """Return whether a node is known at its address and, if so, clear any suspicion of it."""
        bucket = self._bucket(Node(contact.node_id))
        known = bucket.nodes.get(contact.node_id) or bucket.replacement_nodes.get(contact.node_id)
        if known is None or (known.ip, known.port) != contact.address:
            return False
        self._suspects.pop(contact.address, None)
        return True

    def add(self, contact: Contact) -> bool:
        """Add a node that has just responded, and return whether it is new."""
        self._suspects.pop(contact.address, None)
        if self.touch(contact):
            return False
        node = Node(contact.node_id, *contact.address)
        moved = node.id in self._bucket(node).nodes
        self._vacate(contact.address)
        if not moved and not self._has_room(node):
            return False
        self._routing.add_contact(node)
        self._reindex()
        return not moved

    def remove(self, address: Address) -> None:
        """Remove and suspect the node at an unresponsive address."""
        self.suspect(address)
        self._vacate(address)

    def suspect(self, address: Address) -> None:
        """Exclude an address from lookups until it responds or the cooldown ends."""
        self._suspects[address] = None

    def responsive(self, contacts: list[Contact]) -> list[Contact]:
        """Return the contacts that are not currently suspected."""
        return [contact for contact in contacts if contact.address not in self._suspects]

    def _bucket(self, node: Node) -> KBucket:
        return self._routing.buckets[self._routing.get_bucket_for(node)]

    def _has_room(self, node: Node) -> bool:
        subnet = subnet_of(node.ip)
        if not subnet:
            return True
        bucket = self._bucket(node)
        here = [*bucket.nodes.values(), *bucket.replacement_nodes.values()]
        return (
            sum(subnet_of(other.ip) == subnet for other in here) < MAX_IN_BUCKET
            and sum(subnet_of(other.host) == subnet for other in self._contacts.values()) < MAX_IN_TABLE
        )

    def _vacate(self, address: Address) -> None:
        if address in self._contacts:
            self._routing.remove_contact(Node(self._contacts[address].node_id))
            self._reindex()

    def _reindex(self) -> None:
        """Rebuild the indexes from the k-buckets, which may have promoted nodes from their replacement caches."""
        nodes = (node for bucket in self._routing.buckets for node in bucket.nodes.values())
        self._contacts = {(node.ip, node.port): Contact(node.id, node.ip, node.port) for node in nodes}
        self._by_id = {int.from_bytes(contact.node_id): contact for contact in self._contacts.values()}
