"""The network between a phone and its gateway, which counts bytes and can fail without a sign."""

import asyncio
import contextlib
from collections.abc import AsyncIterator

from hydra_node.p2p.tasks import TaskOwner, race


class HomeLink:
    """A TCP proxy on loopback.

    Attributes:
        target: The port to which new connections lead, so that a gateway can restart behind one URL.
        carried: The bytes so far, in both directions.
    """

    def __init__(self) -> None:
        self.target = 0
        self.carried = 0
        self._websockets: set[asyncio.StreamReader] = set()
        self._silenced: set[asyncio.StreamReader] = set()

    @contextlib.asynccontextmanager
    async def running(self) -> AsyncIterator[int]:
        """Yield the proxy's port."""
        tasks = TaskOwner()

        def accept(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            tasks.start(self._forward(reader, writer))

        with contextlib.closing(await asyncio.start_server(accept, "127.0.0.1", 0)) as server:
            try:
                yield server.sockets[0].getsockname()[1]
            finally:
                await tasks.close()

    def silence_websockets(self) -> None:
        """Let nothing through on the open WebSockets, not even their end, like a router that has forgotten them."""
        self._silenced |= self._websockets

    async def _forward(self, client: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        async def pipe(source: asyncio.StreamReader, sink: asyncio.StreamWriter) -> None:
            while (data := await source.read(1 << 16)) and client not in self._silenced:
                if data.startswith(b"HTTP/1.1 101"):
                    self._websockets.add(client)
                self.carried += len(data)
                sink.write(data)
                await sink.drain()

        with contextlib.closing(writer), contextlib.suppress(ConnectionError):
            answers, requests = await asyncio.open_connection("127.0.0.1", self.target)
            with contextlib.closing(requests):
                await race(pipe(client, requests), pipe(answers, writer))
                if client in self._silenced:
                    await asyncio.Event().wait()
