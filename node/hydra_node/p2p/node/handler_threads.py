"""Threads for serving requests. Anyone can send them, so they must not queue with the node's own work."""

import asyncio
import weakref
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Any, TypeVar

from hydra_node.p2p.identity import PeerId

T = TypeVar("T")


class HandlerThreads:
    """A pool for one protocol, in which each peer has at most `per_peer` calls running or queued."""

    def __init__(self, protocol: str, threads: int, per_peer: int = 1) -> None:
        self._pool = ThreadPoolExecutor(threads, protocol)
        self._per_peer = per_peer
        self._turns: weakref.WeakValueDictionary[PeerId, asyncio.Semaphore] = weakref.WeakValueDictionary()

    async def run(self, peer: PeerId, function: Callable[..., T], *args: Any) -> T:
        """Return the result of a blocking call on behalf of `peer`."""
        turn = self._turns.setdefault(peer, asyncio.Semaphore(self._per_peer))
        async with turn:
            return await asyncio.get_running_loop().run_in_executor(self._pool, function, *args)
