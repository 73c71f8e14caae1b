"""Threads for the store's own disk access and hashing.

Callers of `IpfsClient` block threads of asyncio's default pool until this process has answered them. If answering
needed that pool too, enough simultaneous callers would deadlock it.
"""

import asyncio
import contextvars
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import ParamSpec, TypeVar

MAX_THREADS = 16
"""The threads for block store I/O. Few suffice, since writers take turns at a lock, and each thread keeps its stack."""

P = ParamSpec("P")
T = TypeVar("T")
_pool = ThreadPoolExecutor(MAX_THREADS, "store")


async def to_store_thread(function: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> T:
    """Like `asyncio.to_thread`, for a function that never waits for an `IpfsClient` or the network."""
    call = partial(function, *args, **kwargs)
    return await asyncio.get_running_loop().run_in_executor(_pool, contextvars.copy_context().run, call)
