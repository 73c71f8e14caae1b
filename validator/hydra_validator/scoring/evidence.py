"""Decisions on one submission, from the p-values of its items.

One suspicious item may be chance, but many are not. Each signal therefore rejects by the procedure of Benjamini and
Hochberg (1995), whose threshold rises with the number of low p-values. Padding a submission with bad items then costs
some of its good ones.
"""

from __future__ import annotations

import math
from collections.abc import Mapping

import numpy as np
from numpy.typing import NDArray

from hydra_node.campaigns.policy import MIN_ITEMS
from hydra_validator.scoring import rule
from hydra_validator.scoring.calibration import CERTAIN
from hydra_validator.scoring.rows import Integers, Mask
from hydra_validator.scoring.rule import Signal

MIN_FINDINGS = 4
"""Fewer low p-values than this, or than 5% of a submission, arise by chance under one signal or another."""
MOST_SUSPICIOUS = 75 * rule.PERCENT

Reasons = NDArray[np.object_]
Evidence = Mapping[Signal, Integers]


def reject_items(evidence: Evidence, reasons: Reasons, among: Mask) -> None:
    """Give a reason to the items `among` those of one submission that a signal rejects, unless they have one."""
    for signal, p_values in evidence.items():
        ordered = np.sort(p_values[among])
        significant = ordered[ordered * len(ordered) <= signal.false_discoveries * np.arange(1, len(ordered) + 1)]
        found = significant.max(initial=-1)
        threshold = max(
            signal.floor, found if (ordered <= found).sum() >= max(MIN_FINDINGS, len(ordered) // 20) else -1
        )
        reasons[among & (p_values <= threshold) & (reasons == "")] = signal.reason


def reject_submission(evidence: Evidence, reasons: Reasons, among: Mask, limits: Mapping[Signal, int]) -> None:
    """Reject the rest of a submission if its items `among` are mostly bad, since those then passed by chance.

    They are if two thirds were rejected, or if a signal finds more of them suspicious than `MOST_SUSPICIOUS`, or than
    its share in `limits` if that is lower and beyond chance.
    """
    accepted, count = reasons == "", int(among.sum())
    by_chance = rule.SUSPICIOUS + 4 * math.isqrt(rule.SUSPICIOUS * (CERTAIN - rule.SUSPICIOUS) // max(1, count))
    if 3 * accepted.sum() < count or any(
        (p_values[among] < rule.SUSPICIOUS).sum() * CERTAIN
        > count * min(MOST_SUSPICIOUS, max(by_chance, limits.get(signal, CERTAIN)))
        for signal, p_values in evidence.items()
    ):
        reasons[accepted] = rule.POOR_SUBMISSION
    elif accepted.sum() < MIN_ITEMS:
        reasons[accepted] = rule.TOO_FEW


def confidence(evidence: Evidence) -> Integers:
    """Return the share of its full pay that each item earns, from 0 to `CERTAIN`."""
    shares = [p_values * CERTAIN // signal.full_pay for signal, p_values in evidence.items()]
    least: Integers = np.minimum(CERTAIN, np.min(shares, axis=0))
    return least


def retained_percent(evidence: Evidence, reasons: Reasons) -> int:
    """Return the share of its pay that a submission keeps after the charges that make padding unprofitable.

    For every few bad items that are rejected, one passes by chance. Exact duplicates are free, since they never pass.
    Edited copies are seldom certain one by one, but they raise the number of low p-values. That charge is convex, so
    splitting a submission cannot lower it.
    """
    accepted, rejected = int((reasons == "").sum()), int(((reasons != "") & (reasons != rule.EXACT_DUPLICATE)).sum())
    similar = np.isin(reasons, ("", *rule.REDUNDANT))
    suspicious = max((p[similar] < rule.SUSPICIOUS).sum() for s, p in evidence.items() if s.reason in rule.REDUNDANT)
    excess = max(0, int(suspicious) - int(similar.sum()) * rule.SUSPICIOUS // CERTAIN)
    charge = rule.REJECTION_COST_PERCENT * rejected + rule.REDUNDANCY_COST_PERCENT * excess
    return max(0, 100 - charge // max(1, accepted))
