"""Threads for the store's own disk access and hashing.

Callers of `IpfsClient` block threads of asyncio's default pool until this process has answered them. If answering
needed that pool too, enough simultaneous callers would deadlock it.
"""

import asyncio
import contextvars
from collections.abc import Callable
from functools import partial
from typing import ParamSpec, TypeVar

from hydra_node.system.threads import ShrinkingPool

MAX_THREADS = 16
"""The threads for block store I/O. Few suffice, since writers take turns at a lock."""

P = ParamSpec("P")
T = TypeVar("T")
_pool = ShrinkingPool(MAX_THREADS, "store")


async def to_store_thread(function: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> T:
    """Like `asyncio.to_thread`, for a function that never waits for an `IpfsClient` or the network."""
    call = partial(function, *args, **kwargs)
    return await asyncio.get_running_loop().run_in_executor(_pool, contextvars.copy_context().run, call)
