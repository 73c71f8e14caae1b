"""Read and display *chain time*, which is the clock by which the contracts judge all deadlines.

It is the latest block's timestamp, or the time that a network's host publishes beside that block. Deadlines on chain
are never compared with this machine's own clock.
"""

from datetime import UTC, datetime

from hydra_node.chain.rpc.client import Rpc
from hydra_node.chain.rpc.schema import time_at

_LAG_TOLERANCE_SECONDS = 30  # a shown date must not change with the delay of an answer


class _Display:
    lag_seconds = 0


def chain_time(rpc: Rpc) -> int:
    """Request the current time on the chain's clock, in Unix seconds. Contracts judge deadlines by this time."""
    return time_at(rpc.request("eth_getBlockByNumber", "latest", False))


def set_display_offset(seconds: float) -> None:
    """Make `format_timestamp` add `seconds` to every chain time, so that deadlines are shown as real dates.

    A hosted network's clock stops while its host is down, so it is behind by all of that downtime.
    """
    if abs(seconds - _Display.lag_seconds) > _LAG_TOLERANCE_SECONDS:
        _Display.lag_seconds = max(0, round(seconds))


def format_timestamp(timestamp: int) -> str:
    """Format a chain time, in seconds, as a date in the local time zone, such as "2026-12-01 10:30:00 CET"."""
    return datetime.fromtimestamp(timestamp + _Display.lag_seconds, UTC).astimezone().strftime("%Y-%m-%d %H:%M:%S %Z")
