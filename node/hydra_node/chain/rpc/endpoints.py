"""Endpoint selection for failover, as pure functions of immutable state. Times are in seconds."""

from __future__ import annotations

from dataclasses import dataclass, replace

INITIAL_COOLDOWN = 1.0
MAX_COOLDOWN = 60.0
MAX_BLOCKS_BEHIND = 8


@dataclass(frozen=True, slots=True)
class ChainInfo:
    """The result of a health check: chain ID, genesis hash and head block number."""

    chain_id: int
    genesis: str
    head: int


@dataclass(frozen=True, slots=True)
class EndpointState:
    """The health of one endpoint.

    `failures` counts consecutive failures, `healthy` is whether it has passed a health check since the last one, and
    `ban_reason` is set if it is permanently excluded.
    """

    failures: int = 0
    cooldown_until: float = 0.0
    healthy: bool = False
    ban_reason: str | None = None


@dataclass(frozen=True, slots=True)
class EndpointPool:
    """All endpoints of a chain, in order of preference.

    The first healthy one fixes `genesis` and, unless given, `chain_id`. `highest` is the highest block seen on any.
    """

    states: tuple[EndpointState, ...]
    chain_id: int | None
    genesis: str | None = None
    highest: int = 0

    @classmethod
    def create(cls, count: int, chain_id: int | None) -> EndpointPool:
        return cls((EndpointState(),) * count, chain_id)

    def select(self, now: float) -> int | None:
        """Return the first endpoint not in cooldown, else the one whose cooldown ends first; None if all are banned."""
        allowed = [index for index, endpoint in enumerate(self.states) if endpoint.ban_reason is None]
        ready = [index for index in allowed if not self.in_cooldown(index, now)]
        if ready:
            return ready[0]
        return min(allowed, key=lambda index: self.states[index].cooldown_until, default=None)

    def in_cooldown(self, index: int, now: float) -> bool:
        return now < self.states[index].cooldown_until

    def record_health_check(self, index: int, reported: ChainInfo) -> EndpointPool:
        """Mark an endpoint healthy, unhealthy if it lags far behind, or banned if it serves another chain."""
        endpoint = self.states[index]
        if reported.chain_id != (self.chain_id or reported.chain_id):
            reason = f"serves chain {reported.chain_id}, not {self.chain_id}"
            return self._with(index, replace(endpoint, healthy=False, ban_reason=reason))
        if reported.genesis != (self.genesis or reported.genesis):
            reason = f"serves another chain {reported.chain_id}, with a different genesis block"
            return self._with(index, replace(endpoint, healthy=False, ban_reason=reason))
        if self.highest - reported.head > MAX_BLOCKS_BEHIND:
            return self._with(index, replace(endpoint, healthy=False))
        healthy = self._with(index, replace(endpoint, healthy=True))
        highest = max(self.highest, reported.head)
        return replace(healthy, chain_id=reported.chain_id, genesis=reported.genesis, highest=highest)

    def record_success(self, index: int, head: int = 0) -> EndpointPool:
        """Reset an endpoint's failure count and record its head block, if reported."""
        working = self._with(index, replace(self.states[index], failures=0, cooldown_until=0.0))
        return replace(working, highest=max(self.highest, head))

    def record_failure(self, index: int, now: float) -> EndpointPool:
        """Start a cooldown that doubles with each consecutive failure, and require a new health check."""
        endpoint = self.states[index]
        cooldown = min(INITIAL_COOLDOWN * 2.0 ** min(endpoint.failures, 16), MAX_COOLDOWN)
        updated = replace(endpoint, failures=endpoint.failures + 1, cooldown_until=now + cooldown, healthy=False)
        return self._with(index, updated)

    def _with(self, index: int, endpoint: EndpointState) -> EndpointPool:
        return replace(self, states=(*self.states[:index], endpoint, *self.states[index + 1 :]))
