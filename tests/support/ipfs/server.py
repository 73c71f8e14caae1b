"""The embedded Kubo RPC server, for synchronous tests."""

import asyncio
import threading
from contextlib import AsyncExitStack, contextmanager

from hydra_node.ipfs.kubo.server import KuboRpcServer


@contextmanager
def serving(store, fetch=None):
    """Run a server on its own thread and event loop, because the clients are blocking."""
    loop = asyncio.new_event_loop()
    thread = threading.Thread(target=loop.run_forever)
    thread.start()
    server = KuboRpcServer(store, fetch)
    running = AsyncExitStack()
    try:
        asyncio.run_coroutine_threadsafe(running.enter_async_context(server), loop).result(10)
        try:
            yield server
        finally:
            asyncio.run_coroutine_threadsafe(running.aclose(), loop).result(10)
    finally:
        loop.call_soon_threadsafe(loop.stop)
        thread.join(10)
        loop.close()
