"""Where clients come in: TCP, then TLS, until each has proved who it is. Few at a time may be on their way."""

import asyncio
import logging
import socket
import ssl
from collections.abc import Callable

from hydra_node.p2p.dualstack import plain, serves_both
from hydra_node.p2p.errors import HandshakeFailedError, PortUnavailableError
from hydra_node.p2p.tasks import TaskOwner
from hydra_node.p2p.transport.link import Link
from hydra_node.p2p.transport.rate_limit import PendingConnections

log = logging.getLogger(__name__)

WAITING = 128
"""How many connections the system holds until they are accepted."""
PAUSE = 0.5
"""Seconds until the next attempt when the system has no room for another connection."""


class Door:
    """Accepts connections. `greet(done)` makes the link that expects a proof and calls `done` once it has one, or ends.

    `timeout` is for TLS, `shutdown` for its end, in seconds.
    """

    def __init__(
        self,
        tls: ssl.SSLContext,
        greet: Callable[[Callable[[], None]], Link],
        tasks: TaskOwner,
        *,
        room: int,
        timeout: float,
        shutdown: float,
    ) -> None:
        self._tls = tls
        self._greet = greet
        self._tasks = tasks
        self._crowd = PendingConnections(room)
        self._timeout = timeout
        self._shutdown = shutdown
        self._accepting: asyncio.Task[None] | None = None

    def open(self, host: str, port: int) -> int:
        """Accept connections there; returns the port (chosen by the system if 0). Raises PortUnavailableError."""
        family = socket.AF_INET6 if ":" in host else socket.AF_INET
        try:
            listener = socket.create_server(
                (host, port), family=family, backlog=WAITING, dualstack_ipv6=serves_both(host)
            )
        except OSError as error:
            raise PortUnavailableError.because(error, "TCP", host, port) from error
        listener.setblocking(False)
        self._accepting = self._tasks.start(self._accept(listener))
        return int(listener.getsockname()[1])

    def close(self) -> None:
        """Accept nobody any more."""
        if self._accepting is not None:
            self._accepting.cancel()
            self._accepting = None

    async def take(self, client: socket.socket, host: str = "") -> None:
        """Lead a client to its proof. It comes from `host`, or through a relay."""
        guest, task = object(), asyncio.current_task()
        assert task is not None
        link = self._greet(lambda: self._crowd.leave(guest))

        def dismiss() -> None:
            task.cancel()
            link.fail(HandshakeFailedError("too many clients that prove nothing"))

        self._crowd.enter(guest, host, dismiss)
        try:
            await asyncio.get_running_loop().connect_accepted_socket(
                lambda: link,
                client,
                ssl=self._tls,
                ssl_handshake_timeout=self._timeout,
                ssl_shutdown_timeout=self._shutdown,
            )
        except OSError as error:
            self._crowd.leave(guest)
            log.debug("a connection ended before it was secure: %s", error)

    async def _accept(self, listener: socket.socket) -> None:
        with listener:
            while True:
                try:
                    client, place = await asyncio.get_running_loop().sock_accept(listener)
                except OSError as error:
                    log.warning("a connection cannot be accepted: %s", error)
                    await asyncio.sleep(PAUSE)
                else:
                    self._tasks.start(self.take(client, plain(place[0])))
