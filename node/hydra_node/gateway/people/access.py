"""Authenticate the requests to a hosted network's page, and let newcomers join it.

The page sends the secret of a person's link with each request, as `Authorization: Bearer SECRET`. A cookie would not
do: several people may share a phone, and browsers send a cookie to every port of a machine, and on behalf of other
sites.

A page cannot set that header on a WebSocket, but only the subprotocol, which proxies write into their logs. So it first
asks for a ticket, which stands for the secret in the opening of one socket, and nowhere else.
"""

import asyncio
import base64
import secrets
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Annotated, Any, Literal, NamedTuple

import msgspec
from aiohttp import hdrs, web
from aiohttp.typedefs import Handler
from cachetools import TTLCache

from hydra_node.chain.wallet.keystore import Wallet
from hydra_node.collection import files
from hydra_node.collection.folder import Collections
from hydra_node.datasets import audio
from hydra_node.gateway.people.store import PeopleStore, Person, PersonState
from hydra_node.web.server import read_json

GUARDED = ("/data/", "/listening", "/texts", "/dictation", "/compute/", "/people/")
"""The URL prefixes on a host's page whose requests must carry the secret of a person's link.

All other routes serve only Hydra's own code, or check a secret themselves.
"""
INVALID_LINK = "This link does not work. Ask the organizer for your current one."
REMOVED = "The organizer has removed you. You can still withdraw what you gave."
NOT_CONFIRMED = "The organizer has to confirm you before you can compute."
MAX_TICKETS = 10_000
TICKET_SECONDS = 30.0
_FOR_REMOVED = (
    "/people/me",
    "/data/accounts/{account}",
    "/data/withdrawals",
    "/data/given",
    "/data/given/{collection}/{key}",
    "/data/given/withdraw",
)
_SOCKET = "/compute/socket/{job}"
_PERSON = web.RequestKey("person", Person)


class GroupCode(NamedTuple):
    """An open invitation with which a group, such as a school class, joins a host's page by scanning a QR code.

    Attributes:
        invitation: The invitation's number.
        places: How many people it admits in total.
    """

    invitation: int
    places: int


@dataclass(frozen=True, slots=True)
class HostedPeople:
    """What a hosted network gives to `run_gateway`, so that the page serves only its people, and signs for them.

    Attributes:
        book: The people who have joined.
        find_code: Returns the open invitation with the untrusted secret from a scanned link, or None if there is none.
        operator: The host's account in the contracts, whose signature lets a person contribute to any campaign.
        collections: Where the host keeps what its people give.
        owner: The account of the host's owner, whose collections get a further campaign when they need one.
        first_registry: The address of the contract for submissions on the host's first chain.
        shared_model: Returns the folder of the speech model to which confirmed people may dictate, or None.
    """

    book: PeopleStore
    find_code: Callable[[str], GroupCode | None]
    operator: Wallet
    collections: Collections
    owner: str = ""
    first_registry: str = ""
    shared_model: Callable[[], Path | None] = lambda: None


class _Application(msgspec.Struct):
    code: str
    name: Annotated[str, msgspec.Meta(max_length=200)]
    consent: Literal[True]
    attempt: Annotated[str, msgspec.Meta(pattern="^([0-9a-f]{32})?$")] = ""


class _ConsentRequest(msgspec.Struct):
    code: str = ""
    collection: Annotated[int, msgspec.Meta(ge=0, lt=10**18)] = 0  # or else the latest that has a spoken consent
    with_sound: bool = False


def person_of(request: web.Request) -> Person:
    """Return the authenticated person who has sent a request to a `GUARDED` route, as of its arrival."""
    return request[_PERSON]


def confirmed_person_of(request: web.Request) -> Person:
    """Return the authenticated person who has sent a request.

    Raises HTTPForbidden unless the organizer has confirmed them.
    """
    person = person_of(request)
    if person.state is not PersonState.CONFIRMED:
        raise web.HTTPForbidden(text=NOT_CONFIRMED)
    return person


def reload_person(book: PeopleStore, person: Person) -> Person:
    """Look a person up again, to get their current state. Raises HTTPUnauthorized if their link has been replaced.

    Call this just before acting. The holder of a stolen link could keep a request waiting until after the organizer has
    replaced the link, or has removed the person.
    """
    current = book.with_secret(person.secret)
    if current is None:
        raise web.HTTPUnauthorized(text=INVALID_LINK)
    return current


class AccessApi:
    """Authenticates each request to a host's page by the secret of a person's link, and serves the /people routes.

    Through these routes, a newcomer joins with a group's code, and the page asks for its person's name and state.
    """

    def __init__(self, people: HostedPeople) -> None:
        self._people = people
        self._joining = asyncio.Lock()  # a whole class joins at once, and must not take all threads
        self._reading_consent = asyncio.Lock()
        self._tickets = TTLCache[str, str](MAX_TICKETS, TICKET_SECONDS)  # the secret for which each stands

    def routes(self) -> list[web.RouteDef]:
        """Return the HTTP routes for joining, for a person's own profile, and for the ticket that opens a WebSocket."""
        return [
            web.post("/people", self._join),
            web.post("/consent", self._spoken_consent),
            web.get("/people/me", self._describe),
            web.post("/people/tickets", self._issue_ticket),
        ]

    def identify(self, request: web.Request) -> str:
        """Authenticate a request by the secret of a person's link, and attach that person to it for `person_of`.

        Returns:
            The key under which the server limits this person's requests, or "" if the request has no valid secret. The
            key changes when the link is replaced, so that requests with a stolen link do not count against the new one.
        """
        secret = request.headers.get(hdrs.AUTHORIZATION, "").removeprefix("Bearer ")
        if not secret and _route_of(request) == _SOCKET:
            # A ticket works only once, so one that a proxy has logged is already worthless.
            secret = self._tickets.pop(request.headers.get(hdrs.SEC_WEBSOCKET_PROTOCOL, ""), "")
        person = self._people.book.with_secret(secret) if secret else None
        if person is None:
            return ""
        request[_PERSON] = person
        return f"person {person.number} {hash(person.secret)}"

    @web.middleware
    async def guard(self, request: web.Request, handler: Handler) -> web.StreamResponse:
        """Middleware that refuses a request to a `GUARDED` route without a valid link.

        A removed person may only list, hear and withdraw what they gave.
        """
        route = _route_of(request)
        if route.startswith(GUARDED):
            if _PERSON not in request:
                raise web.HTTPUnauthorized(text=INVALID_LINK)
            if person_of(request).state is PersonState.REMOVED and route not in _FOR_REMOVED:
                raise web.HTTPForbidden(text=REMOVED)
        return await handler(request)

    async def _join(self, request: web.Request) -> web.StreamResponse:
        application = await read_json(request, _Application)
        book = self._people.book
        async with self._joining:
            # A phone whose answer was lost asks again, perhaps after it has taken the code's last place.
            person = book.with_attempt(application.name, application.attempt)
            if person is None:
                code = self._people.find_code(application.code)
                if code is None:
                    raise web.HTTPForbidden(text="This code is closed or incomplete. Ask the organizer for a new one.")
                person = await asyncio.to_thread(book.join, application.name, *code, application.attempt)
        return web.json_response(_profile(person) | {"secret": person.secret})

    async def _spoken_consent(self, request: web.Request) -> web.StreamResponse:
        """Say whether a collection's consent can be heard, and return it on request. A group's code suffices."""
        asked = await read_json(request, _ConsentRequest)
        is_member = _PERSON in request and person_of(request).state is not PersonState.REMOVED
        if not is_member and self._people.find_code(asked.code) is None:
            raise web.HTTPForbidden(text="This code is closed or incomplete. Ask the organizer for a new one.")

        def answer() -> dict[str, Any]:
            spoken = [each for each in self._people.collections.all() if each.state.spoken_consent]
            chosen = next((each for each in reversed(spoken) if asked.collection in (0, each.number)), None)
            if chosen is None or not asked.with_sound:
                return {"is_spoken": chosen is not None}
            try:
                clips = [files.read_clip(chosen.path, each) for each in chosen.state.spoken_consent]
            except files.DamagedFileError:  # whose message names the host's folders
                raise web.HTTPNotFound(text="The host cannot read this. Tell the organizer.") from None
            return {"is_spoken": True, "clip": base64.b64encode(b"".join(map(audio.to_bytes, clips))).decode()}

        async with self._reading_consent:
            return web.json_response(await asyncio.to_thread(answer))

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
