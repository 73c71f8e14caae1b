"""A chain that is away for a while ends no trainer: the others need it meanwhile."""

import asyncio
from collections.abc import Awaitable, Callable
from typing import TypeVar

from hydra_node.chain.events.logs import ChainUnsettledError
from hydra_node.chain.rpc.client import RpcError, RpcUnavailableError
from hydra_node.trainer.posting import Reporter

WATCH_SECONDS = 1.0
"""How often a trainer looks at the chain."""
T = TypeVar("T")


async def patiently(ask: Callable[[], Awaitable[T]], report: Reporter) -> T:
    """What the chain answers to `ask`, however long it is away; `report` hears that it is."""
    while True:
        try:
            return await ask()
        except (RpcUnavailableError, RpcError, ChainUnsettledError) as error:
            report("chain_unavailable", f"the chain does not answer: {error}", {})
        await asyncio.sleep(WATCH_SECONDS)
