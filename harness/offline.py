"""A block store that is read and written without peers."""

import asyncio
import contextlib
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from hydra_node.ipfs.blockstore.store import BlockStore
from hydra_node.ipfs.kubo.client import IpfsClient
from hydra_node.ipfs.kubo.server import KuboRpcServer


@contextlib.contextmanager
def offline_ipfs(data_dir: Path) -> Iterator[IpfsClient]:
    """Serve a node's block store, without peers, from a thread. The caller can block, and Ctrl-C interrupts it."""
    server = KuboRpcServer(BlockStore(data_dir / "store"))
    with asyncio.Runner() as runner, contextlib.ExitStack() as stack:
        running = contextlib.AsyncExitStack()
        runner.run(running.enter_async_context(server))
        stack.callback(lambda: runner.run(running.aclose()))
        loop = runner.get_loop()
        stack.enter_context(ThreadPoolExecutor(1)).submit(loop.run_forever)
        stack.callback(loop.call_soon_threadsafe, loop.stop)
        yield stack.enter_context(IpfsClient(server.api))
