"""Iterative Kademlia lookup: drives a LookupState over the network, with a bounded wait for stragglers."""

import asyncio
from collections.abc import Callable, Coroutine, Iterable
from dataclasses import dataclass
from typing import Any

from hydra_node.p2p.dht.lookup_state import Contact, LookupState
from hydra_node.p2p.dht.messages import Response
from hydra_node.p2p.dht.rpc import DhtProtocol

MIN_STRAGGLER_WAIT = 0.05

Query = Callable[[Contact], Coroutine[Any, Any, Response | None]]


@dataclass(frozen=True, slots=True)
class Lookup:
    """Finds the `width` nodes closest to a target, with up to `alpha` queries in flight.

    `straggler` is the maximum wait, in seconds, for the last responses once others have arrived.
    """

    protocol: DhtProtocol
    width: int
    alpha: int
    straggler: float

    async def nearest(
        self,
        target: bytes,
        query: Query | None = None,
        *,
        seeds: Iterable[Contact] = (),
        enough: Callable[[], bool] = lambda: True,
    ) -> list[Contact]:
        """Run a lookup and return the closest nodes that responded.

        `query` queries one node (default: FIND_NODE). `seeds` are initial candidates in addition to the routing table.
        Stragglers are skipped unless `enough()` is still false after all other nodes have responded.
        """
        loop = asyncio.get_running_loop()
        began = loop.time()
        query = query or self.find_node_query(target)
        suspects: list[Contact] = []
        start = self._filter_suspects([*self.protocol.table.near(target), *seeds], suspects)
        state = LookupState(target, self.protocol.node_id, start, width=self.width, alpha=self.alpha)
        queries = _PendingQueries(self.straggler)
        try:
            while True:
                for contact in state.next():
                    queries.start(contact, query(contact))
                if not queries.contacts:
                    # If no node responded, this node was probably the one offline, so retry the suspects.
                    if suspects and not (state.nearest() and enough()):
                        state.add_candidates(suspects)
                        suspects.clear()
                        continue
                    return state.nearest()
                finishing = bool(state.settled and state.nearest() and enough())
                responses = await queries.wait(self._straggler_wait(loop.time() - began) if finishing else None)
                for contact, response in responses:
                    if response is None:
                        state.on_failure(contact)
                    else:
                        state.on_response(contact, self._filter_suspects(self.protocol.contacts_of(response), suspects))
                if finishing and not responses:
                    for contact in queries.contacts:
                        self.protocol.table.suspect((contact.host, contact.port))
                    return state.nearest()
                # A node that returns fake contacts must not stall the lookup.
                for contact in queries.overdue():
                    state.on_failure(contact)
        finally:
            await queries.close()

    def find_node_query(self, target: bytes) -> Query:
        """Return a function that sends FIND_NODE for `target` to a contact."""

        async def query(contact: Contact) -> Response | None:
            return await self.protocol.find(contact, target, records=False)

        return query

    def responsive_contacts(self, response: Response) -> list[Contact]:
        """Return the contacts in a response, excluding recently unresponsive ones."""
        return self.protocol.table.responsive(self.protocol.contacts_of(response))

    def _filter_suspects(self, contacts: list[Contact], suspects: list[Contact]) -> list[Contact]:
        """Return the responsive contacts and append the others to `suspects`."""
        responsive = self.protocol.table.responsive(contacts)
        if len(responsive) < len(contacts):
            suspects += [contact for contact in contacts if contact not in responsive]
        return responsive

    def _straggler_wait(self, elapsed: float) -> float:
        """Return the straggler timeout: twice the elapsed time, clamped."""
        return min(self.straggler, max(MIN_STRAGGLER_WAIT, 2 * elapsed))


class _PendingQueries:
    """A lookup's in-flight queries. Each becomes overdue after `grace` seconds but may still complete."""

    def __init__(self, grace: float) -> None:
        self._grace = grace
        self._loop = asyncio.get_running_loop()
        self._tasks: dict[asyncio.Task[Response | None], Contact] = {}
        self._due: dict[Contact, float] = {}

    @property
    def contacts(self) -> list[Contact]:
        return list(self._tasks.values())

    def start(self, contact: Contact, request: Coroutine[Any, Any, Response | None]) -> None:
        self._tasks[asyncio.create_task(request)] = contact
        self._due[contact] = self._loop.time() + self._grace

    async def wait(self, max_wait: float | None) -> list[tuple[Contact, Response | None]]:
        """Return the next responses in request order, which keeps simulations deterministic.

        The result is empty if none arrives within `max_wait` seconds or, if that is None, before a query is overdue.
        """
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
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)
