"""Configuration of the all-reduce."""

from dataclasses import dataclass
from typing import Literal

CodecName = Literal["fp32", "int8", "int4"]

MAX_FIRST_VIEW = 64
"""Members that form a swarm; the others join it. A DHT key holds no more, and bootstrap traffic is quadratic."""
CLIP_SLACK = 1.5
"""The default factor by which a contribution's norm may exceed the expected norm."""
HOME_LINK_SPEED = 625_000
"""Bytes per second of a slow uplink at home."""


@dataclass(frozen=True, slots=True)
class CollectiveOptions:
    """Membership limits, timeouts and wire format of a swarm.

    Attributes:
        min_members: Number of peers required to form the first view.
        straggler_factor: A member is excluded from a step once it takes this many times as long as the faster half.
        min_timeout: Minimum seconds to wait for stragglers after the faster half has contributed.
        failure_timeout: Maximum seconds without a message before a peer is considered down.
        heartbeat_interval: Seconds between heartbeats.
        clip_slack: The factor by which a contribution's norm may exceed the others'; 0 disables clipping.
        max_norm: The norm to which the workload clips a result, or 0. It bounds contributions too few to compare.
        history_bytes: Bytes of committed results retained for lagging members.
        max_members: Maximum size of a view.
        encrypted: If False on all members, large payloads are sent in plaintext. Disable only on a trusted network.
        codec: Wire format, identical on all members. `int8` and `int4` are lossy and send 1/4 and 1/8 of the bytes.
        grace: Seconds that the slowest acceptable member needs to compute and send one vector. No timeout for a vector
            is shorter, and a connected member may be silent this long, up to twice `failure_timeout`.
    """

    min_members: int = 1
    straggler_factor: float = 4.0
    min_timeout: float = 2.0
    failure_timeout: float = 5.0
    heartbeat_interval: float = 0.5
    clip_slack: float = CLIP_SLACK
    max_norm: float = 0.0
    history_bytes: int = 64 * 1024 * 1024
    max_members: int = 256
    encrypted: bool = True
    codec: CodecName = "fp32"
    grace: float = 0.0

    def straggler_timeout(self, elapsed: float) -> float:
        """Return the seconds to wait for stragglers after a phase that took `elapsed` seconds."""
        return max(self.min_timeout, self.grace, (self.straggler_factor - 1) * elapsed)
