"""The `kademlia` package's routing table, with IP diversity limits against eclipse attacks.

A node is added only after proving its key and address. Each address holds one node, and each subnet at most two per
bucket and ten in total, so an attacker who rents a subnet cannot surround a key or a node.
"""

from collections.abc import Callable

from kademlia.node import Node
from kademlia.routing import KBucket
from kademlia.routing import RoutingTable as KBucketTable

from hydra_node.p2p.dht.lookup_state import Contact
from hydra_node.p2p.transport.rate_limit import subnet_of

K = 16
"""Kademlia's k: the size of a bucket."""
MAX_IN_BUCKET = 2
MAX_IN_TABLE = 10

Address = tuple[str, int]


class RoutingTable:
    """Contacts by XOR distance, and recently unresponsive addresses. `now` returns the time in seconds.

    `pinger.call_ping(node)` probes the oldest node of a full bucket. An unresponsive address is excluded from lookups
    for `cooldown` seconds.
    """

    def __init__(self, node_id: bytes, pinger: object, now: Callable[[], float], cooldown: float) -> None:
        self._now = now
        self._cooldown = cooldown
        self._routing = KBucketTable(pinger, K, Node(node_id))
        self._contacts: dict[Address, Contact] = {}
        self._by_id: dict[int, Contact] = {}
        self._suspect_until: dict[Address, float] = {}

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
        address = (contact.host, contact.port)
        if self._contacts.get(address) == contact:
            self._suspect_until.pop(address, None)
            return True
        node = Node(contact.node_id, *address)
        bucket = self._bucket(node)
        known = bucket.nodes.get(node.id) or bucket.replacement_nodes.get(node.id)
        if known is None or (known.ip, known.port) != (node.ip, node.port):
            return False
        self._suspect_until.pop(address, None)
        return True

    def add(self, contact: Contact) -> bool:
        """Add a node that has just responded, and return whether it is new."""
        address = (contact.host, contact.port)
        if self.touch(contact):
            return False
        self._suspect_until.pop(address, None)
        node = Node(contact.node_id, contact.host, contact.port)
        moved = node.id in self._bucket(node).nodes
        if address in self._contacts:
            self._remove(self._contacts[address])
        if not moved and not self._has_room(node):
            return False
        buckets = len(self._routing.buckets)
        self._routing.add_contact(node)
        if moved or len(self._routing.buckets) > buckets:
            self._reindex()
        elif node.id in self._bucket(node).nodes:
            self._contacts[address] = self._by_id[node.long_id] = contact
        return not moved

    def remove(self, address: Address) -> None:
        """Remove and suspect the node at an unresponsive address."""
        self.suspect(address)
        if address in self._contacts:
            self._remove(self._contacts[address])

    def suspect(self, address: Address) -> None:
        """Exclude an address from lookups until it responds or the cooldown ends."""
        now = self._now()
        if len(self._suspect_until) > 64:
            self._suspect_until = {a: until for a, until in self._suspect_until.items() if until > now}
        self._suspect_until[address] = now + self._cooldown

    def responsive(self, contacts: list[Contact]) -> list[Contact]:
        """Return the contacts that are not currently suspected."""
        if not self._suspect_until:
            return contacts
        now = self._now()
        return [c for c in contacts if self._suspect_until.get((c.host, c.port), now) <= now]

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

    def _remove(self, contact: Contact) -> None:
        self._routing.remove_contact(Node(contact.node_id, contact.host, contact.port))
        self._reindex()

    def _reindex(self) -> None:
        """Rebuild the indexes from the k-buckets, which may have promoted nodes from their replacement caches."""
        nodes = (node for bucket in self._routing.buckets for node in bucket.nodes.values())
        self._contacts = {(node.ip, node.port): Contact(node.id, node.ip, node.port) for node in nodes}
        self._by_id = {int.from_bytes(contact.node_id): contact for contact in self._contacts.values()}
