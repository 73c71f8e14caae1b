"""Minimal step records for tests."""

from typing import Any

import msgspec

from hydra_node.allreduce.core.record import StepRecord

_NOTHING = StepRecord(
    swarm=b"",
    height=1,
    view=1,
    attempt=0,
    step=1,
    members=(),
    incarnations=(),
    ranges={},
    size=1,
    contributors=(),
    samples=(),
    clip_factors=(),
    contribution_digests=(),
    contribution_signatures=(),
    rejected={},
    owners=(),
    state_digest=b"",
    previous_digest=b"",
)


def bare_record(**fields: Any) -> StepRecord:
    return msgspec.structs.replace(_NOTHING, **fields)
