"""Find the home router on the local network, and call its UPnP actions (Internet Gateway Device 1 and 2)."""

from typing import Any, NamedTuple
from urllib.parse import urlsplit
from xml.etree.ElementTree import ParseError

from async_upnp_client.aiohttp import AiohttpRequester
from async_upnp_client.client import UpnpService
from async_upnp_client.client_factory import UpnpFactory
from async_upnp_client.exceptions import UpnpActionError, UpnpError
from async_upnp_client.search import async_search
from async_upnp_client.utils import CaseInsensitiveDict, get_local_ip

from hydra_node.p2p.address import is_public
from hydra_node.p2p.errors import PeerError, RouterError

SEARCH_SECONDS = 1
_GATEWAY = "urn:schemas-upnp-org:device:InternetGatewayDevice:1"  # to which those of version 2 must also answer
_MOST_DEVICES = 4
_FAILURES = (UpnpError, OSError, ParseError, ValueError, KeyError)
"""What the library raises for a device that is gone, or whose answers are malformed."""


class Router(NamedTuple):
    """A router's `connection` to the internet, and the address `local_host` under which it knows this machine."""

    connection: UpnpService
    local_host: str

    async def call(self, action: str, **arguments: Any) -> dict[str, Any]:
        """Call one of the connection's actions, and return its results. Raises RouterError."""
        try:
            return dict(await self.connection.action(action).async_call(**arguments))
        except UpnpActionError as error:
            refusal = RouterError(error.error_desc or f"error {error.error_code}")
            refusal.code = error.error_code
            raise refusal from error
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
    failure = PeerError("no router offers UPnP")
    for location in await _search():
        try:
            device = await UpnpFactory(AiohttpRequester(), non_strict=True).async_create_device(location)
            local_host = get_local_ip(location)
        except _FAILURES:
            failure = PeerError("the router's description for UPnP cannot be read")
            continue
        # A router may list a connection for DSL and another for cable, of which only one is in use.
        for router in (Router(each, local_host) for each in device.all_services if each.has_action("AddPortMapping")):
            try:
                await router.public_host()
            except PeerError as error:
                failure = error
            else:
                return router
    raise failure


async def _search() -> list[str]:
    """Return the addresses of the descriptions of the devices that say that they are routers."""
    found: dict[str, str] = {}

    async def note(answer: CaseInsensitiveDict) -> None:
        sender, location = answer["_host"], answer.get("location", "")
        # Otherwise any device could have this machine send requests to a third one.
        if urlsplit(location).hostname == sender:
            found.setdefault(sender, location)

    try:
        await async_search(note, SEARCH_SECONDS, _GATEWAY)
    except OSError as error:
        raise PeerError("no router offers UPnP") from error
    return list(found.values())[:_MOST_DEVICES]
