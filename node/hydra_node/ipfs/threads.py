"""Threads for the store's own disk access and hashing.

Callers of `IpfsClient` block threads of asyncio's default pool until this process has answered them. If answering
needed that pool too, enough simultaneous callers would deadlock it.
"""

import asyncio
import contextvars
from collections.abc import Callable
from functools import partial
from typing import ParamSpec, TypeVar, TypeVarTuple

from hydra_node.system.threads import ShrinkingPool

MAX_THREADS = 16
"""The threads for block store I/O. Few suffice, since writers take turns at a lock."""

P = ParamSpec("P")
T = TypeVar("T")
Args = TypeVarTuple("Args")
_pool = ShrinkingPool(MAX_THREADS, "store")
_decoder = ShrinkingPool(1, "decoder")


async def to_store_thread(function: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> T:
    """Like `asyncio.to_thread`, for a function that never waits for an `IpfsClient` or the network."""
    call = partial(function, *args, **kwargs)
    return await asyncio.get_running_loop().run_in_executor(_pool, contextvars.copy_context().run, call)


async def to_decoding_thread(function: Callable[[*Args], T], /, *args: *Args) -> T:
    """Call a function that decodes one block. There is one thread for all of them.

    Python runs one thread at a time, so more would be no faster, and the event loop would wait for a turn behind each.
    """
    return await asyncio.get_running_loop().run_in_executor(_decoder, function, *args)
