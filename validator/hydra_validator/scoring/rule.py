"""The reasons for rejection, and what accepted items earn. docs/explanation/scoring.md explains them."""

from collections import Counter

import numpy as np

from hydra_node.protocol.campaigns.policy import MIN_ITEMS
from hydra_validator.scoring import rows
from hydra_validator.scoring.rows import Integers, Values

NAME = "hydra-score-7"
BUCKETS = 64
"""The best score of an item."""

OUT_OF_DISTRIBUTION = "out-of-distribution"
INCOHERENT = "incoherent"
LABEL_MISMATCH = "label-mismatch"
REPLY_MISMATCH = "reply-mismatch"
EXACT_DUPLICATE = "exact-duplicate"
NEAR_DUPLICATE = "near-duplicate"
POOR_SUBMISSION = "poor-submission"
TOO_FEW = "too-few-items"
OVER_LIMIT = "over-the-limit"
REASONS = (
    *("", "unchecked"),
    *(rows.WRONG_SHAPE, rows.NOT_FINITE, rows.LABEL_OUT_OF_RANGE, rows.NOT_TEXT, rows.NOT_CANONICAL),
    *(OUT_OF_DISTRIBUTION, INCOHERENT, LABEL_MISMATCH, REPLY_MISMATCH, EXACT_DUPLICATE, NEAR_DUPLICATE),
    *(POOR_SUBMISSION, TOO_FEW, OVER_LIMIT),
)


def judge_submission(counts: Counter[str]) -> str:
    """Return why the items that passed every check are rejected nonetheless, or "".

    Args:
        counts: A submission's items by reason, without the exact duplicates.
    """
    passed = counts[""]
    rejected = counts.total() - passed
    # Wrong labels are told apart well. Of other junk, what passes beside so much of it is junk too.
    if rejected > 2 * passed or not retained(passed, rejected - counts[LABEL_MISMATCH]):
        return POOR_SUBMISSION
    return TOO_FEW if counts.total() < MIN_ITEMS else ""


def retained(accepted: int, rejected: int) -> float:
    """Return the share of its pay that a submission keeps.

    Some junk passes with every few items that are rejected, and the charge makes that unprofitable. It is convex, so
    a few mistakes cost little, a half-wrong submission keeps nothing, and splitting a submission cannot lower it.
    """
    odds = rejected / max(1, accepted)
    return max(0.0, 1 - odds / 2 - odds * odds)


def buckets(need: Values, novelty: Values, kept: float) -> Integers:
    """Return the scores (n,) of a submission's accepted items.

    Args:
        need: From 0 to 1 for each item, (n,). The most needed item earns twice as much as the least needed.
        novelty: For each item, (n,). Below 1 it may be a copy, and earns less.
        kept: The share of its pay that the submission has `retained`.
    """
    worth = (1 + need) / 2 * np.minimum(1, np.square(novelty)) * kept
    return np.maximum(1, np.rint(BUCKETS * worth).astype(np.int64))
