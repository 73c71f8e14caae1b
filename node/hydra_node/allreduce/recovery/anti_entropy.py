"""Anti-entropy: members exchange log positions and request missing data (Demers et al. 1987)."""

from collections.abc import Iterable

import msgspec

from hydra_node.allreduce.consensus.slot import Slot
from hydra_node.allreduce.core import messages as msg
from hydra_node.allreduce.core.context import Context
from hydra_node.allreduce.core.log import Log

IDLE_HEARTBEATS = 6
"""Heartbeats at one height before a member probes peers outside its view."""
PROBE_HEARTBEATS = 20
"""Heartbeats between unconditional probes in a swarm without a roster, where a new epoch may have begun."""


class AntiEntropy:
    """Tracks peers' heights and requests missing data immediately, at most once per heartbeat."""

    def __init__(self, context: Context) -> None:
        self._context = context
        self._heights: dict[str, int] = {}
        self._requested = False
        self._grace = 0.0
        self._grace_height = 0
        self._deadline = 0.0
        self._heartbeats = 0
        self._idle_heartbeats = 0
        self._last_height = 0

    def on_heartbeat(self) -> None:
        self._requested = False

    def has_advanced(self, height: int) -> bool:
        """Return whether the log grew since the last heartbeat. Call exactly once per heartbeat."""
        moved = height != self._last_height
        self._last_height = height
        self._idle_heartbeats = 0 if moved else self._idle_heartbeats + 1
        self._heartbeats += 1
        return moved

    @property
    def is_idle(self) -> bool:
        """Whether the log has stalled."""
        return self._idle_heartbeats >= IDLE_HEARTBEATS

    @property
    def should_probe(self) -> bool:
        """Whether to send this heartbeat to non-members as well."""
        return self.is_idle or (self._context.roster is None and self._heartbeats % PROBE_HEARTBEATS == 0)

    def status(self, log: Log, slot: Slot | None, now: float) -> msg.Status:
        """Build a `Status` with this member's log position and missing data."""
        base = msg.Status(
            incarnation=self._context.incarnation,
            genesis=log.genesis,
            height=log.height,
            view=log.view.number,
        )
        return msgspec.structs.replace(base, **slot.status_fields(now)) if slot is not None else base

    def observe(self, peer: str, height: int) -> None:
        self._heights[peer] = height

    def behind(self, peers: Iterable[str], height: int) -> tuple[str, ...]:
        """Return the peers not known to have reached `height`."""
        return tuple(peer for peer in peers if self._heights.get(peer, 0) < height)

    def is_repair_due(self) -> bool:
        """Return whether to send a heartbeat early, because this member is known to be missing data."""
        due, self._context.needs_repair = self._context.needs_repair and not self._requested, False
        self._requested |= due
        return due

    def request_entries(self, peer: str, height: int, log: Log, slot: Slot | None, now: float) -> None:
        """Request committed entries from `peer`, which is at `height`.

        A just-committed step is probably still in flight and a duplicate would delay it, so it gets a grace period:
        twice the expected all-gather, or without measurements as long as the round has taken so far.
        """
        if self._requested:
            return
        if height == log.height + 1:
            if self._grace_height != log.height:
                self._grace_height = log.height
                current = slot.round if slot is not None else None
                seconds = 0.0
                if current is not None:
                    seconds = 2 * current.transfer_seconds if current.plan.gather_seconds else now - current.started
                self._grace = max(self._context.options.heartbeat_interval, seconds)
                self._deadline = now + self._grace
            if now < self._deadline:
                return
            self._deadline = now + self._grace
        self._requested = True
        self._context.send((peer,), msgspec.structs.replace(self.status(log, slot, now), ask=True))
