"""An HTTP listener with a connection limit, since aiohttp lets idle clients hold file descriptors for an hour."""

import asyncio

from aiohttp import web

MAX_CONNECTIONS = 256


async def listen(runner: web.AppRunner, host: str, port: int) -> asyncio.Server:
    """Serve an initialized runner, evicting the oldest connection at the limit. Port 0 selects a free port.

    Raises OSError if binding fails. Close the returned server before cleaning up the runner.
    """
    server = runner.server
    assert server is not None

    def connection() -> asyncio.BaseProtocol:
        for oldest in server.connections[: 1 - MAX_CONNECTIONS]:
            oldest.force_close()
        return server()

    return await asyncio.get_running_loop().create_server(connection, host, port)
