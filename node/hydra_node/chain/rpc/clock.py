"""Chain time: the latest block's timestamp, or the time that a host publishes beside that block.

On-chain deadlines are never compared with the wall clock.
"""

from datetime import UTC, datetime

from hydra_node.chain.rpc.client import Rpc
from hydra_node.chain.rpc.schema import time_at

_LAG_TOLERANCE_SECONDS = 30  # a shown date must not change with the delay of an answer


class _Display:
    lag_seconds = 0


def chain_time(rpc: Rpc) -> int:
    """Return the chain time, in seconds."""
    return time_at(rpc.request("eth_getBlockByNumber", "latest", False))


def set_display_offset(seconds: float) -> None:
    """Have `format_timestamp` allow for a hosted network's clock, which is behind by all of its downtime so far."""
    if abs(seconds - _Display.lag_seconds) > _LAG_TOLERANCE_SECONDS:
        _Display.lag_seconds = max(0, round(seconds))


def format_timestamp(timestamp: int) -> str:
    """Format a timestamp in the local time zone: "2026-12-01 10:30:00 CET"."""
    return datetime.fromtimestamp(timestamp + _Display.lag_seconds, UTC).astimezone().strftime("%Y-%m-%d %H:%M:%S %Z")
