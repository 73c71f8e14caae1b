"""The search for the nodes that are closest to a key.

Follows Maymounkov & Mazières, "Kademlia: A Peer-to-Peer Information System Based on the XOR Metric", 2002, section 2.3,
with a sliding window of `alpha` queries, so an unresponsive node blocks one slot rather than them all.
"""

import asyncio
from collections.abc import Callable, Coroutine, Iterable
from functools import partial
from typing import Any

from hydra_node.p2p.dht.messages import Contact, Response
from hydra_node.p2p.dht.rpc import DhtProtocol
from hydra_node.p2p.tasks import cancel_all

REPLICAS = 8
"""The number of nodes that a lookup finds, and that store each record."""
ALPHA = 6
MIN_STRAGGLER_WAIT = 0.05
MAX_STRAGGLER_WAIT = 0.25
"""Seconds after which a query frees its slot, so that fake contacts cannot stall a lookup."""

Query = Callable[[Contact], Coroutine[Any, Any, Response | None]]


class LookupState:
    """A search for the `width` responsive nodes closest to `target`, without the I/O."""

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


async def find_nearest(
    protocol: DhtProtocol,
    target: bytes,
    query: Query | None = None,
    *,
    seeds: Iterable[Contact] = (),
    enough: Callable[[], bool] = lambda: True,
) -> list[Contact]:
    """Return the nodes closest to `target` that respond, starting from the routing table and `seeds`.

    `query` asks one node (default: FIND_NODE). Slow and recently silent nodes are skipped once `enough()` is true.
    """
    clock = asyncio.get_running_loop().time
    began = clock()
    query = query or partial(protocol.find, target=target, records=False)
    table = protocol.table
    heard_of = [*table.near(target), *seeds]
    state = LookupState(target, protocol.node_id, table.responsive(heard_of), width=REPLICAS, alpha=ALPHA)
    queries = _PendingQueries()
    try:
        while True:
            satisfied = bool(state.nearest()) and enough()
            if state.settled and not queries.contacts and not satisfied:
                state.add_candidates(heard_of)  # the silent ones too, since this node may have been the one offline
            for contact in state.next():
                queries.start(contact, query(contact))
            finishing = state.settled and satisfied
            patience = min(MAX_STRAGGLER_WAIT, max(MIN_STRAGGLER_WAIT, 2 * (clock() - began)))
            responses = await queries.wait(patience if finishing else None)
            if not responses and (finishing or not queries.contacts):
                for contact in queries.contacts:
                    table.suspect(contact.address)
                return state.nearest()
            for contact, response in responses:
                if response is None:
                    state.on_failure(contact)
                else:
                    listed = protocol.contacts_of(response)
                    heard_of += listed
                    state.on_response(contact, table.responsive(listed))
            for contact in queries.overdue():
                state.on_failure(contact)
    finally:
        await queries.close()


class _PendingQueries:
    """A lookup's in-flight queries. Each becomes overdue after MAX_STRAGGLER_WAIT but may still complete."""

    def __init__(self) -> None:
        self._loop = asyncio.get_running_loop()
        self._tasks: dict[asyncio.Task[Response | None], Contact] = {}
        self._due: dict[Contact, float] = {}

    @property
    def contacts(self) -> list[Contact]:
        return list(self._tasks.values())

    def start(self, contact: Contact, request: Coroutine[Any, Any, Response | None]) -> None:
        self._tasks[asyncio.create_task(request)] = contact
        self._due[contact] = self._loop.time() + MAX_STRAGGLER_WAIT

    async def wait(self, max_wait: float | None) -> list[tuple[Contact, Response | None]]:
        """Return the next responses in request order, which keeps simulations deterministic.

        The result is empty if none arrives within `max_wait` seconds or, if that is None, before a query is overdue.
        """
        if not self._tasks:
            return []
        if max_wait is None:
            timeout = max(0.0, min(self._due.values()) - self._loop.time()) if self._due else None
        else:
            timeout = max_wait if self._due else 0.0
        done, _ = await asyncio.wait(self._tasks, timeout=timeout, return_when=asyncio.FIRST_COMPLETED)
        responses = [(self._tasks.pop(task), task.result()) for task in list(self._tasks) if task in done]
        for contact, _ in responses:
            self._due.pop(contact, None)
        return responses

    def overdue(self) -> list[Contact]:
        """Return the contacts that became overdue since the last call."""
        now = self._loop.time()
        late = [contact for contact, due in self._due.items() if due <= now]
        for contact in late:
            del self._due[contact]
        return late

    async def close(self) -> None:
        await cancel_all(self._tasks)
