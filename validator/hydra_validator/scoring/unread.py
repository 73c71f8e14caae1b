"""Scoring of items that no encoder reads. Exact copies are refused, and everything else is accepted unchecked."""

from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass

import numpy as np

from hydra_node.datasets.items import Item
from hydra_node.protocol.campaigns.view import RowView
from hydra_validator.scoring import rule
from hydra_validator.scoring.answers import Authorship
from hydra_validator.scoring.rows import Rows
from hydra_validator.scoring.scorer import ScoredItems


@dataclass(frozen=True, slots=True)
class UnreadScorer:
    """Takes the place of both the encoder and the `Scorer`. `seen` starts with the contents of the reference."""

    view: RowView
    authorship: Authorship
    seen: set[bytes]

    def encode(self, items: Sequence[Item]) -> Rows:
        """Return rows without features."""
        nothing = np.zeros((len(items), 0), np.int8)
        return Rows.of(self.view.labels(items), nothing, nothing, [None] * len(items))

    def score(self, items: Sequence[Item], rows: Rows, *, is_invited: bool) -> ScoredItems:
        """Score the well-formed `items` of the next submission."""
        is_own_content = self.authorship is Authorship.CONTRIBUTOR  # otherwise, equal answers are no copies
        contents = map(self.view.content, items) if is_own_content else items
        first_places: dict[bytes, int] = {}
        for place, content in enumerate(contents):
            if not (is_own_content and content in self.seen):
                first_places.setdefault(content, place)
        passed = Counter({"": len(first_places)})
        refusal = "" if is_invited else rule.judge_submission(passed, passed).reason
        if not refusal and is_own_content:
            self.seen.update(first_places)
        reasons = np.full(len(rows), rule.EXACT_DUPLICATE, object)
        reasons[list(first_places.values())] = refusal
        accepted = reasons == ""
        anomaly = np.zeros(len(rows), np.int64)
        return ScoredItems(rule.ORDINARY * accepted, reasons, accepted, anomaly, accepted.astype(np.float64))
