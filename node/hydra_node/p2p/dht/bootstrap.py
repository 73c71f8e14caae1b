"""How a node gets into the DHT and stays in one with all others.

It asks its bootstrap addresses, and each node it newly meets, whom they know near it. Those who name only nodes it
knows belong to the same network, and that was all. Whoever names a stranger there opens a part of the network that this
node did not know: at the start all of it, after a split the other half. Then it looks for its neighbours anew and gets
to know nodes in every part of the key space, who do the same with it. So halves grow together within seconds, from a
single node that knows both.
"""

import asyncio
import logging
from collections import deque
from collections.abc import Callable, Iterable

from hydra_node.p2p.dht.lookup import Lookup
from hydra_node.p2p.dht.lookup_state import Contact
from hydra_node.p2p.dht.routing_table import Address

log = logging.getLogger(__name__)

MET = 3
"""How many of the newly met nodes are asked."""
FIRST_PAUSE = 1.0
"""Seconds until the next round after one in which strangers were found."""
LONGEST_RETRY = 5.0
"""Seconds between attempts while nobody answers, at last."""
GUESTS = 4
"""How many strangers in each part of the key space are greeted."""
MAX_PARTS = 24


class Joining:
    """Tries `addresses` for ever, and asks those in `patrol` again every `every` seconds once this node has joined."""

    def __init__(
        self, lookup: Lookup, addresses: Iterable[Address], patrol: Iterable[Address], *, every: float, retry: float
    ) -> None:
        self._lookup = lookup
        self._protocol = lookup.protocol
        self._table = lookup.protocol.table
        self._addresses = list(dict.fromkeys(addresses))
        self._patrol = list(patrol)
        self._entered: list[Address] = []
        self._every = every
        self._retry = retry
        self._met: deque[Contact] = deque(maxlen=MET)
        self.tried = asyncio.Event()
        """Set once the first attempt has ended, however."""

    def met(self, contact: Contact) -> None:
        """A node has entered the table."""
        self._met.append(contact)

    def enter(self, addresses: Iterable[Address]) -> None:
        """More addresses to ask, in both cases, in place of those of an earlier call."""
        self._entered = list(addresses)

    async def run(self, joined: Callable[[], None]) -> None:
        """Join and stay joined, until cancelled. `joined` is called after each round.

        As long as strangers are found the next round comes soon; in a quiet network the pauses grow.
        """
        pause, waiting = self._retry, False
        while True:
            known = self._patrol if self._table.contacts() else self._addresses
            hosts = [*known, *self._entered, *((contact.host, contact.port) for contact in self._met)]
            self._met.clear()
            strange = await self._visit(dict.fromkeys(hosts))
            self.tried.set()
            alone = not self._table.contacts()
            if (self._addresses or self._entered) and alone != waiting:
                waiting = alone
                self._tell(waiting)
            joined()
            longest = LONGEST_RETRY if alone else self._every
            pause = FIRST_PAUSE if strange else min(2 * pause, longest)
            await asyncio.sleep(pause)

    async def _visit(self, addresses: Iterable[Address]) -> bool:
        """Ask all of these whom they know near this node; go on with who knows of strangers. Whether any does."""
        own = self._protocol.node_id
        hosts = [host for host in await asyncio.gather(*map(self._who, addresses)) if host is not None]
        strange = False
        for host, named in zip(hosts, await asyncio.gather(*(self._named(host, own) for host in hosts)), strict=True):
            strangers = [contact for contact in named if not self._knows(contact) and self._is_neighbour(contact)]
            if strangers:
                await self._lookup.nearest(own, named=strangers)
                # others may go on naming nodes that are long gone
                if not any(map(self._knows, strangers)):
                    continue
                strange = True
                await asyncio.gather(*(self._greet(host, place) for place in self._parts()))
        return strange

    async def _who(self, address: Address) -> Contact | None:
        return self._table.at(address) or await self._protocol.ping(address)

    async def _named(self, host: Contact, target: bytes) -> list[Contact]:
        answer = await self._protocol.find(host, target, records=False)
        return [] if answer is None else [c for c in self._lookup.heard_of(answer) if not self._knows(c)]

    def _knows(self, contact: Contact) -> bool:
        return contact.node_id == self._protocol.node_id or self._table.at((contact.host, contact.port)) == contact

    def _is_neighbour(self, contact: Contact) -> bool:
        """Whether an unknown node is nearer to this one than those that a lookup would find."""
        own = self._protocol.node_id
        near = self._table.near(own, self._lookup.width)
        return len(near) < self._lookup.width or contact.distance(own) < near[-1].distance(own)

    def _parts(self) -> list[bytes]:
        """A place in each part of the key space but this node's own: one that differs in bit 0 only, in bit 1, ..."""
        own = int.from_bytes(self._protocol.node_id)
        size = len(self._protocol.node_id)
        nearest = self._table.near(self._protocol.node_id)
        width = nearest[-1].distance(self._protocol.node_id).bit_length() if nearest else 8 * size
        return [(own ^ (1 << bit)).to_bytes(size) for bit in range(width, 8 * size)][-MAX_PARTS:]

    async def _greet(self, host: Contact, place: bytes) -> None:
        """Get to know some of those whom `host` knows in another part: by answering they enter the table."""
        strangers = (await self._named(host, place))[:GUESTS]
        await asyncio.gather(*(self._protocol.ping((contact.host, contact.port)) for contact in strangers))

    def _tell(self, waiting: bool) -> None:
        if waiting:
            places = ", ".join(f"{host}:{port}" for host, port in [*self._addresses, *self._entered][:4])
            log.warning("no other peer answers yet (%s): this one keeps trying until one does", places)
        else:
            log.warning("another peer answers: this one is connected with the network")
