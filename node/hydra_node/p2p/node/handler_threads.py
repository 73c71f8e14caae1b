"""Threads for serving requests. Anyone can send them, so they must not queue with the node's own work."""

import asyncio
import weakref
from collections.abc import Callable
from typing import Any, TypeVar

from hydra_node.p2p.identity import PeerId
from hydra_node.system.threads import ShrinkingPool

T = TypeVar("T")


class HandlerThreads:
    """A pool for one protocol, in which subnets take turns, and so do the peers within each. Peer IDs are free.

    Args:
        subnet: Returns the subnet of a peer.
        share: The most calls that one peer, and one subnet, may have running or queued for a thread.
    """

    def __init__(self, protocol: str, subnet: Callable[[PeerId], str], *, threads: int, share: int = 1) -> None:
        self._pool = ShrinkingPool(threads, protocol)
        self._subnet = subnet
        self._share = share
        self._turns: weakref.WeakValueDictionary[str, asyncio.Semaphore] = weakref.WeakValueDictionary()

    async def run(self, peer: PeerId, function: Callable[..., T], *args: Any) -> T:
        """Return the result of a blocking call on behalf of `peer`."""
        own = self._turns.setdefault(peer, asyncio.Semaphore(self._share))
        shared = self._turns.setdefault(self._subnet(peer), asyncio.Semaphore(self._share))
        async with own, shared:
            return await asyncio.get_running_loop().run_in_executor(self._pool, function, *args)
