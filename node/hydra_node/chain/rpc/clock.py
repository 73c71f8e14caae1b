"""Chain time: the latest block's timestamp, or the time that a host publishes beside that block.

On-chain deadlines are never compared with the wall clock.
"""

import asyncio
import time
from datetime import UTC, datetime

from hydra_node.chain.rpc.client import Rpc
from hydra_node.chain.rpc.schema import time_at
from hydra_node.errors import HydraError

POLL_SECONDS = 0.2
_LAG_TOLERANCE_SECONDS = 30  # a shown date must not change with the delay of an answer


class _Display:
    lag_seconds = 0


class ChainTimeNotReachedError(HydraError):
    """The wait for a block timestamp timed out."""


def chain_time(rpc: Rpc) -> int:
    """Return the chain time, in seconds."""
    return time_at(rpc.request("eth_getBlockByNumber", "latest", False))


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


def show_dates_later_by(seconds: float) -> None:
    """Have `format_timestamp` allow for a hosted network's clock, which is behind by all of its downtime so far."""
    if abs(seconds - _Display.lag_seconds) > _LAG_TOLERANCE_SECONDS:
        _Display.lag_seconds = max(0, round(seconds))


def format_timestamp(timestamp: int) -> str:
    """Format a timestamp in the local time zone: "2026-12-01 10:30:00 CET"."""
    return datetime.fromtimestamp(timestamp + _Display.lag_seconds, UTC).astimezone().strftime("%Y-%m-%d %H:%M:%S %Z")
