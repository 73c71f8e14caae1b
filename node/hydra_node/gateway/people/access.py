"""Who may use a host's page, and how a newcomer becomes a person.

The page sends a person's secret with each request, as `Authorization: Bearer SECRET`. A cookie would not do: several
people may share a phone, and browsers send a cookie to every port of a machine, and on behalf of other sites.

A page cannot set that header on a WebSocket, but only the subprotocol, which proxies write into their logs. So it first
asks for a ticket, which stands for the secret in the opening of one socket, and nowhere else.
"""

import asyncio
import secrets
from collections.abc import Callable
from dataclasses import dataclass
from typing import Annotated, Any, Literal, NamedTuple

import msgspec
from aiohttp import hdrs, web
from aiohttp.typedefs import Handler
from cachetools import TTLCache

from hydra_node.chain.wallet.keystore import Wallet
from hydra_node.gateway.people.store import PeopleStore, Person, PersonState
from hydra_node.web.server import read_json

GUARDED = ("/data/", "/listening", "/compute/", "/people/")
"""How the routes begin that need a person's link. The others serve only Hydra's code, or check a secret themselves."""
INVALID_LINK = "This link does not work. Ask the organizer for your current one."
REMOVED = "The organizer has removed you. You can still withdraw what you gave."
NOT_CONFIRMED = "The organizer has to confirm you before you can compute."
MAX_TICKETS = 10_000
TICKET_SECONDS = 30.0
_FOR_REMOVED = ("/people/me", "/data/accounts/{account}", "/data/withdrawals")
_SOCKET = "/compute/socket/{job}"
_PERSON = web.RequestKey("person", Person)


class GroupCode(NamedTuple):
    """The number of the `invitation` that a class's link belongs to, and its `places` for people."""

    invitation: int
    places: int


@dataclass(frozen=True, slots=True)
class HostedPeople:
    """What makes a gateway a host's own page.

    Attributes:
        book: The people who have joined.
        find_code: Returns the invitation for the untrusted secret in a class's link, or None if none is open.
        operator: The host's account in the contracts, whose signature lets a person contribute to any campaign.
    """

    book: PeopleStore
    find_code: Callable[[str], GroupCode | None]
    operator: Wallet


class _Application(msgspec.Struct):
    code: str
    name: Annotated[str, msgspec.Meta(max_length=200)]
    consent: Literal[True]


def person_of(request: web.Request) -> Person:
    """Return the person who has sent a request to a `GUARDED` route, as the book had them when it arrived."""
    return request[_PERSON]


def confirmed_person_of(request: web.Request) -> Person:
    """Like `person_of`, for a route through which people compute. Raises HTTPForbidden unless they are confirmed."""
    person = person_of(request)
    if person.state is not PersonState.CONFIRMED:
        raise web.HTTPForbidden(text=NOT_CONFIRMED)
    return person


def reload_person(book: PeopleStore, person: Person) -> Person:
    """Return a person as the book has them now. Raises HTTPUnauthorized if their link has been replaced.

    The holder of a link can keep a request waiting until after a replacement or a removal.
    """
    current = book.with_secret(person.secret)
    if current is None:
        raise web.HTTPUnauthorized(text=INVALID_LINK)
    return current


class AccessApi:
    """The routes under /people, and the check of every other request's link."""

    def __init__(self, people: HostedPeople) -> None:
        self._people = people
        self._joining = asyncio.Lock()  # a whole class joins at once, and must not take all threads
        self._tickets = TTLCache[str, str](MAX_TICKETS, TICKET_SECONDS)  # the secret for which each stands

    def routes(self) -> list[web.RouteDef]:
        return [
            web.post("/people", self._join),
            web.get("/people/me", self._describe),
            web.post("/people/tickets", self._issue_ticket),
        ]

    def identify(self, request: web.Request) -> str:
        """Return a key for the link that a request shows, or "" if it shows no valid one.

        The key changes with the link, so that a thief's stalled requests do not count against the replacement.
        """
        secret = request.headers.get(hdrs.AUTHORIZATION, "").removeprefix("Bearer ")
        if not secret and _route_of(request) == _SOCKET:
            secret = self._tickets.pop(request.headers.get(hdrs.SEC_WEBSOCKET_PROTOCOL, ""), "")
        person = self._people.book.with_secret(secret) if secret else None
        if person is None:
            return ""
        request[_PERSON] = person
        return f"person {person.number} {hash(person.secret)}"

    @web.middleware
    async def guard(self, request: web.Request, handler: Handler) -> web.StreamResponse:
        """Refuse a request that needs a link but has none, or that a removed person may not make."""
        route = _route_of(request)
        if route.startswith(GUARDED):
            if _PERSON not in request:
                raise web.HTTPUnauthorized(text=INVALID_LINK)
            if person_of(request).state is PersonState.REMOVED and route not in _FOR_REMOVED:
                raise web.HTTPForbidden(text=REMOVED)
        return await handler(request)

    async def _join(self, request: web.Request) -> web.StreamResponse:
        application = await read_json(request, _Application)
        code = self._people.find_code(application.code)
        if code is None:
            raise web.HTTPForbidden(text="This code is closed or incomplete. Ask the organizer for a new one.")
        async with self._joining:
            person = await asyncio.to_thread(self._people.book.join, application.name, code.invitation, code.places)
        return web.json_response(_profile(person) | {"secret": person.secret})

    async def _describe(self, request: web.Request) -> web.StreamResponse:
        return web.json_response(_profile(person_of(request)))

    async def _issue_ticket(self, request: web.Request) -> web.StreamResponse:
        ticket = secrets.token_hex(16)
        self._tickets[ticket] = confirmed_person_of(request).secret
        return web.json_response(ticket)


def _route_of(request: web.Request) -> str:
    """Return the pattern of the route that will answer. The path would not do, since it has many spellings."""
    resource = request.match_info.route.resource
    return resource.canonical if resource else ""


def _profile(person: Person) -> dict[str, Any]:
    return {"name": person.name, "account": person.account, "state": person.state}
