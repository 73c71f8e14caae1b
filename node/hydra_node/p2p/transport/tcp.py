"""TCP sockets for the control and bulk connections: tuning, dialing, and accepting under a flood."""

import asyncio
import contextlib
import logging
import socket
import sys
import time
from collections import Counter
from collections.abc import Awaitable, Callable, Coroutine
from functools import partial
from typing import Any

from hydra_node.p2p.address import Endpoint, is_dualstack, unmap_ipv4
from hydra_node.p2p.errors import PeerError, PortUnavailableError
from hydra_node.p2p.tasks import TaskOwner
from hydra_node.p2p.transport.rate_limit import RateLimit, subnet_of
from hydra_node.system.logs import log_refusal

log = logging.getLogger(__name__)

MAX_PENDING = 128
CONNECT_SECONDS = 3.0
HANDSHAKE_SECONDS = 10.0
ACCEPT_RETRY_SECONDS = 0.1
MAX_RETRANSMISSION_MS = 2000
_TCP_RTO_MAX_MS = 44  # Linux 6.15 and later


def tune_tcp(connection: socket.socket) -> None:
    """Tune a TCP socket for training traffic: no Nagle delay and, on Linux, BBR and short retransmissions.

    CUBIC and Reno repeat slow start after every idle period, which costs several round trips in each training step. The
    retransmission timeout doubles during an outage, so without a cap a connection would stay silent for up to as long
    again, or two minutes.
    """
    connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)  # unlike uvloop, asyncio skips accepted sockets
    if sys.platform == "linux":
        with contextlib.suppress(OSError):
            connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_CONGESTION, b"bbr")
        with contextlib.suppress(OSError):
            connection.setsockopt(socket.IPPROTO_TCP, _TCP_RTO_MAX_MS, MAX_RETRANSMISSION_MS)


def _new_socket(host: str) -> socket.socket:
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    sock = socket.socket(family, socket.SOCK_STREAM, socket.IPPROTO_TCP)
    sock.setblocking(False)
    tune_tcp(sock)
    return sock


def shared_socket(local: Endpoint) -> socket.socket:
    """Return a TCP socket bound to a local port that further sockets can bind too, as hole punching needs.

    Raises OSError.
    """
    sock = _new_socket(local.host)
    try:
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        if sys.platform != "win32":  # macOS needs both options, and Windows has only the first
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEPORT, 1)
        sock.bind(local)
    except OSError:
        sock.close()
        raise
    return sock


async def connected_socket(host: str, port: int, source: Endpoint | None = None) -> socket.socket:
    """Open a non-blocking TCP connection to an IP address. Raises OSError.

    `source` is a local port to call from, which `shared_socket` has reserved. By default, any port is used.
    """
    sock = _new_socket(host) if source is None else shared_socket(source)
    try:
        await asyncio.get_running_loop().sock_connect(sock, (host, port))
    except BaseException:
        sock.close()
        raise
    return sock


class Listener:
    """Accepts connections and passes each to `authenticate`, which keeps the socket or closes it.

    Authentication is canceled after HANDSHAKE_SECONDS. Beyond MAX_PENDING unauthenticated connections, the subnet with
    the most loses its oldest, so a flood evicts only itself. A TLS handshake costs this node far more than the client,
    so a subnet that connects too often is turned away before that.
    """

    def __init__(self, authenticate: Callable[[socket.socket], Coroutine[Any, Any, None]]) -> None:
        self._authenticate = authenticate
        self._tasks = TaskOwner()
        self._rate = RateLimit()
        self._pending: dict[asyncio.Timeout, str] = {}  # the deadline and subnet of each client, oldest first

    def open(self, host: str, port: int) -> int:
        """Start listening and return the port (chosen by the OS if 0). Raises PortUnavailableError."""
        family = socket.AF_INET6 if ":" in host else socket.AF_INET
        try:
            listener = socket.create_server((host, port), family=family, dualstack_ipv6=is_dualstack(host))
        except OSError as error:
            raise PortUnavailableError.from_os_error(error, "TCP", host, port) from error
        listener.setblocking(False)
        tune_tcp(listener)  # accepted sockets inherit it
        self._tasks.start(self._accept(listener)).add_done_callback(lambda _: listener.close())
        return int(listener.getsockname()[1])

    async def close(self) -> None:
        """Stop listening and drop the unauthenticated connections."""
        await self._tasks.close()

    async def admit(self, authenticate: Callable[[], Awaitable[None]], subnet: str = "") -> None:
        """Run one client's handshake, `authenticate`, under the limits on unfinished handshakes.

        A failed handshake is only logged. `subnet` is the client's, and is empty if it came through a relay.
        """
        deadline = asyncio.timeout(HANDSHAKE_SECONDS)
        try:
            async with deadline:
                self._pending[deadline] = subnet
                if len(self._pending) > MAX_PENDING:
                    self._evict()
                await authenticate()
        except (PeerError, OSError) as error:
            log.debug("a client from %s did not authenticate: %r", subnet or "a relay", error)
        finally:
            self._pending.pop(deadline, None)

    def _evict(self) -> None:
        crowded, _ = Counter(self._pending.values()).most_common(1)[0]
        oldest = next(deadline for deadline, subnet in self._pending.items() if subnet == crowded)
        del self._pending[oldest]
        if not oldest.expired():
            oldest.reschedule(0)

    async def _accept(self, listener: socket.socket) -> None:
        while True:
            try:
                client, address = await asyncio.get_running_loop().sock_accept(listener)
            except OSError as error:  # for example, file descriptors have run out
                log_refusal(log, "cannot accept connection: %s", error)
                await asyncio.sleep(ACCEPT_RETRY_SECONDS)
                continue
            host = unmap_ipv4(address[0])
            if self._rate.allow(subnet_of(host), time.monotonic()):
                self._tasks.start(self.admit(partial(self._authenticate, client), subnet_of(host)))
            else:
                client.close()
                log_refusal(log, "refused connections from %s, which come too often", host)
            await asyncio.sleep(0)  # sock_accept does not yield while connections are queued
