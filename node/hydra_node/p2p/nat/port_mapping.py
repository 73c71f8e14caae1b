"""Ask the home router to forward a port to this machine, with UPnP IGD."""

import asyncio
import logging
import random
from typing import TYPE_CHECKING

from hydra_node.p2p.errors import PeerError, RouterError, RouterSilentError

if TYPE_CHECKING:
    from hydra_node.p2p.nat.upnp import Router

log = logging.getLogger(__name__)

LEASE_SECONDS = 1200
"""The seconds for which the router is asked to forward a port. A running node renews the request in time.

If the process is killed, the router closes the port by itself after at most this long.
"""
OTHER_PORTS = 3
"""How many random external ports to ask the router for, if it refuses the one with this node's own port number.

That happens if the router already forwards that port to another machine.
"""
_DYNAMIC_PORTS = range(49152, 65536)
_PERMANENT = 0
_CONFLICT = 718
_ONLY_PERMANENT_LEASES = 725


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
        self._router: Router | None = None
        self._leases: dict[tuple[int, str], tuple[Router, int]] = {}  # who has granted each, for how many seconds
        # A canceled `renew` goes on, so that no lease stays unknown. It must not add one after `remove` has finished.
        self._lock = asyncio.Lock()

    async def renew(self) -> None:
        """Ask the router to forward the port, or to go on doing so.

        If it does not, `failure` says why; nothing is raised.
        """
        await asyncio.shield(self._renew())

    async def remove(self) -> None:
        """Ask the router to stop forwarding the port to this machine."""
        await asyncio.shield(self._remove())

    async def _renew(self) -> None:
        from hydra_node.p2p.nat.upnp import find_router  # which most nodes never need

        async with self._lock:
            try:
                self._router = self._router or await find_router()
                self.external_host = await self._router.public_host()
                self.external_port = await self._map(self._router)
                self.failure = ""
            except PeerError as error:
                # The router may have restarted, or this machine may have moved, so the next attempt searches again.
                self._router = None
                # The other leases end by themselves.
                self._leases = {key: lease for key, lease in self._leases.items() if lease[1] == _PERMANENT}
                self.external_port = None
                self.failure = str(error)

    async def _map(self, router: Router) -> int:
        """Forward the first external port that the router grants, and return it. Raises PeerError."""
        for external in (self.external_port or self._port, *random.sample(_DYNAMIC_PORTS, OTHER_PORTS)):
            refusal = await self._lease(router, external, "TCP", LEASE_SECONDS)
            if isinstance(refusal, RouterSilentError):  # it may be opening each port that it is asked for
                break
            if refusal is None:
                await self._lease(router, external, "UDP", LEASE_SECONDS)  # without it, the node is a DHT's client
                return external
        raise PeerError(f"the router refused to open a port with UPnP ({refusal})")

    async def _lease(self, router: Router, external: int, protocol: str, seconds: int) -> RouterError | None:
        """Request one mapping. Return the router's reason if it refuses."""
        try:
            await router.call(
                "AddPortMapping",
                NewRemoteHost="",
                NewExternalPort=external,
                NewProtocol=protocol,
                NewInternalPort=self._port,
                NewInternalClient=router.local_host,
                NewEnabled=True,
                NewPortMappingDescription="Hydra",
                NewLeaseDuration=seconds,
            )
        except RouterError as error:
            if error.code == _ONLY_PERMANENT_LEASES and seconds != _PERMANENT:
                return await self._lease(router, external, protocol, _PERMANENT)
            if error.code == _CONFLICT:  # the port leads to another machine now, and is not this one's to close
                self._leases.pop((external, protocol), None)
            return error
        self._leases[external, protocol] = router, seconds
        return None

    async def _remove(self) -> None:
        async with self._lock:
            self.external_port = None
            while self._leases:
                (port, protocol), (router, _) = self._leases.popitem()
                try:
                    await router.call("DeletePortMapping", NewRemoteHost="", NewExternalPort=port, NewProtocol=protocol)
                except RouterError as error:
                    log.warning("the router did not close %s port %d: %s", protocol, port, error)
