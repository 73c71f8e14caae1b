"""Is a text a sentence, or only a sequence of plausible words?

A language model's loss is high for both word salad and rare words. So half of each token's loss under the reference's
unigram distribution is subtracted, as in the syntactic log-odds ratio (Pauls and Klein 2012).
"""

from __future__ import annotations

import math
from collections import Counter

import numpy as np

from hydra_node.inference.models import LOG_UNIT
from hydra_validator.scoring.rows import Integers, Rows

_SMOOTHING = 5  # an unseen token counts as a fifth of an occurrence


class FluencyChecker:
    """Fitted on a `reference` that has tokens. `usual` holds the measures (n,) of its items."""

    def __init__(self, reference: Rows) -> None:
        self._counts = Counter(token for ids, _ in reference.tokens for token in ids.tolist())
        excess, lengths = self._excess(reference, leave_one_out=True)
        self._per_token = int(excess.sum()) // int(lengths.sum())
        self.usual = self._normalize(excess, lengths)

    def measure(self, rows: Rows) -> Integers:
        """Return how much less fluent each row is than the reference, (n,), comparable across lengths."""
        return self._normalize(*self._excess(rows, leave_one_out=False))

    def _normalize(self, excess: Integers, lengths: Integers) -> Integers:
        return np.asarray((excess - self._per_token * lengths) / np.sqrt(lengths), np.int64)

    def _excess(self, rows: Rows, *, leave_one_out: bool) -> tuple[Integers, Integers]:
        excess, lengths = [], []
        for ids, losses in rows.tokens:
            own = Counter(ids.tolist() if leave_one_out else ())
            first = int(len(ids) > 1)  # it has no context
            counts = (_SMOOTHING * (self._counts[token] - own[token]) + 1 for token in ids[first:].tolist())
            # The bit length is a logarithm that no machine rounds differently.
            frequency = math.prod(counts).bit_length() * LOG_UNIT * 693 // 1000
            excess.append(int(losses[first:].sum()) + frequency // 2)
            lengths.append(len(ids) - first)
        return np.array(excess), np.array(lengths)
