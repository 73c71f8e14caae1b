"""A phone's link and processor. Chromium's own throttling does not reach Web Workers, so these act from outside."""

import asyncio
import contextlib
import threading
import time
from collections.abc import AsyncIterator, Iterator

import psutil

from hydra_node.p2p.tasks import TaskOwner, race

BYTES_PER_SECOND, DELAY_SECONDS = 625_000, 0.03  # in each direction
_RUN_SECONDS = 0.01


@contextlib.asynccontextmanager
async def slow_link(port: int) -> AsyncIterator[int]:
    """Yield a loopback port that forwards to `port`. Its connections share one link."""
    tasks, free_at = TaskOwner(), [0.0, 0.0]

    async def pipe(source: asyncio.StreamReader, sink: asyncio.StreamWriter, direction: int) -> None:
        while data := await source.read(1 << 20):
            free_at[direction] = max(free_at[direction], time.monotonic()) + len(data) / BYTES_PER_SECOND
            await asyncio.sleep(free_at[direction] + DELAY_SECONDS - time.monotonic())
            sink.write(data)
            await sink.drain()

    async def forward(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with contextlib.closing(writer), contextlib.suppress(ConnectionError):
            answers, requests = await asyncio.open_connection("127.0.0.1", port)
            with contextlib.closing(requests):
                await race(pipe(reader, requests, 0), pipe(answers, writer, 1))

    def accept(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        tasks.start(forward(reader, writer))

    with contextlib.closing(await asyncio.start_server(accept, "127.0.0.1", 0)) as server:
        try:
            yield server.sockets[0].getsockname()[1]
        finally:
            await tasks.close()


@contextlib.contextmanager
def slow_renderers(factor: int) -> Iterator[None]:
    """Let the renderer processes of this process's browsers run only one `factor`-th of the time."""
    stop = threading.Event()

    def renderers() -> Iterator[psutil.Process]:
        for child in psutil.Process().children(recursive=True):
            with contextlib.suppress(psutil.Error):
                if "--type=renderer" in " ".join(child.cmdline()):
                    yield child

    def throttle() -> None:
        while not stop.is_set():
            found = list(renderers())
            for signal, seconds in (("suspend", (factor - 1) * _RUN_SECONDS), ("resume", _RUN_SECONDS)) * 25:
                for process in found:
                    with contextlib.suppress(psutil.Error):
                        getattr(process, signal)()
                stop.wait(seconds)

    (thread := threading.Thread(target=throttle)).start()
    try:
        yield
    finally:
        stop.set()
        thread.join()
