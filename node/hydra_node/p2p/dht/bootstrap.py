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

from hydra_node.p2p.dht.lookup import Lookup
from hydra_node.p2p.dht.lookup_state import Contact
from hydra_node.p2p.dht.routing_table import Address

log = logging.getLogger(__name__)

NEW_CONTACTS_PER_ROUND = 3
"""New contacts queried per round."""
INITIAL_DELAY = 1.0
"""Seconds until the next round after one that discovered new neighbors."""
MAX_RETRY_DELAY = 5.0
"""Maximum seconds between attempts while no node responds."""
PINGS_PER_BUCKET = 4
"""Unknown nodes pinged per bucket during a refresh."""
MAX_REFRESH_BUCKETS = 24


class Bootstrapper:
    """Retries `addresses` until one responds, then queries `refresh_addresses` at least every `interval` seconds."""

    def __init__(
        self,
        lookup: Lookup,
        addresses: Iterable[Address],
        refresh_addresses: Iterable[Address],
        *,
        interval: float,
        retry: float,
    ) -> None:
        self._lookup = lookup
        self._protocol = lookup.protocol
        self._table = lookup.protocol.table
        self._addresses = list(dict.fromkeys(addresses))
        self._refresh_addresses = list(refresh_addresses)
        self._extra: list[Address] = []
        self._interval = interval
        self._retry = retry
        self._new_contacts: deque[Contact] = deque(maxlen=NEW_CONTACTS_PER_ROUND)
        self.first_attempt = asyncio.Event()
        """Set when the first attempt finishes, successfully or not."""

    def on_contact(self, contact: Contact) -> None:
        """Schedule a query to a node that was just added to the routing table."""
        self._new_contacts.append(contact)

    def set_extra_bootstrap(self, addresses: Iterable[Address]) -> None:
        """Replace the extra addresses that are queried in every round."""
        self._extra = list(addresses)

    async def run(self, on_round: Callable[[], None]) -> None:
        """Run rounds until canceled, calling `on_round` after each. Back off while no new neighbors appear."""
        delay, waiting = self._retry, False
        while True:
            known = self._refresh_addresses if self._table.contacts() else self._addresses
            hosts = [*known, *self._extra, *((contact.host, contact.port) for contact in self._new_contacts)]
            self._new_contacts.clear()
            discovered = await self._discover(dict.fromkeys(hosts))
            self.first_attempt.set()
            isolated = not self._table.contacts()
            if (self._addresses or self._extra) and isolated != waiting:
                waiting = isolated
                self._log_status(waiting)
            on_round()
            max_delay = MAX_RETRY_DELAY if isolated else self._interval
            delay = INITIAL_DELAY if discovered else min(2 * delay, max_delay)
            await asyncio.sleep(delay)

    async def _discover(self, addresses: Iterable[Address]) -> bool:
        """Query each address for this node's neighbors and follow up on unknown ones. Return whether any is live."""
        own = self._protocol.node_id
        hosts = [host for host in await asyncio.gather(*map(self._identify, addresses)) if host is not None]
        discovered = False
        for host, seeds in zip(
            hosts, await asyncio.gather(*(self._find_unknown(host, own) for host in hosts)), strict=True
        ):
            unknown = [contact for contact in seeds if not self._knows(contact) and self._is_neighbor(contact)]
            if unknown:
                await self._lookup.nearest(own, seeds=unknown)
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
        return [] if response is None else [c for c in self._lookup.responsive_contacts(response) if not self._knows(c)]

    def _knows(self, contact: Contact) -> bool:
        return contact.node_id == self._protocol.node_id or self._table.at((contact.host, contact.port)) == contact

    def _is_neighbor(self, contact: Contact) -> bool:
        """Return whether a node would rank among this node's closest known neighbors."""
        own = self._protocol.node_id
        near = self._table.near(own, self._lookup.width)
        return len(near) < self._lookup.width or contact.distance(own) < near[-1].distance(own)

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
        await asyncio.gather(*(self._protocol.ping((contact.host, contact.port)) for contact in unknown))

    def _log_status(self, waiting: bool) -> None:
        if waiting:
            addresses = ", ".join(f"{host}:{port}" for host, port in [*self._addresses, *self._extra][:4])
            log.warning("no bootstrap peer has responded yet (%s); retrying", addresses)
        else:
            log.warning("a peer responded; connected to the network")
