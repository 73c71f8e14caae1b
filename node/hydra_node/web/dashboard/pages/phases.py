"""The phase fields of a campaign or training job."""

from __future__ import annotations

from typing import Any

from hydra_node.chain.contracts import phases
from hydra_node.web.dashboard.snapshot import Snapshot


def phase_of(snapshot: Snapshot, number: int) -> dict[str, Any]:
    """Return the `phase` description and its deadline `until` in chain time (None if unknown)."""
    phase = phases.phase_of(snapshot.projection, snapshot.now, number)
    return {"phase": phase.label, "until": phase.until}
