"""The nodes that a DHT node knows: the `kademlia` package's routing table with rules about who enters.

A node has proved its key and its address before it comes here. One address holds one node, and one network at most two
of a bucket and ten of all, so that whoever rents a network cannot surround a key or a node.
"""

from collections.abc import Callable

from kademlia.node import Node
from kademlia.routing import KBucket, RoutingTable

from hydra_node.p2p.dht.lookup_state import Contact
from hydra_node.p2p.transport.rate_limit import network_of

K = 16
"""Kademlia's k: the size of a bucket."""
MAX_IN_BUCKET = 2
MAX_IN_TABLE = 10

Address = tuple[str, int]


class Table:
    """Contacts by distance, and which addresses were silent lately. `now` comes from the caller's clock, in seconds.

    `pinger` is asked by the routing table, as `call_ping(node)`, to see whether the oldest node of a full bucket is
    still there. `silence` is how long an address that did not answer is left out.
    """

    def __init__(self, node_id: bytes, pinger: object, now: Callable[[], float], silence: float) -> None:
        self._now = now
        self._silence = silence
        self._routing = RoutingTable(pinger, K, Node(node_id))
        self._contacts: dict[Address, Contact] = {}
        self._by_id: dict[int, Contact] = {}
        self._silent_until: dict[Address, float] = {}

    def contacts(self) -> list[Contact]:
        """All known nodes."""
        return list(self._contacts.values())

    def near(self, target: bytes, count: int = K) -> list[Contact]:
        """The known nodes nearest to a place, nearest first."""
        place = int.from_bytes(target)
        distances = sorted([node_id ^ place for node_id in self._by_id])
        return [self._by_id[distance ^ place] for distance in distances[:count]]

    def surrounds(self, target: bytes, count: int) -> bool:
        """Whether the `count` nodes nearest to a place are probably known: its bucket has turned nobody away."""
        return len(self._contacts) >= count and len(self._bucket(Node(target)).nodes) < K

    def at(self, address: Address) -> Contact | None:
        """The node known at an address."""
        return self._contacts.get(address)

    def greeted(self, contact: Contact) -> bool:
        """Whether a node that asks is known at its address; if so, it is silent no more."""
        address = (contact.host, contact.port)
        if self._contacts.get(address) == contact:
            self._silent_until.pop(address, None)
            return True
        node = Node(contact.node_id, *address)
        bucket = self._bucket(node)
        known = bucket.nodes.get(node.id) or bucket.replacement_nodes.get(node.id)
        if known is None or (known.ip, known.port) != (node.ip, node.port):
            return False
        self._silent_until.pop(address, None)
        return True

    def heard(self, contact: Contact) -> bool:
        """Take in a node that has just answered; whether it is new."""
        address = (contact.host, contact.port)
        if self.greeted(contact):
            return False
        self._silent_until.pop(address, None)
        node = Node(contact.node_id, contact.host, contact.port)
        moved = node.id in self._bucket(node).nodes
        if address in self._contacts:
            self._remove(self._contacts[address])
        if not moved and not self._has_room(node):
            return False
        buckets = len(self._routing.buckets)
        self._routing.add_contact(node)
        if moved or len(self._routing.buckets) > buckets:
            self._read_back()
        elif node.id in self._bucket(node).nodes:
            self._contacts[address] = self._by_id[node.long_id] = contact
        return not moved

    def forget(self, address: Address) -> None:
        """Drop who is at an address that did not answer."""
        self.suspect(address)
        if address in self._contacts:
            self._remove(self._contacts[address])

    def suspect(self, address: Address) -> None:
        """Leave an address out of the next lookups, until it answers."""
        now = self._now()
        if len(self._silent_until) > 64:
            self._silent_until = {a: until for a, until in self._silent_until.items() if until > now}
        self._silent_until[address] = now + self._silence

    def awake(self, contacts: list[Contact]) -> list[Contact]:
        """Those of the contacts that were not silent lately."""
        if not self._silent_until:
            return contacts
        now = self._now()
        return [c for c in contacts if self._silent_until.get((c.host, c.port), now) <= now]

    def _bucket(self, node: Node) -> KBucket:
        return self._routing.buckets[self._routing.get_bucket_for(node)]

    def _has_room(self, node: Node) -> bool:
        network = network_of(node.ip)
        if not network:
            return True
        bucket = self._bucket(node)
        here = [*bucket.nodes.values(), *bucket.replacement_nodes.values()]
        return (
            sum(network_of(other.ip) == network for other in here) < MAX_IN_BUCKET
            and sum(network_of(other.host) == network for other in self._contacts.values()) < MAX_IN_TABLE
        )

    def _remove(self, contact: Contact) -> None:
        self._routing.remove_contact(Node(contact.node_id, contact.host, contact.port))
        self._read_back()

    def _read_back(self) -> None:
        """The routing table has the say: it also puts waiting nodes in the place of those that left."""
        nodes = (node for bucket in self._routing.buckets for node in bucket.nodes.values())
        self._contacts = {(node.ip, node.port): Contact(node.id, node.ip, node.port) for node in nodes}
        self._by_id = {int.from_bytes(contact.node_id): contact for contact in self._contacts.values()}
