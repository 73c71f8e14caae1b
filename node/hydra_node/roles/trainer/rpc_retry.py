"""Retry chain calls during RPC outages, so that a trainer stays available to its peers."""

import asyncio
from collections.abc import Awaitable, Callable
from typing import TypeVar

from hydra_node.chain.rpc.errors import RpcError, RpcUnavailableError
from hydra_node.roles.trainer.reporting import Reporter

POLL_SECONDS = 1.0
CHAIN_OUTAGES = (RpcUnavailableError, RpcError)
T = TypeVar("T")


async def retry_rpc(call: Callable[[], Awaitable[T]], report: Reporter) -> T:
    """Retry `call` until the chain responds, reporting each failure."""
    while True:
        try:
            return await call()
        except CHAIN_OUTAGES as error:
            report("chain_unavailable", f"chain unavailable: {error}", {})
        await asyncio.sleep(POLL_SECONDS)
