"""Exponential backoff between attempts to dial a peer that cannot be reached."""

import random
from dataclasses import dataclass

from cachetools import FIFOCache

from hydra_node.p2p.errors import PeerUnreachableError
from hydra_node.p2p.identity import PeerId

INITIAL_DELAY = 0.1
MAX_DELAY = 5.0
MAX_PEERS = 4096


@dataclass(frozen=True, slots=True)
class _Failure:
    count: int
    at: float
    retry_at: float
    error: PeerUnreachableError


class Backoff:
    """Remembers failed dials, and tells how long to wait before dialing the same peer again.

    The delay doubles with each failure, from 0.1 s up to 5 s, and is shortened at random so that peers do not retry in
    step. Callers pass times in seconds, all from the same clock.
    """

    def __init__(self, jitter: random.Random | None = None) -> None:
        self._jitter = jitter or random.Random()
        self._failures = FIFOCache[PeerId, _Failure](MAX_PEERS)

    def record_failure(self, peer_id: PeerId, now: float, error: PeerUnreachableError) -> None:
        """Record that a dial failed at the time `now`, and lengthen the delay before the next one."""
        previous = self._failures.pop(peer_id, None)
        count = previous.count + 1 if previous else 1
        delay = min(MAX_DELAY, INITIAL_DELAY * 2 ** min(count - 1, 16)) * self._jitter.uniform(0.5, 1.0)
        self._failures[peer_id] = _Failure(count, now, now + delay, error)

    def reset(self, peer_id: PeerId) -> None:
        """Forget a peer's failures, because a connection to it has been established."""
        self._failures.pop(peer_id, None)

    def delay(self, peer_id: PeerId, now: float) -> float:
        """Return the seconds to wait before the peer may be dialed again, or 0 if it may be dialed now."""
        failure = self._failures.get(peer_id)
        return 0.0 if failure is None else max(0.0, failure.retry_at - now)

    def error_since(self, peer_id: PeerId, moment: float) -> PeerUnreachableError | None:
        """Return the error of the peer's latest dial if that failed at or after the time `moment`, and otherwise None.

        A task that has been waiting for another task's dial since `moment` can raise this error instead of dialing
        again.
        """
        failure = self._failures.get(peer_id)
        return failure.error if failure is not None and failure.at >= moment else None
