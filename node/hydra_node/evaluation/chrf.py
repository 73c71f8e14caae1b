"""chrF (Popović 2015), the F-score of the character n-grams that answers share with their references, by sacrebleu.

The chrF of a test set is not the mean of its rows' scores: the counts of n-grams are added up first. So its interval
and its paired test rest on the jackknife, which needs only those counts.
"""

from collections.abc import Sequence
from functools import lru_cache

import numpy as np
from numpy.typing import NDArray
from sacrebleu.metrics.chrf import CHRF

from hydra_node.evaluation.metrics import Prediction

# Its methods for counts are private, but sacrebleu's own tests of significance use them in the same way.
_CHRF = CHRF()


def score_row(answer: str, reference: str) -> float:
    """Return the chrF of one answer, from 0 to 100."""
    return _CHRF._compute_f_score(_count(answer, reference))


def pseudo_values(predictions: Sequence[Prediction]) -> NDArray[np.float64]:
    """Return a value for each row, such that their mean and standard error are those of the chrF of all rows."""
    counts = np.array([_count(each.answer, each.truth) for each in predictions])
    total = counts.sum(axis=0)
    without_each = np.array([_CHRF._compute_f_score(rest) for rest in (total - counts).tolist()])
    score = _CHRF._compute_f_score(total.tolist())
    values: NDArray[np.float64] = score + (len(counts) - 1) * (without_each.mean() - without_each)
    return values


@lru_cache(maxsize=1 << 16)  # each row belongs to several slices
def _count(answer: str, reference: str) -> list[int]:
    [counts] = _CHRF._extract_corpus_statistics([answer], [[reference]])
    return list(counts)
