"""The part of a job's page that shows its results on the sponsor's test set."""

from collections import Counter
from typing import Any

import msgspec

from hydra_node.roles.sponsor.jobs.evaluate import wording
from hydra_node.roles.sponsor.jobs.evaluate.results import MIN_ROWS, Outcome


def describe(outcome: Outcome | None) -> dict[str, Any] | None:
    """Return an outcome with a bounded number of slices, in `sections`."""
    if outcome is None:
        return None
    fields = msgspec.structs.asdict(outcome) | {
        "sections": [section._asdict() for section in wording.sections(outcome)],
        "campaign_options": wording.campaign_options(outcome),
        "min_rows": MIN_ROWS,
        "verdicts": dict(Counter(str(each.change.verdict) for each in outcome.slices if each.change)),
    }
    del fields["slices"]
    return dict(msgspec.to_builtins(fields))
