"""The settings of a swarm's all-reduce: its size limits, timeouts, gradient clipping and wire format."""

from dataclasses import dataclass
from typing import Literal

CodecName = Literal["fp32", "int8", "int4"]

MAX_FIRST_VIEW = 64
"""The most members with which a swarm can be founded. Further peers join it afterwards.

A DHT key holds no more announcements, and the traffic for founding grows with the square of the members.
"""
CLIP_SLACK = 1.5
"""The default factor by which the norm of one member's gradient may exceed the expected norm before it is clipped."""
HOME_LINK_SPEED = 625_000
"""The upload speed that timeouts assume for a slow home connection, in bytes per second (5 Mbit/s)."""


@dataclass(frozen=True, slots=True)
class CollectiveOptions:
    """The membership limits, timeouts and wire format of a swarm's all-reduce. Times are in seconds.

    Attributes:
        min_members: The number of peers that must be present to found a swarm of trusted peers.
        straggler_factor: A member is left out of a step once it takes this many times as long as the faster half.
        min_timeout: The shortest wait for stragglers after the faster half has contributed.
        failure_timeout: The longest silence after which a peer is considered down, unless `grace` extends it.
        heartbeat_interval: The time between two heartbeats.
        clip_slack: The factor by which a gradient's norm may exceed the others' norms; 0 disables clipping.
        max_norm: The norm to which the optimizer clips the averaged gradient, or 0 if it does not. This also bounds the
            members' gradients when there are too few to compare with each other.
        history_bytes: The bytes of committed results that are retained for members that lag behind.
        max_members: The most members that a swarm may have at once.
        encrypted: If False on all members, large payloads are sent in plaintext. Disable only on a trusted network.
        codec: The wire format of vectors, identical on all members. `int8` and `int4` are lossy, and send 1/4 and 1/8
            of the bytes.
        grace: The time that the slowest acceptable member needs to compute and send one vector. No timeout for a vector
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
        """Return how many seconds to wait for slow members, given that the faster half needed `elapsed` seconds."""
        return max(self.min_timeout, self.grace, (self.straggler_factor - 1) * elapsed)
