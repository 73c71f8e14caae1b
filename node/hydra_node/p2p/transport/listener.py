"""TCP and TLS listener with a limit on unauthenticated connections."""

import asyncio
import logging
import socket
import ssl
from collections.abc import Callable

from hydra_node.p2p.congestion import tune_tcp
from hydra_node.p2p.dualstack import is_dualstack, unmap_ipv4
from hydra_node.p2p.errors import HandshakeFailedError, PortUnavailableError
from hydra_node.p2p.tasks import TaskOwner
from hydra_node.p2p.transport.link import Link
from hydra_node.p2p.transport.rate_limit import PendingConnections

log = logging.getLogger(__name__)

BACKLOG = 128
ACCEPT_RETRY_DELAY = 0.5
"""Seconds to wait after accept() fails, for example when file descriptors run out."""


class Listener:
    """Acceptor of inbound connections. `timeout` and `shutdown` limit the TLS handshake and shutdown, in seconds.

    `make_link(done)` creates a link that calls `done` once the client has authenticated or disconnected.
    """

    def __init__(
        self,
        tls: ssl.SSLContext,
        make_link: Callable[[Callable[[], None]], Link],
        tasks: TaskOwner,
        *,
        capacity: int,
        timeout: float,
        shutdown: float,
    ) -> None:
        self._tls = tls
        self._make_link = make_link
        self._tasks = tasks
        self._pending = PendingConnections(capacity)
        self._timeout = timeout
        self._shutdown = shutdown
        self._accepting: asyncio.Task[None] | None = None

    def open(self, host: str, port: int) -> int:
        """Start listening and return the port (chosen by the OS if 0). Raises PortUnavailableError."""
        family = socket.AF_INET6 if ":" in host else socket.AF_INET
        try:
            listener = socket.create_server(
                (host, port), family=family, backlog=BACKLOG, dualstack_ipv6=is_dualstack(host)
            )
        except OSError as error:
            raise PortUnavailableError.from_os_error(error, "TCP", host, port) from error
        listener.setblocking(False)
        tune_tcp(listener)  # accepted sockets inherit it
        self._accepting = self._tasks.start(self._accept(listener))
        return int(listener.getsockname()[1])

    def close(self) -> None:
        if self._accepting is not None:
            self._accepting.cancel()
            self._accepting = None

    async def upgrade(self, client: socket.socket, host: str = "") -> None:
        """Start TLS and authentication on an accepted socket. `host` is empty for a relayed client."""
        key, task = object(), asyncio.current_task()
        assert task is not None
        link = self._make_link(lambda: self._pending.remove(key))

        def evict() -> None:
            task.cancel()
            link.fail(HandshakeFailedError("too many unauthenticated connections"))

        self._pending.add(key, host, evict)
        try:
            await asyncio.get_running_loop().connect_accepted_socket(
                lambda: link,
                client,
                ssl=self._tls,
                ssl_handshake_timeout=self._timeout,
                ssl_shutdown_timeout=self._shutdown,
            )
        except OSError as error:
            self._pending.remove(key)
            log.debug("connection closed during the TLS handshake: %s", error)

    async def _accept(self, listener: socket.socket) -> None:
        with listener:
            while True:
                try:
                    client, address = await asyncio.get_running_loop().sock_accept(listener)
                except OSError as error:
                    log.warning("cannot accept connection: %s", error)
                    await asyncio.sleep(ACCEPT_RETRY_DELAY)
                else:
                    self._tasks.start(self.upgrade(client, unmap_ipv4(address[0])))
