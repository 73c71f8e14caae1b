"""At which addresses members can reach a host, and what its owner should do if they cannot.

A new network has no peer that could dial back, and Hydra asks no third party. So the host concludes what it can from
its own addresses and its router. The first member that connects from the internet settles the question.
"""

import asyncio
import contextlib
import time
from collections.abc import Callable
from dataclasses import dataclass
from urllib.parse import urlsplit

import msgspec

from hydra_node.chain.rpc import host_connection
from hydra_node.chain.rpc.hosted_url import join_address, split_address
from hydra_node.hosting.folder import LOOPBACK, HostFolder, HostOptions
from hydra_node.p2p.address import ANY_IPV4, Endpoint, default_route_host, is_loopback, is_name, is_public, resolve_host
from hydra_node.p2p.errors import PeerError
from hydra_node.p2p.identity import PeerId
from hydra_node.p2p.nat.port_mapping import PortMapping
from hydra_node.p2p.transport.probe import probe
from hydra_node.system import autostart

PROXY_SECONDS = 6.0
CERTIFICATE_SECONDS = 90.0
"""How long a host waits for a new proxy or tunnel to obtain its first certificate, which can take a minute."""
CERTIFICATE_POLL_SECONDS = 2.0
FUNNEL_ADVICE = (
    "this computer reaches its Funnel inside Tailscale, so it cannot check the way from the internet. Open the link on "
    'a phone that has no Tailscale. If that fails, `tailscale funnel status` must say "Funnel on", and a new name '
    "can take ten minutes to become known"
)
LOCAL_ONLY = "the local network only"
TUNNEL_GUIDE = 'use a tunnel: see "Use a tunnel" in docs/how-to/host.md'
ISOLATION_ADVICE = (
    "if a phone or a member in this network cannot connect, this computer's firewall is in the way, or the Wi-Fi keeps "
    f"its devices apart (client isolation), as on a campus. Move everybody to a phone's hotspot, or {TUNNEL_GUIDE}"
) + (f". Also, {autostart.LOCAL_NETWORK_REMEDY}" if autostart.GUARDS_LOCAL_NETWORK else "")
"""The advice to a host's owner for when a firewall or the Wi-Fi keeps local devices from connecting.

The host cannot detect this problem, because the blocked connections never arrive. So the advice is shown in advance.
"""


class HostReachability(msgspec.Struct, frozen=True):
    """From where members can connect to a hosted network's host.

    Attributes:
        addresses: Each HOST:PORT to put into invitation links.
        summary: Who can use them, such as "the local network only".
        problem: Why the address that the owner has given may not work, with a remedy, or "".
        advice: How to admit members from beyond the local network, if the owner has given no address and they cannot
            connect. For a Tailscale Funnel, it says how to check that they can.
    """

    addresses: tuple[str, ...]
    summary: str
    problem: str = ""
    advice: str = ""


@dataclass(frozen=True, kw_only=True)
class NetworkSurvey:
    """What a hosted network's host has found out about its own addresses and its router.

    Attributes:
        own_host: This machine's address on its default route.
        resolved: The IP addresses of the name or address that the owner has given.
        answers: Whether this host has answered its own call to one of those.
        mapped: The public address at which the router forwards the port, if it has agreed to.
        router_failure: Why it has not.
    """

    own_host: str
    resolved: tuple[str, ...] = ()
    answers: bool = False
    mapped: Endpoint | None = None
    router_failure: str = ""


def listen_host(options: HostOptions, everywhere: str = ANY_IPV4) -> str:
    """Return the IP address on which a host listens: loopback if its owner has named that, or else `everywhere`."""
    return "127.0.0.1" if options.given_host and is_loopback(options.given_host) else everywhere


def serves_phones_directly(options: HostOptions) -> bool:
    """Return whether phones reach the host's web page without a proxy, and so see its self-signed certificate."""
    return not options.proxy_url and listen_host(options) != LOOPBACK


def page_url(folder: HostFolder, *, by_name: bool = True) -> str:
    """Return the URL at which phones open the page now, without a "/" at its end.

    In a local network, it has the host's `.local` name, which outlasts a change of address. Some phones cannot resolve
    that, and need the URL that is not `by_name`. With a proxy or a public address, both are the same.
    """
    from hydra_node.system.routes import mdns

    options = folder.options()
    if options.proxy_url:
        return options.proxy_url.removesuffix("/").removesuffix(":443")  # as browsers name it in a request
    if listen_host(options) == LOOPBACK:
        return f"http://{LOOPBACK}:{options.page_port}"
    own_host = default_route_host()
    name = mdns.name_of(folder.identity().public_key) if by_name and not is_public(own_host) else own_host
    return f"https://{name}:{options.page_port}"


def check_proxy(folder: HostFolder) -> str:
    """Test a host's HTTPS proxy by connecting through it as a member would. Blocking.

    The result describes the failure and its remedy. It is "" if the proxy works, or there is none.
    """
    options, error = folder.options(), _call_through_proxy(folder)
    if error is None:
        return ""
    return (
        f"this host got no answer from itself at {options.proxy_url} ({host_connection.describe_failure(error)}). "
        f"Check that the proxy or tunnel runs at this URL, and forwards to http://{LOOPBACK}:{options.page_port} "
        "with WebSockets"
    )


def await_proxy(folder: HostFolder, note: Callable[[str], None]) -> None:
    """Give a running host's new proxy or tunnel the time to obtain its first certificate. Blocking.

    This returns at once if the host has no proxy, or if the proxy fails in a way that waiting cannot cure.
    `check_proxy` reports any failure that remains.
    """
    from hydra_node.system.routes import websocket

    def is_pending() -> bool:  # until then, Caddy refuses a handshake, and Tailscale keeps it waiting
        return isinstance(_call_through_proxy(folder), websocket.NoCertificateError | TimeoutError)

    deadline = time.monotonic() + CERTIFICATE_SECONDS
    if is_pending():
        note(f"waiting for {folder.options().proxy_url}, whose first certificate can take a minute")
        while is_pending() and time.monotonic() < deadline:
            time.sleep(CERTIFICATE_POLL_SECONDS)
    if _is_funnel(folder.options()):
        note(FUNNEL_ADVICE)


def _call_through_proxy(folder: HostFolder) -> OSError | ValueError | None:
    """Connect to a host through its proxy, if it has one, and return the failure, if there is one."""
    try:
        if address := folder.options().proxy_address:
            host_connection.connect(address, folder.identity().public_key, PROXY_SECONDS).close()
    except (OSError, ValueError) as error:
        return error
    return None


def _is_funnel(options: HostOptions) -> bool:
    return (urlsplit(options.proxy_url).hostname or "").endswith(".ts.net")


async def survey(options: HostOptions, peer_id: PeerId, mapping: PortMapping) -> NetworkSurvey:
    """Find this machine's addresses, test whether the host answers at the configured one, and open the router's port.

    The router is asked, with UPnP, only if that could help. Call this regularly, since the forwarding expires.
    """
    own_host = default_route_host()
    resolved: list[str] = []
    if options.given_host:
        with contextlib.suppress(PeerError):  # `assess` reports it
            resolved = await resolve_host(options.given_host)
    wants_internet = not resolved or any(map(is_public, resolved))
    if wants_internet and not is_public(own_host):
        await mapping.renew()
    port = mapping.external_port or options.port
    answers = await asyncio.gather(*(_answers(Endpoint(host, port), peer_id) for host in resolved))
    return NetworkSurvey(
        own_host=own_host,
        resolved=tuple(resolved),
        answers=any(answers),
        mapped=Endpoint(mapping.external_host, mapping.external_port) if mapping.external_port else None,
        router_failure=mapping.failure,
    )


def assess(options: HostOptions, found: NetworkSurvey, *, was_reached: bool) -> HostReachability:
    """Conclude from a `survey` which addresses a host should put into its links, and who can reach it there.

    `was_reached` says that a member on the internet has connected, which settles any doubt.
    """
    direct = _assess_port(options, found, was_reached=was_reached)
    if not options.proxy_url:
        return direct
    # The port is then only a shortcut. Peers need an IP address of the host even so, as a label for its relay.
    has_label = not all(is_name(split_address(each)[0]) for each in direct.addresses)
    addresses = direct.addresses if has_label else (*direct.addresses, join_address(found.own_host, options.port))
    advice = FUNNEL_ADVICE if _is_funnel(options) else ""
    return HostReachability(addresses, f"wherever {options.proxy_url} can be opened", advice=advice)


def _assess_port(options: HostOptions, found: NetworkSurvey, *, was_reached: bool) -> HostReachability:
    given, port = options.given_host, options.port
    if found.resolved and not any(map(is_public, found.resolved)):
        private = (join_address(given, port),)
        if found.answers:
            return HostReachability(
                private, "this machine only" if is_loopback(given) else f"the private network of {given}"
            )
        return HostReachability(
            private, "unknown", f"this host does not answer at {given}; check --address, or pass auto"
        )

    public_host = given or (found.mapped.host if found.mapped else found.own_host)
    public = join_address(public_host, found.mapped.port if found.mapped else port)
    # Many routers do not forward a call to their own public address that comes from inside.
    addresses = tuple(dict.fromkeys([public, join_address(found.own_host, port)]))
    if was_reached:
        return HostReachability(addresses, "the internet, from which a member has connected")
    if found.mapped and (not given or found.mapped.host in found.resolved):
        return HostReachability(addresses, f"the internet, through {public}, which the router has opened with UPnP")
    if found.answers or (is_public(found.own_host) and not given):
        return HostReachability(addresses, f"the internet at {public}, unless a firewall blocks that TCP port")
    remedy = _advise(options, found)
    # Unless the owner has named an address, a closed router is no problem: a group in one room needs nothing more.
    problem, advice = (remedy, "") if given else ("", remedy)
    return HostReachability(addresses, "unknown" if found.resolved else LOCAL_ONLY, problem, advice)


def _advise(options: HostOptions, found: NetworkSurvey) -> str:
    """Say why members on the internet may not reach a host, and what to do."""
    given = options.given_host
    forward = f"forward TCP port {options.port} to {found.own_host} in your router"
    if not given:
        return (
            f"to let people join from elsewhere, {TUNNEL_GUIDE}; or, since {found.router_failure}, "
            f"{forward}, and run: hydra-node host start --address PUBLIC_ADDRESS"
        )
    if not found.resolved:
        return f"the name {given} cannot be resolved; check its DNS record"
    return (
        f"this host got no answer from itself at {given}. Some routers only refuse such calls from inside. "
        f"If members cannot join either, check that {given} is your public address, and {forward}"
    )


async def _answers(endpoint: Endpoint, peer_id: PeerId) -> bool:
    try:
        await probe(endpoint, peer_id)
    except PeerError:
        return False
    return True
