"""An HTTP listener with a connection limit, since aiohttp lets idle clients hold file descriptors for an hour."""

import asyncio
import ipaddress
import socket
import ssl

from aiohttp import web

MAX_CONNECTIONS = 256
HANDSHAKE_SECONDS = 10.0  # short, since a connection counts toward the limit only after its TLS handshake


async def listen(runner: web.AppRunner, host: str, port: int, tls: ssl.SSLContext | None = None) -> asyncio.Server:
    """Serve an initialized runner, evicting the oldest connection at the limit. Port 0 selects a free port.

    Raises OSError if binding fails. Close the returned server before cleaning up the runner.
    """
    server = runner.server
    assert server is not None

    def connection() -> asyncio.BaseProtocol:
        for oldest in server.connections[: 1 - MAX_CONNECTIONS]:
            oldest.force_close()
        return server()

    loop = asyncio.get_running_loop()
    timeout = HANDSHAKE_SECONDS if tls else None
    return await loop.create_server(connection, host, port, ssl=tls, ssl_handshake_timeout=timeout)


def is_allowed_host(host: str) -> bool:
    """Return whether a Host header is safe from DNS rebinding: an IP literal, localhost, or this machine's hostname."""
    name = host.rpartition(":")[0] if not host.endswith("]") and ":" in host else host
    name = name.removeprefix("[").removesuffix("]").lower()
    if name in {"localhost", socket.gethostname().lower()}:
        return True
    try:
        ipaddress.ip_address(name)
    except ValueError:
        return False
    return True
