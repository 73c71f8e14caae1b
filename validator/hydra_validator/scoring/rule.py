"""The thresholds of the scoring rule and its reasons for rejection. docs/explanation/scoring.md explains them."""

from __future__ import annotations

from typing import NamedTuple

from hydra_validator.scoring import rows
from hydra_validator.scoring.calibration import CERTAIN

NAME = "hydra-score-6"
BUCKETS = 64
"""The best score of an item."""
PERCENT = CERTAIN // 100
SUSPICIOUS = 20 * PERCENT
"""An item with a lower p-value earns less, in proportion."""
REJECTION_COST_PERCENT = 33
"""What a rejected item costs its submission, relative to the pay of an accepted one."""
REDUNDANCY_COST_PERCENT = 80
"""Likewise for each item beyond those expected that is suspiciously similar to earlier ones."""
BONUS_PERCENT = 50
"""The most that an item earns more for a thin region of its class."""

OUT_OF_DISTRIBUTION = "out-of-distribution"
LABEL_MISMATCH = "label-mismatch"
REPLY_MISMATCH = "reply-mismatch"
NOT_FLUENT = "not-fluent"
EXACT_DUPLICATE = "exact-duplicate"
NEAR_DUPLICATE = "near-duplicate"
DERIVED = "derived"
OFFENSIVE = "offensive-text"
POOR_SUBMISSION = "poor-submission"
TOO_FEW = "too-few-items"
OVER_LIMIT = "over-the-limit"
REDUNDANT = (NEAR_DUPLICATE, DERIVED)
REASONS = (
    *("", rows.WRONG_SHAPE, rows.NOT_FINITE, rows.LABEL_OUT_OF_RANGE, rows.NOT_TEXT, rows.NOT_CANONICAL, OFFENSIVE),
    *(OUT_OF_DISTRIBUTION, LABEL_MISMATCH, REPLY_MISMATCH, NOT_FLUENT, EXACT_DUPLICATE, NEAR_DUPLICATE, DERIVED),
    *(POOR_SUBMISSION, TOO_FEW, OVER_LIMIT),
)


class Signal(NamedTuple):
    """A test of items.

    Attributes:
        name: Its name in explanations.
        reason: What it rejects with.
        floor: It always rejects up to this p-value.
        full_pay: It lowers the pay of items below this one.
        false_discoveries: The expected share of honest items among those that it rejects from a submission.
    """

    name: str
    reason: str
    floor: int
    full_pay: int = SUSPICIOUS
    false_discoveries: int = 15 * PERCENT


# Thin regions are far from the reference too, so only the tail of these two costs pay.
ANOMALY = Signal("anomaly", OUT_OF_DISTRIBUTION, PERCENT // 2, 5 * PERCENT)
DISTANCE = Signal("distance", OUT_OF_DISTRIBUTION, PERCENT // 2, 5 * PERCENT)
LABEL = Signal("label", LABEL_MISMATCH, PERCENT)
REPLY = (Signal("relevance", REPLY_MISMATCH, PERCENT), Signal("echo", REPLY_MISMATCH, PERCENT // 2, 5 * PERCENT))
FLUENCY = Signal("fluency", NOT_FLUENT, PERCENT // 2)
# Honest items resemble each other more often as a class fills than they do in the reference.
COPY = Signal("copy", NEAR_DUPLICATE, 0, false_discoveries=10 * PERCENT)
PARAPHRASE, INVARIANTS = (
    Signal(name, NEAR_DUPLICATE, 0, false_discoveries=5 * PERCENT) for name in ("paraphrase", "invariants")
)
NOISE, SMOOTHNESS, BLEND, SPLICE = (Signal(name, DERIVED, 0) for name in ("noise", "smoothness", "blend", "splice"))
