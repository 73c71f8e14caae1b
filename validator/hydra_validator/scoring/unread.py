"""Scoring with a reference that is too small to learn from.

Exact copies are refused, and so are blank or copied recordings, which take no examples to recognize. Everything else is
accepted unchecked.
"""

from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Self

import numpy as np

from hydra_node.datasets.items import Item
from hydra_node.protocol.campaigns.row_view import RowView
from hydra_node.protocol.scoring_models.catalog import ScoringModels
from hydra_validator.scoring import coherence, rule
from hydra_validator.scoring.answers import Authorship
from hydra_validator.scoring.copies.duplicates import DuplicateIndex
from hydra_validator.scoring.encoders.speech import SpeechEncoder
from hydra_validator.scoring.feature_store import FeatureStore
from hydra_validator.scoring.rows import Rows
from hydra_validator.scoring.scorer import Reasons, ScoredItems


@dataclass(frozen=True, slots=True)
class UnreadScorer:
    """Takes the place of both the encoder and the `Scorer`.

    Attributes:
        seen: The digests of the contents of the reference and of the accepted items.
        recordings: The same items, if contributors record them.
    """

    view: RowView
    authorship: Authorship
    seen: set[bytes]
    recordings: DuplicateIndex | None

    @classmethod
    def fit(cls, view: RowView, authorship: Authorship, reference: Sequence[Item], store: FeatureStore) -> Self:
        """Remember a reference, which may be empty."""
        recordings = None
        if view.modality == "audio" and authorship is Authorship.CONTRIBUTOR:
            recordings = DuplicateIndex.of_recordings(SpeechEncoder(view, ScoringModels(), {}).encode(reference), store)
        return cls(view, authorship, set(map(view.content_digest, reference)), recordings)

    def encode(self, items: Sequence[Item]) -> Rows:
        """Return rows without features, unless they are recordings."""
        if self.recordings:
            return SpeechEncoder(self.view, ScoringModels(), {}).encode(items)
        nothing = np.zeros((len(items), 0), np.int8)
        return Rows.of(self.view.labels(items), nothing, nothing, [None] * len(items))

    def score(self, items: Sequence[Item], rows: Rows, *, is_invited: bool) -> ScoredItems:
        """Score the well-formed `items` of the next submission."""
        is_own_content = self.authorship is Authorship.CONTRIBUTOR  # otherwise, equal answers are no copies
        contents = map(self.view.content_digest, items) if is_own_content else items
        first_places: dict[bytes, int] = {}
        for place, content in enumerate(contents):
            if not (is_own_content and content in self.seen):
                first_places.setdefault(content, place)
        fresh = np.array(list(first_places.values()), np.int64)
        reasons = np.full(len(rows), rule.EXACT_DUPLICATE, object)
        reasons[fresh] = self._check_recordings(rows.take(fresh))
        counts = Counter(reasons[fresh])
        ruling = rule.judge_submission(counts, counts, is_invited=is_invited)
        reasons[reasons == ""] = ruling.reason

        accepted = reasons == ""
        if is_own_content:
            self.seen.update(content for content, place in first_places.items() if accepted[place])
        if self.recordings:
            self.recordings.add(rows.take(accepted))
        novelty = accepted.astype(np.float64)
        buckets = rule.buckets(np.zeros(len(rows)), novelty, ruling.retained)
        anomaly = np.zeros(len(rows), np.int64)
        return ScoredItems(buckets * accepted, reasons, accepted, anomaly, novelty)

    def _check_recordings(self, rows: Rows) -> Reasons:
        """Return why each item (n,) is rejected, or an empty string."""
        reasons = np.full(len(rows), "", object)
        if self.recordings and rows:
            copies, _ = self.recordings.find(rows)
            reasons[copies] = rule.NEAR_DUPLICATE
            reasons[coherence.blank_clips(self.recordings.reference, rows)] = rule.INCOHERENT
        return reasons
