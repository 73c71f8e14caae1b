"""Where a campaign or a training job stands, as the pages show it."""

from __future__ import annotations

from typing import Any

from hydra_node.chain.contracts import phases
from hydra_node.dashboard.snapshot import Snapshot


def phase_of(seen: Snapshot, number: int) -> dict[str, Any]:
    """`phase` in words; `until` is chain time, None where no deadline is known."""
    phase = phases.phase_of(seen.history, seen.books, seen.now, number)
    return {"phase": phase.words, "until": phase.until}
