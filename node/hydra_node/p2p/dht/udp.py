"""A UDP socket that behaves the same on every operating system."""

import asyncio
import contextlib
import socket
import sys
from collections.abc import AsyncIterator
from typing import Any

from hydra_node.p2p.address import is_dualstack
from hydra_node.p2p.tasks import cancel_all

_LARGEST_DATAGRAM = 65_536
"""Windows reports a datagram that exceeds the buffer as an error."""
_ERROR_PAUSE_SECONDS = 0.001


@contextlib.asynccontextmanager
async def listen(protocol: asyncio.DatagramProtocol, host: str, port: int) -> AsyncIterator[None]:
    """Bind a UDP port, and pass its datagrams to `protocol`, for the duration of an `async with` block.

    Raises OSError.
    """
    loop = asyncio.get_running_loop()
    async with contextlib.AsyncExitStack() as stack:
        if sys.platform == "win32" and isinstance(loop, asyncio.ProactorEventLoop):
            await stack.enter_async_context(_listen_on_windows(protocol, host, port))
        else:
            transport, _ = await loop.create_datagram_endpoint(lambda: protocol, local_addr=(host, port))
            stack.callback(transport.close)
        yield


@contextlib.asynccontextmanager
async def _listen_on_windows(protocol: asyncio.DatagramProtocol, host: str, port: int) -> AsyncIterator[None]:
    with socket.socket(socket.AF_INET6 if ":" in host else socket.AF_INET, socket.SOCK_DGRAM) as sock:
        if is_dualstack(host):  # the default on Linux and macOS
            sock.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 0)
        sock.setblocking(False)
        sock.bind((host, port))
        transport = _WindowsTransport(sock, protocol)
        protocol.connection_made(transport)
        receiving = asyncio.create_task(transport.receive())
        try:
            yield
        finally:
            await cancel_all([receiving])


class _WindowsTransport(asyncio.DatagramTransport):
    """A transport that keeps receiving after an error.

    On Windows, a datagram to a peer that has left makes the next receive fail, after which asyncio's own transport
    never reads again (CPython issue 127057).
    """

    def __init__(self, sock: socket.socket, protocol: asyncio.DatagramProtocol) -> None:
        super().__init__({"sockname": sock.getsockname()})
        self._socket = sock
        self._protocol = protocol

    def is_closing(self) -> bool:
        return self._socket.fileno() < 0

    def sendto(self, data: Any, addr: Any = None) -> None:
        try:
            self._socket.sendto(data, addr)
        except OSError as error:  # including a full buffer, which counts as packet loss
            self._protocol.error_received(error)

    async def receive(self) -> None:
        loop = asyncio.get_running_loop()
        while True:
            try:
                data, address = await loop.sock_recvfrom(self._socket, _LARGEST_DATAGRAM)
            except OSError as error:
                self._protocol.error_received(error)
                await asyncio.sleep(_ERROR_PAUSE_SECONDS)  # a lasting error must not occupy the event loop
            else:
                # As a callback, whose failure is logged and does not end this loop.
                loop.call_soon(self._protocol.datagram_received, data, address)
                await asyncio.sleep(0)  # during a flood, receiving alone never yields to other tasks
