"""Threads for serving requests. Anyone can send them, so they must not queue with the node's own work."""

import asyncio
import weakref
from collections.abc import Callable
from typing import Any

from hydra_node.p2p.identity import PeerId
from hydra_node.system.threads import ShrinkingPool


class HandlerThreads:
    """A thread pool for the blocking work of serving one protocol's requests, which no peer can monopolize.

    Subnets take turns, and so do the peers within each. A limit for each peer alone would not do, since peer IDs cost
    nothing.

    Args:
        protocol: Names the threads.
        subnet: Returns the subnet of a peer.
        threads: The size of the pool.
        share: The most calls that one peer, and one subnet, may have running or queued for a thread.
    """

    def __init__(self, protocol: str, subnet: Callable[[PeerId], str], *, threads: int, share: int = 1) -> None:
        self._pool = ShrinkingPool(threads, protocol)
        self._subnet = subnet
        self._share = share
        self._turns: weakref.WeakValueDictionary[str, asyncio.Semaphore] = weakref.WeakValueDictionary()

    async def run[T](self, peer: PeerId, function: Callable[..., T], *args: Any) -> T:
        """Call `function(*args)` in the pool to serve a request of `peer`, once it is that peer's turn.

        Return the result.
        """
        own = self._turns.setdefault(peer, asyncio.Semaphore(self._share))
        shared = self._turns.setdefault(self._subnet(peer), asyncio.Semaphore(self._share))
        async with own, shared:
            return await asyncio.get_running_loop().run_in_executor(self._pool, function, *args)
