"""Accept the connections of members that reach a host through an HTTPS proxy, as WebSockets.

The members' side is `system.routes.websocket`. The proxy forwards to the port of the web page, so the page's process
accepts each WebSocket, and passes its bytes on to the host's process.

It cannot use the host's normal port for that. There, the connection would seem to come from this machine, and local
callers are trusted: they have no rate limit, and may name loopback addresses. So the host opens a second port on
loopback, and treats each connection to it like a relayed one, whose IP address is unknown. The page first sends the
caller's IP subnet, so that a flood of handshakes displaces only other handshakes from the same subnet.

The page keeps a WebSocket only as long as the host keeps its stream. So the host's limits also bound the page's memory:
a few unfinished handshakes for ten seconds each, and a number of connections for each member.
"""

import asyncio
import contextlib
import hmac
import socket
import time
from collections.abc import AsyncIterator

from aiohttp import web

from hydra_node.hosting.folder import LOOPBACK
from hydra_node.p2p.node.peer import PeerNode
from hydra_node.p2p.tasks import TaskOwner
from hydra_node.p2p.transport import tcp
from hydra_node.p2p.transport.rate_limit import RateLimit
from hydra_node.system.routes import websocket
from hydra_node.web.server import UNCOUNTED, client_key

SUBNET_BYTES = 64


@contextlib.asynccontextmanager
async def accept_forwarded(node: PeerNode) -> AsyncIterator[int]:
    """Open a loopback port for members' connections that arrive through the web page's WebSockets, and yield it.

    This runs in the host's process, and passes each connection to `node` as if it came through a relay.
    """
    handshakes = TaskOwner()

    async def accept(stream: socket.socket) -> None:
        with contextlib.ExitStack() as on_failure:
            on_failure.enter_context(stream)
            subnet = await asyncio.get_running_loop().sock_recv(stream, SUBNET_BYTES)
            on_failure.pop_all()
        # In a task of its own, since this listener sees only one subnet, and would evict handshakes in their order.
        handshakes.start(node.transport.accept(stream, node.peer_id, subnet.decode("latin-1").strip()))

    listener = tcp.Listener(accept)
    async with handshakes:
        try:
            yield listener.open(LOOPBACK, 0)
        finally:
            await listener.close()


def members_route(host_key: bytes, port: int) -> web.RouteDef:
    """Return the web route that accepts a member's WebSocket, and forwards its bytes to the host's process.

    Args:
        host_key: The host's public key, from which the ticket that callers must show is derived.
        port: The loopback port that `accept_forwarded` has opened in the host's process.
    """
    ticket = websocket.ticket_for(host_key).encode()
    rate = RateLimit()

    async def forward(request: web.Request) -> web.StreamResponse:
        shown = request.headers.get(websocket.TICKET_HEADER, "").encode(errors="replace")
        if not hmac.compare_digest(shown, ticket):
            raise web.HTTPForbidden(text="Only the computers of this network's members connect here.")
        subnet = client_key(request)
        if not rate.allow(subnet, time.monotonic()):
            raise web.HTTPTooManyRequests
        response = web.WebSocketResponse(max_msg_size=websocket.MAX_MESSAGE_BYTES, compress=False)
        try:
            with await tcp.connected_socket(LOOPBACK, port) as stream:
                await asyncio.get_running_loop().sock_sendall(stream, subnet.encode().ljust(SUBNET_BYTES))
                await response.prepare(request)
                await websocket.forward_stream(response, stream)
        except OSError:  # the host is stopping, or the caller has hung up
            raise web.HTTPServiceUnavailable from None
        # An orderly close would wait for the caller, who could pile up connections by never answering.
        if request.transport is not None:
            request.transport.abort()
        return response

    return web.get(websocket.PATH, forward, name=UNCOUNTED, allow_head=False)
