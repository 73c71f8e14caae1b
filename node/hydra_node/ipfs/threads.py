"""Threads for the store's own disk access and hashing.

Callers of `Blocks` block threads of asyncio's default pool until this process has answered them. If answering
needed that pool too, enough simultaneous callers would deadlock it.
"""

import asyncio
import contextvars
from collections.abc import Callable
from functools import partial

from hydra_node.system.threads import ShrinkingPool

MAX_THREADS = 16
"""The threads for block store I/O. Few suffice, since writers take turns at a lock."""

_pool = ShrinkingPool(MAX_THREADS, "store")
_decoder = ShrinkingPool(1, "decoder")


async def to_store_thread[**P, T](function: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> T:
    """Like `asyncio.to_thread`, but in the block store's own thread pool.

    `function` must never wait for an `Blocks` or the network, since answering those needs this pool.
    """
    call = partial(function, *args, **kwargs)
    return await asyncio.get_running_loop().run_in_executor(_pool, contextvars.copy_context().run, call)


async def to_decoding_thread[*Args, T](function: Callable[[*Args], T], /, *args: *Args) -> T:
    """Call a function that decodes a block in a worker thread, so that a large block cannot stall the event loop.

    All such calls share one thread. Python runs one thread at a time, so more would be no faster, and the event loop
    would wait for a turn behind each.
    """
    return await asyncio.get_running_loop().run_in_executor(_decoder, function, *args)
