"""Wait until the chain's clock has reached a time."""

import asyncio
import time

from hydra_node.chain.rpc.client import Rpc
from hydra_node.chain.rpc.clock import chain_time
from hydra_node.errors import HydraError

POLL_SECONDS = 0.2


class ChainTimeNotReachedError(HydraError):
    """The wait for a block timestamp timed out."""


async def wait_until(rpc: Rpc, timestamp: int, timeout: float) -> int:
    """Wait up to `timeout` seconds for chain time to reach `timestamp`, and return the chain time.

    Time does not advance on an idle chain that mines on demand. Cancellable. Raises `ChainTimeNotReachedError`.
    """
    deadline = time.monotonic() + timeout
    while (now := await asyncio.to_thread(chain_time, rpc)) < timestamp:
        if time.monotonic() >= deadline:
            raise ChainTimeNotReachedError(
                f"chain time is still {now} after {timeout:g} s of waiting",
                expected=f"{timestamp}, {timestamp - now} s later",
                remedy="check that the chain is producing blocks",
            )
        await asyncio.sleep(min(POLL_SECONDS, max(0.0, deadline - time.monotonic())))
    return now
