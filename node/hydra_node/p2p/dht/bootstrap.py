"""DHT bootstrap and partition healing.

The node queries its bootstrap addresses and new contacts for the nodes closest to its own ID. An unknown neighbor in a
response reveals an unseen part of the network: all of it at startup, or the other side of a partition. The node then
repeats its self-lookup and refreshes every bucket, and the nodes it contacts do the same. A single node that knows both
sides therefore merges a partitioned network within seconds.
"""

import asyncio
import logging
from collections import deque
from collections.abc import Callable, Iterable

from hydra_node.p2p.dht.lookup import REPLICAS, find_nearest
from hydra_node.p2p.dht.messages import Address, Contact
from hydra_node.p2p.dht.rpc import DhtProtocol

log = logging.getLogger(__name__)

NEW_CONTACTS_PER_PASS = 3
INITIAL_DELAY = 1.0
"""Seconds until the next pass after one that discovered new neighbors."""
MAX_RETRY_DELAY = 5.0
"""Maximum seconds between attempts while no node responds."""
FIRST_RETRY_DELAY = 0.25
REFRESH_INTERVAL = 30.0
PINGS_PER_BUCKET = 4
"""Unknown nodes pinged per bucket during a refresh."""
MAX_REFRESH_BUCKETS = 24


class Bootstrapper:
    """Joins the network, and keeps looking for parts of it that this node has not seen."""

    def __init__(self, protocol: DhtProtocol) -> None:
        self._protocol = protocol
        self._table = protocol.table
        self.extra: list[Address] = []
        """Further addresses to query in every pass."""
        self._new_contacts: deque[Contact] = deque(maxlen=NEW_CONTACTS_PER_PASS)
        self.first_attempt = asyncio.Event()
        """Set when the first attempt finishes, successfully or not."""

    def on_contact(self, contact: Contact) -> None:
        """Schedule a query to a node that was just added to the routing table."""
        self._new_contacts.append(contact)

    async def run(self, configured: list[Address], saved: list[Address], after_pass: Callable[[], None]) -> None:
        """Query the configured or saved addresses until canceled, less and less often while nothing changes."""
        delay = FIRST_RETRY_DELAY
        warned = False
        while True:
            entries = [*configured, *self.extra]
            if not configured or not self._table.contacts():
                entries += saved
            newcomers = [contact.address for contact in self._new_contacts]
            self._new_contacts.clear()
            discovered = await self._discover(dict.fromkeys(entries + newcomers))
            self.first_attempt.set()
            isolated = not self._table.contacts()
            if isolated and entries and not warned:
                listed = ", ".join(f"{host}:{port}" for host, port in list(dict.fromkeys(entries))[:4])
                log.warning("no bootstrap peer has responded yet (%s); retrying", listed)
                warned = True
            elif warned and not isolated:
                log.warning("a peer responded; connected to the network")
                warned = False
            after_pass()
            max_delay = MAX_RETRY_DELAY if isolated else REFRESH_INTERVAL
            delay = INITIAL_DELAY if discovered else min(2 * delay, max_delay)
            await asyncio.sleep(delay)

    async def _discover(self, addresses: Iterable[Address]) -> bool:
        """Query each address for this node's neighbors and follow up on unknown ones. Return whether any is live."""
        own = self._protocol.node_id
        hosts = [host for host in await asyncio.gather(*map(self._identify, addresses)) if host is not None]
        discovered = False
        answers = await asyncio.gather(*(self._find_unknown(host, own) for host in hosts))
        for host, seeds in zip(hosts, answers, strict=True):
            unknown = [contact for contact in seeds if not self._knows(contact) and self._is_neighbor(contact)]
            if unknown:
                await find_nearest(self._protocol, own, seeds=unknown)
                # Responses may list nodes that left long ago.
                if not any(map(self._knows, unknown)):
                    continue
                discovered = True
                await asyncio.gather(*(self._refresh_bucket(host, target) for target in self._refresh_targets()))
        return discovered

    async def _identify(self, address: Address) -> Contact | None:
        return self._table.at(address) or await self._protocol.ping(address)

    async def _find_unknown(self, host: Contact, target: bytes) -> list[Contact]:
        response = await self._protocol.find(host, target, records=False)
        listed = [] if response is None else self._protocol.contacts_of(response)
        return [contact for contact in self._table.responsive(listed) if not self._knows(contact)]

    def _knows(self, contact: Contact) -> bool:
        return contact.node_id == self._protocol.node_id or self._table.at(contact.address) == contact

    def _is_neighbor(self, contact: Contact) -> bool:
        """Return whether a node would rank among this node's closest known neighbors."""
        own = self._protocol.node_id
        near = self._table.near(own, REPLICAS)
        return len(near) < REPLICAS or contact.distance(own) < near[-1].distance(own)

    def _refresh_targets(self) -> list[bytes]:
        """Return one target per bucket outside this node's neighborhood: its own ID with one bit flipped."""
        own = int.from_bytes(self._protocol.node_id)
        size = len(self._protocol.node_id)
        nearest = self._table.near(self._protocol.node_id)
        width = nearest[-1].distance(self._protocol.node_id).bit_length() if nearest else 8 * size
        return [(own ^ (1 << bit)).to_bytes(size) for bit in range(width, 8 * size)][-MAX_REFRESH_BUCKETS:]

    async def _refresh_bucket(self, host: Contact, target: bytes) -> None:
        """Ping some unknown nodes that `host` lists near `target`. Those that respond enter the routing table."""
        unknown = (await self._find_unknown(host, target))[:PINGS_PER_BUCKET]
        await asyncio.gather(*(self._protocol.ping(contact.address) for contact in unknown))
