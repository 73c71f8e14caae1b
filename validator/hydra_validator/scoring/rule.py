"""The scoring rule: the reasons for rejecting an item, and the score that an accepted item gets.

An item's score is also called its *bucket*. It is a whole number from 1 to `BUCKETS`, or 0 if the item is rejected. See
docs/explanation/scoring.md.
"""

from collections import Counter
from typing import NamedTuple

import numpy as np

from hydra_node.protocol.campaigns.policy import MIN_ITEMS
from hydra_node.protocol.campaigns.scores import FULL_SCORE
from hydra_validator.scoring.rows import Integers, Mask, Values

NAME = "hydra-score-9"
"""The name and version of the scoring rule, which reports state. Raise the version whenever scores change."""
ORDINARY, BUCKETS = FULL_SCORE, 64
"""The score that earns a campaign's price, and the best score, which only invited contributors reach."""
_BENEFIT_OF_DOUBT = 6  # unchecked items that count as passed, so that two slips among three checked ones void nothing

MALFORMED = "malformed"
OUT_OF_DISTRIBUTION = "out-of-distribution"
INCOHERENT = "incoherent"
LABEL_MISMATCH = "label-mismatch"
REPLY_MISMATCH = "reply-mismatch"
EXACT_DUPLICATE = "exact-duplicate"
NEAR_DUPLICATE = "near-duplicate"
POOR_SUBMISSION = "poor-submission"
TOO_FEW = "too-few-items"
UNKNOWN_PROMPT = "unknown-prompt"
ALREADY_ANSWERED = "already-answered"
OVER_BUDGET = "over-budget"
REASONS = (
    *("", "unchecked", MALFORMED),
    *(OUT_OF_DISTRIBUTION, INCOHERENT, LABEL_MISMATCH, REPLY_MISMATCH, EXACT_DUPLICATE, NEAR_DUPLICATE),
    *(POOR_SUBMISSION, TOO_FEW, UNKNOWN_PROMPT, ALREADY_ANSWERED, OVER_BUDGET),
)
"""Every verdict on an item. A report stores the index, so new reasons must be appended. "" means accepted."""


class SubmissionRuling(NamedTuple):
    """The verdict on a submission as a whole, which applies to those of its items that have passed every check.

    Attributes:
        reason: Why those items are rejected nonetheless, or "" if they are accepted.
        retained: The share of their pay that they keep, from 0 to 1.
    """

    reason: str
    retained: float


def judge_submission(
    counts: Counter[str], checked: Counter[str], repeats: int = 0, *, is_invited: bool = False
) -> SubmissionRuling:
    """Decide whether a submission has so many rejected items, or so few items, that its other items lose pay as well.

    The test is applied to all items and to the checked ones alone, so that unchecked items cannot dilute junk.

    Args:
        counts: The number of the submission's items by reason for rejection, with "" for those that passed. Exact
            duplicates are left out.
        checked: The same counts for the items that the scorer could judge, or for all if the sponsor vouches for them.
        repeats: The number of duplicates that chance explains, which are in neither count.
        is_invited: Whether the sponsor vouches for the contributor, who may then give even a single item.
    """
    benefit = Counter({"": min(_BENEFIT_OF_DOUBT, counts[""] - checked[""])})
    kept = 1.0
    for sample in (counts, checked + benefit):
        passed = sample[""]
        rejected = sample.total() - passed
        # Wrong labels are told apart well. Of other junk, what passes beside so much of it is junk too.
        if rejected > 2 * passed or not retained_share(passed, rejected - sample[LABEL_MISMATCH]):
            return SubmissionRuling(POOR_SUBMISSION, 0.0)
        kept = min(kept, retained_share(passed, rejected))
    is_too_small = counts.total() + repeats < MIN_ITEMS and not is_invited
    return SubmissionRuling(TOO_FEW if is_too_small else "", kept)


def retained_share(accepted: int, rejected: int) -> float:
    """Return the fraction of its pay, from 0 to 1, that a submission keeps, given how many items were rejected.

    The checks miss some junk, so many rejected items suggest that some accepted ones are junk too. Reducing the pay
    makes sending junk unprofitable. A few rejections cost little, but a submission of which half is rejected keeps
    nothing.
    """
    # The odds grow faster than the rejected share, so a submission cannot profit from sending ever more junk.
    odds = rejected / max(1, accepted)
    return max(0.0, 1 - odds / 2 - odds * odds)


def buckets(need: Values, novelty: Values, kept: float) -> Integers:
    """Return the score (n,) of each accepted item of a submission, from 1 to 64. A score of 32 earns the item's price.

    Args:
        need: The need (n,) for each item, from 0 to 1. The most needed item earns twice as much as the least needed.
        novelty: The novelty (n,) of each item. Below 1 the item may be a copy, and earns less.
        kept: The submission's `retained_share`.
    """
    worth = (1 + need) * np.minimum(1, np.square(novelty)) * kept
    return np.maximum(1, np.rint(ORDINARY * worth).astype(np.int64))


def share_with_repeats(scores: Integers, repeats: Mask) -> Integers:
    """Return a submission's `scores` (n,) after moving one point from its other items to each repeated item.

    The mask `repeats` (n,) marks the duplicates that chance explains. They need a score of 1 to stay in the dataset.
    The total score stays the same, so padding a submission with repeats gains nothing, unless the other items have too
    few points to give: no item's score is lowered below 1.
    """
    shared = np.where(repeats, 1, scores)
    owed = int(repeats.sum())
    while owed and (shared > 1).any():
        givers = np.flatnonzero(shared > 1)[:owed]
        shared[givers] -= 1
        owed -= len(givers)
    return shared
