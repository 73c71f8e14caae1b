"""Ask the home router to forward a port to this machine, with UPnP IGD."""

import asyncio
import logging
import random
import threading
from typing import Any

from hydra_node.p2p.address import is_public
from hydra_node.p2p.errors import PeerError

log = logging.getLogger(__name__)

LEASE_SECONDS = 1200
"""The seconds for which the router is asked to forward a port. A running node renews the request in time.

If the process is killed, the router closes the port by itself after at most this long.
"""
DISCOVERY_MS = 1000
OTHER_PORTS = 3
"""How many random external ports to ask the router for, if it refuses the one with this node's own port number.

That happens if the router already forwards that port to another machine.
"""
_DYNAMIC_PORTS = range(49152, 65536)
_PERMANENT = 0


class PortMapping:
    """Asks the home router, with UPnP, to forward a TCP and UDP port from the internet to this machine.

    Attributes:
        external_port: The router's port that leads to this machine, or None.
        external_host: The router's public IP address, while there is a mapping.
        failure: Why there is no mapping, after an attempt.
    """

    def __init__(self, port: int) -> None:
        self.external_port: int | None = None
        self.external_host = ""
        self.failure = ""
        self._port = port
        self._router: Any = None  # a miniupnpc.UPnP, which has no types
        self._leases: set[tuple[int, str]] = set()
        # A canceled `renew` continues on its thread, and must not add a lease after `remove` has finished.
        self._lock = threading.Lock()

    async def renew(self) -> None:
        """Ask the router to forward the port, or to go on doing so.

        If it does not, `failure` says why; nothing is raised.
        """
        await asyncio.to_thread(self._renew)

    async def remove(self) -> None:
        """Ask the router to stop forwarding the port to this machine."""
        await asyncio.to_thread(self._remove)

    def _renew(self) -> None:
        with self._lock:
            try:
                self._router = self._router or _find_router()
                self.external_host = _public_host(self._router)
                self.external_port = self._map(self._router)
                self.failure = ""
            except PeerError as error:
                # The router may have restarted, or this machine may have moved, so the next attempt searches again.
                self._router = None
                self._leases.clear()
                self.external_port = None
                self.failure = str(error)

    def _map(self, router: Any) -> int:
        """Forward the first external port that the router grants, and return it. Raises PeerError."""
        for external in (self.external_port or self._port, *random.sample(_DYNAMIC_PORTS, OTHER_PORTS)):
            refusal = self._lease(router, external, "TCP")
            if not refusal:
                self._lease(router, external, "UDP")  # without it, the node still uses the DHT as a client
                return external
        raise PeerError(f"the router refused to open a port with UPnP ({refusal})")

    def _lease(self, router: Any, external: int, protocol: str) -> str:
        """Request one mapping. Return the router's reason if it refuses, and "" otherwise."""
        for seconds in (LEASE_SECONDS, _PERMANENT):
            try:
                router.addportmapping(external, protocol, router.lanaddr, self._port, "Hydra", "", seconds)
            except Exception as error:  # noqa: BLE001  miniupnpc raises the base class
                refusal = str(error)
                if refusal != "OnlyPermanentLeasesSupported":
                    break
            else:
                self._leases.add((external, protocol))
                return ""
        return refusal

    def _remove(self) -> None:
        with self._lock:
            self.external_port = None
            while self._router is not None and self._leases:
                external, protocol = self._leases.pop()
                try:
                    self._router.deleteportmapping(external, protocol)
                except Exception as error:  # noqa: BLE001
                    log.warning("the router did not close %s port %d: %s", protocol, external, error)


def _find_router() -> Any:
    """Search the local network for a router. Raises PeerError."""
    try:
        import miniupnpc
    except ModuleNotFoundError:
        raise PeerError("Hydra cannot ask the router for a port without miniupnpc, which needs Python 3.13") from None
    router = miniupnpc.UPnP()
    router.discoverdelay = DISCOVERY_MS
    try:
        router.discover()
        router.selectigd()
    except Exception as error:
        raise PeerError("no router offers UPnP") from error
    return router


def _public_host(router: Any) -> str:
    """Return a router's address on the internet, which may change at any time. Raises PeerError if it has none."""
    try:
        external_host = router.externalipaddress()
    except Exception as error:
        raise PeerError(f"the router does not tell its public address ({error})") from error
    if not is_public(external_host):  # some routers report a private address as an empty one
        raise PeerError("the router is behind another router or the provider's NAT (double NAT)")
    return str(external_host)
