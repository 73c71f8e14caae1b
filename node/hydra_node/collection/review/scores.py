"""Turn the validators' final scores into what a collection records about an upload."""

from collections.abc import Sequence

from msgspec.structs import replace

from hydra_node.collection.entries import Assessed
from hydra_node.protocol.campaigns.scores import ScoredSubmission


def with_scores(found: Assessed, scored: ScoredSubmission | None, reasons: Sequence[str]) -> Assessed:
    """Return what was `found` about an upload, with its final scores and pay.

    Args:
        found: The earlier findings.
        scored: The upload's result, or None if the scores leave it out, so that it is unpaid.
        reasons: The names of the codes with which the scores explain each item.
    """
    names, buckets = dict(enumerate(reasons)), dict(enumerate(scored.buckets if scored else b""))
    explained = {place: names.get(code, "") for place, code in enumerate(scored.reasons if scored else b"")}
    items = tuple(
        replace(each, score=buckets.get(place, 0), score_reason=explained.get(place, ""))
        for place, each in enumerate(found.items)
    )
    paid, rejection = (scored.amount_text, scored.fault) if scored else ("0", found.rejection)
    return replace(found, items=items, paid_wei=paid, rejection=rejection)
