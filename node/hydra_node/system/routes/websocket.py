"""A TCP stream inside a WebSocket, with which a member reaches its host through any HTTPS proxy or tunnel.

    member's socket <-> WebSocket <-> proxy <-> the page's process <-> the host's process

The member runs its usual TLS to the host's key on that stream, so the proxy and the page see only ciphertext.

Proxies close a WebSocket that stays silent, but none is needed for that long: peers ping each other every few seconds,
and the chain's client replaces a connection that has been idle or has been closed.
"""

import asyncio
import hmac
import logging
import socket
import ssl
import threading
from concurrent.futures import Future
from functools import cache
from http import HTTPStatus

import aiohttp
import certifi
from aiohttp import web

log = logging.getLogger(__name__)

PATH = "/members"
TICKET_HEADER = "Hydra-Ticket"
CHUNK_BYTES = 2**16
MAX_MESSAGE_BYTES = 2 * CHUNK_BYTES
OPEN_SECONDS = 15.0
STALL_SECONDS = 60.0
"""How long the other end of a WebSocket may leave a chunk unread before the connection is closed.

Without a limit, it could keep a finished stream open for good.
"""


class NoCertificateError(ConnectionError):
    """A proxy has ended the TLS handshake without showing a certificate, as Caddy does until it has obtained one."""


def ticket_for(host_key: bytes) -> str:
    """Return the token that a member must send in an HTTP header to open a WebSocket to the host with this public key.

    The token is derived from the key, which members know and links for phones lack. It admits nobody to the network,
    and only keeps strangers and phones from making the host do handshakes. The host's own port shows the key to any
    caller, but whoever reaches that port can start handshakes there anyway.
    """
    return hmac.digest(host_key, b"websocket", "sha256").hex()


def connect(address: str, host_key: bytes) -> tuple[socket.socket, Future[None]]:
    """Open a byte stream to a hosted network's host, inside a WebSocket through its HTTPS proxy, without blocking.

    Args:
        address: The proxy's HOST:PORT.
        host_key: The host's 32-byte public key, from which the header that the host asks for is derived.

    Returns:
        A socket that the caller must close, which also ends the thread that serves it. And a future that completes
        when the WebSocket is open, or fails with an OSError that says why it is not. The socket then reads as closed.
    """
    near, far = socket.socketpair()
    opened: Future[None] = Future()
    serving = _serve(f"https://{address}{PATH}", ticket_for(host_key), far, opened)
    threading.Thread(target=asyncio.run, args=(serving,), name="websocket", daemon=True).start()
    return near, opened


async def _serve(url: str, ticket: str, far: socket.socket, opened: Future[None]) -> None:
    with far:
        far.setblocking(False)
        timeout = aiohttp.ClientTimeout(total=OPEN_SECONDS)
        async with aiohttp.ClientSession(timeout=timeout, middlewares=[_refuse_redirect]) as session:
            try:
                websocket = await session.ws_connect(
                    url, headers={TICKET_HEADER: ticket}, max_msg_size=MAX_MESSAGE_BYTES, ssl=_trust(certifi.where())
                )
            except (aiohttp.ClientError, TimeoutError) as error:
                opened.set_exception(_explain(error))
            else:
                opened.set_result(None)
                async with websocket:
                    await forward_stream(websocket, far)
                    far.close()  # first, since closing the WebSocket waits for an answer


@cache  # reading the authorities takes longer than a handshake
def _trust(authorities: str) -> ssl.SSLContext:
    """Return a context that trusts the system's certificate authorities, and those in the PEM file `authorities`.

    Windows fetches an authority only once one of its own programs needs it, and Python has none on macOS.
    """
    context = ssl.create_default_context()
    context.load_verify_locations(authorities)
    context.set_alpn_protocols(["http/1.1"])
    return context


async def _refuse_redirect(request: aiohttp.ClientRequest, send: aiohttp.ClientHandlerType) -> aiohttp.ClientResponse:
    """Keep a proxy from sending requests, by way of a member, to that member's router or loopback services."""
    response = await send(request)
    if response.status != HTTPStatus.SWITCHING_PROTOCOLS:
        response.close()
        raise aiohttp.ClientResponseError(response.request_info, (), status=response.status)
    return response


def _explain(error: aiohttp.ClientError | TimeoutError) -> OSError:
    """Return the cause of a failure without any text that the proxy has chosen."""
    match error:
        case aiohttp.ClientResponseError():
            return ConnectionError(f"the proxy answered with HTTP status {error.status}, and not with a WebSocket")
        case aiohttp.ClientConnectorCertificateError():
            return ConnectionError("this computer does not trust the proxy's certificate")
        case aiohttp.ClientSSLError():
            return NoCertificateError("the proxy has no certificate yet for this name, or does not use HTTPS")
        case aiohttp.ClientConnectorError():
            return error.os_error
        case _:
            return TimeoutError() if isinstance(error, TimeoutError) else ConnectionResetError()


async def forward_stream(
    websocket: aiohttp.ClientWebSocketResponse | web.WebSocketResponse, stream: socket.socket
) -> None:
    """Copy bytes both ways between a WebSocket and a non-blocking socket, until either ends. The caller closes both.

    Each direction holds one chunk at a time, so a slow reader slows the writer down, and fills no memory.
    """
    loop = asyncio.get_running_loop()

    async def send() -> None:
        while chunk := await loop.sock_recv(stream, CHUNK_BYTES):
            async with asyncio.timeout(STALL_SECONDS):
                await websocket.send_bytes(chunk)
        raise EOFError

    async def receive() -> None:
        while (message := await websocket.receive()).type is aiohttp.WSMsgType.BINARY:
            await loop.sock_sendall(stream, message.data)
        raise EOFError

    # The direction that ends first raises, so that the group cancels the other. The stream's users notice its end.
    try:
        async with asyncio.TaskGroup() as directions:
            directions.create_task(send())
            directions.create_task(receive())
    except* (EOFError, OSError) as endings:
        log.debug("a WebSocket has ended: %r", endings.exceptions[0])
