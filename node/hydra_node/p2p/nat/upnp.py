"""Find the home router on the local network, and call its UPnP actions (Internet Gateway Device 1 and 2)."""

import asyncio
import logging
from contextlib import suppress
from typing import Any, NamedTuple
from urllib.parse import urljoin, urlsplit
from xml.etree.ElementTree import Element, ParseError, SubElement, tostring

import aiohttp
from async_upnp_client.client import UpnpRequester, UpnpService
from async_upnp_client.client_factory import UpnpFactory
from async_upnp_client.const import NS, HttpRequest, HttpResponse
from async_upnp_client.exceptions import UpnpActionError, UpnpError
from async_upnp_client.search import async_search
from async_upnp_client.utils import CaseInsensitiveDict, get_local_ip
from defusedxml.ElementTree import fromstring

from hydra_node.p2p.address import is_public
from hydra_node.p2p.errors import PeerError, RouterError, RouterSilentError

log = logging.getLogger(__name__)

SEARCH_SECONDS = 1
ANSWER_SECONDS = 5
CHOICE_SECONDS = 15
"""How long all devices together may take to show a working connection. A node that is stopping waits for that."""
_GATEWAY = "urn:schemas-upnp-org:device:InternetGatewayDevice:1"  # to which those of version 2 must also answer
_MOST_DEVICES = 4
_MOST_CONNECTIONS = 4
_MOST_BYTES = 1 << 18
_MOST_REASON_CHARACTERS = 80
_FAILURES = (UpnpError, aiohttp.ClientError, OSError, ParseError, ValueError, KeyError, TypeError, RecursionError)
"""What the library raises for a device that is gone, or whose answers are malformed."""
_UNREADABLE = "the router's description for UPnP cannot be read"


class _Requester(UpnpRequester):
    """Sends the library's requests. Its own requester would read an answer of any size."""

    async def async_http_request(self, http_request: HttpRequest) -> HttpResponse:
        """Return the answer to a request. Raises one of `_FAILURES`."""
        async with (
            asyncio.timeout(ANSWER_SECONDS),
            aiohttp.request(
                http_request.method,
                http_request.url,
                headers=http_request.headers,
                data=http_request.body,
                allow_redirects=False,
            ) as response,
        ):
            body = bytearray()
            async for chunk in response.content.iter_any():
                body += chunk
                if len(body) > _MOST_BYTES:
                    raise ValueError(f"the answer exceeds {_MOST_BYTES} bytes")
        # Only the names that a router shows to people may be other than ASCII.
        return HttpResponse(response.status, response.headers, body.decode(errors="replace").strip(" \t\r\n\0"))


class Router(NamedTuple):
    """A router's `connection` to the internet, and the address `local_host` under which it knows this machine."""

    connection: UpnpService
    local_host: str

    async def call(self, action: str, **arguments: Any) -> dict[str, Any]:
        """Call one of the connection's actions, and return its results. Raises RouterError."""
        try:
            return dict(await self.connection.action(action).async_call(**arguments))
        except UpnpActionError as error:
            reason = error.error_desc or f"error {error.error_code}"
            refusal = RouterError("".join(filter(str.isprintable, reason[:_MOST_REASON_CHARACTERS])))
            refusal.code = error.error_code
            raise refusal from error
        except TimeoutError as error:
            raise RouterSilentError("no answer") from error
        except _FAILURES as error:
            raise RouterError("no valid answer") from error

    async def public_host(self) -> str:
        """Return the router's address on the internet, which may change at any time. Raises PeerError without one."""
        try:
            host = str((await self.call("GetExternalIPAddress")).get("NewExternalIPAddress"))
        except RouterError as error:
            raise PeerError(f"the router does not tell its public address ({error})") from error
        if not is_public(host):  # some routers report a private address as an empty one
            raise PeerError("the router is behind another router or the provider's NAT (double NAT)")
        return host


async def find_router() -> Router:
    """Search the local network for a router with an address on the internet. Raises PeerError."""
    locations = await _search()
    try:
        async with asyncio.timeout(CHOICE_SECONDS):
            return await _choose(locations)
    except TimeoutError as error:
        raise PeerError("the router answers too slowly to UPnP") from error


async def _choose(locations: list[str]) -> Router:
    failure = PeerError("no router offers UPnP")
    for location in locations:
        try:
            entries = await _list_connections(location)
        except PeerError as error:
            failure = error
            continue
        # A router may list a connection for DSL and another for cable, of which only one is in use.
        for entry in entries:
            try:
                router = await _connect(location, entry)
                await router.public_host()
            except PeerError as error:
                failure = error
            else:
                return router
    raise failure


async def _list_connections(location: str) -> list[Element]:
    """Return the entries in a device's description of the services that can map ports. Raises PeerError."""
    try:
        answer = await _Requester().async_http_request(HttpRequest("GET", location, {}, None))
        description = fromstring(answer.body or "")
        _apply_url_base(description, location)
    except _FAILURES as error:
        raise PeerError(_UNREADABLE) from error
    kinds = (
        (each, each.findtext("device:serviceType", "", NS)) for each in description.iterfind(".//device:service", NS)
    )
    found = [each for each, kind in kinds if ":WANIPConnection:" in kind or ":WANPPPConnection:" in kind]
    return found[:_MOST_CONNECTIONS]


def _apply_url_base(description: Element, location: str) -> None:
    """Resolve the services' URLs against a description's `URLBase`, as UPnP 1.0 asks and the library does not.

    A base on another host is ignored. Routers keep their factory's address there, and no third host is to be asked.
    """
    base = description.findtext("device:URLBase", "", NS).strip()
    try:
        is_own = urlsplit(base).hostname == urlsplit(location).hostname
    except ValueError as error:
        log.debug("the router at %s has a malformed URLBase: %s", location, error)
        return
    for name in ("SCPDURL", "controlURL", "eventSubURL") if is_own else ():
        for url in description.iterfind(f".//device:service/device:{name}", NS):
            with suppress(ValueError):  # a malformed one must spoil only its own service
                url.text = url.text and urljoin(base, url.text.strip())


async def _connect(location: str, entry: Element) -> Router:
    """Read the actions of one service in the description at `location`. Raises PeerError.

    The library is shown only this one. It gives up a whole router for a flaw in any icon or service, and of several
    parts of one type it keeps the last.
    """
    root, prefix = Element("root"), f"{{{NS['device']}}}"
    SubElement(SubElement(root, f"{prefix}device"), f"{prefix}serviceList").append(entry)
    try:
        alone = HttpResponse(200, {}, tostring(root, encoding="unicode"))
        factory = UpnpFactory(_Requester(), non_strict=True, on_post_receive_device_spec=lambda _: alone)
        [connection] = (await factory.async_create_device(location)).all_services  # none, if it is on another host
        router = Router(connection, get_local_ip(location))
    except _FAILURES as error:
        raise PeerError(_UNREADABLE) from error
    if not connection.has_action("AddPortMapping"):
        raise PeerError("the router does not offer to open ports with UPnP")
    return router


async def _search() -> list[str]:
    """Return the addresses of the descriptions of the devices that say that they are routers."""
    found: dict[str, str] = {}

    async def note(answer: CaseInsensitiveDict) -> None:
        sender, location = answer["_host"], answer.get("location", "")
        try:
            host = urlsplit(location).hostname
        except ValueError as error:
            log.debug("the device at %s names a malformed address for UPnP: %s", sender, error)
            return
        if host == sender:  # otherwise any device could have this machine send requests to a third one
            found.setdefault(sender, location)

    try:
        await async_search(note, SEARCH_SECONDS, _GATEWAY)
    except OSError as error:
        raise PeerError("no router offers UPnP") from error
    return list(found.values())[:_MOST_DEVICES]
