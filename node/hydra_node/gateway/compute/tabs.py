"""The browser tabs that people lend to a hosted network for training: who may compute, and when the host's page trains.

The page is a trainer like any other, but it runs on the organizer's computer, beside the validator. So it joins a job,
downloads it and uses the processor only while some confirmed person's tab is ready to compute.

The ledger knows a tab by its person's account, and not by the key with which the tab signs. Otherwise a person who has
lied could return with a new key, and the work of two laptops would be credited to nobody in particular.
"""

import asyncio
import contextlib
import math
import time
from collections.abc import Callable

from aiohttp import web
from cachetools import TTLCache

from hydra_node.events import Event, Joined, Listener, Notice, Topic
from hydra_node.gateway.pay.ledger import BrowserLedger
from hydra_node.gateway.people.access import confirmed_person_of
from hydra_node.gateway.people.store import PeopleStore, Person, PersonState
from hydra_node.networks.computers import MAX_CORES, MAX_TEXT_LENGTH, Computer, ComputerState

READY_SECONDS = 180.0
"""How long a browser tab counts as ready to compute after its latest report. A hidden tab reports only once a minute.
"""
LISTED_SECONDS = 75.0
"""How long a browser tab stays in the organizer's list of computers after its latest request."""
BARRED = "A result of one of your devices was wrong, so they get no more work."
LINK_ENDED = "This link no longer lets you compute. Ask the organizer."
CANNOT_TRAIN = "The host cannot train the latest job in browsers. The organizer finds the reason in the page's log."
_SETBACKS = (Topic.PASSED_OVER, Topic.JOB_FAILED, Topic.EXPELLED, Topic.BANNED, Topic.DISK_FULL)


class VolunteerTabs:
    """Tracks the browser tabs in which the people of a hosted network offer to compute, and decides who may do so.

    Args:
        book: The network's people. Only those whom the organizer has confirmed may compute.
        ledger: Knows who has been banned for a false result.

    Attributes:
        trouble: What to tell a tab that waits for a job, if the page's trainer has failed since it last joined one.
    """

    def __init__(self, book: PeopleStore, ledger: BrowserLedger) -> None:
        self.trouble = ""
        self._book = book
        self._ledger = ledger
        self._ready_at = -math.inf
        self._lent = TTLCache[str, Computer](math.inf, LISTED_SECONDS)  # one for each confirmed person at most

    async def admit(self, request: web.Request) -> Person:
        """Return the person who has sent a request.

        Raises HTTPForbidden if they are not confirmed, or have been banned.
        """
        person = confirmed_person_of(request)
        if not await asyncio.to_thread(self._ledger.invited, [person.account.lower()]):
            raise web.HTTPForbidden(text=BARRED)
        return person

    def is_still_admitted(self, person: Person) -> bool:
        """Return whether a connected person may go on computing: they are still confirmed, with the same link."""
        current = self._book.with_secret(person.secret)
        return current is not None and current.state is PersonState.CONFIRMED

    async def note_tab(self, request: web.Request, is_computing: Callable[[str], bool]) -> None:
        """Record the status that a browser tab reports when it polls for a job.

        It is ignored unless its person may compute.

        Args:
            request: Its query has the tab's number of `cores`, and the reason for a `pause` unless the tab is ready.
            is_computing: Returns whether a tab of the person with a given account is connected to a job now.
        """
        # A tab that may not compute learns the reason from its account.
        with contextlib.suppress(web.HTTPForbidden, ValueError):
            person = await self.admit(request)
            cores = min(max(1, int(request.query["cores"])), MAX_CORES)
            pause = request.query.get("pause", "")[:MAX_TEXT_LENGTH]
            state = ComputerState.PAUSED
            if not pause:
                self._ready_at = time.monotonic()
                state = ComputerState.TRAINING if is_computing(person.account.lower()) else ComputerState.READY
            reason = pause or self.trouble
            self._lent[person.name] = Computer(person.name, is_tab=True, state=state, reason=reason, cores=cores)

    def describe(self) -> list[Computer]:
        """Return the status of each person's recently active browser tab, for the organizer's list of computers."""
        return [tab for name in list(self._lent) if (tab := self._lent.get(name))]  # one may expire meanwhile

    def pause_reason(self) -> str:
        """Return why the host's page must not train now, which is that no browser tab is ready. Return "" if one is."""
        is_ready = time.monotonic() < self._ready_at + READY_SECONDS
        return "" if is_ready else "nobody lends a browser tab"

    def observing(self, report: Listener) -> Listener:
        """Wrap the event listener of the page's trainer, so that `trouble` tells whether the trainer has failed.

        The tabs show that message, so that nobody waits all night for a job that the page cannot train.
        """

        def observe(event: Event) -> None:
            if isinstance(event, Notice) and event.topic in _SETBACKS:
                self.trouble = CANNOT_TRAIN
            elif isinstance(event, Joined):
                self.trouble = ""
            report(event)

        return observe
