"""Scoring of local files without a chain, for `hydra-validator score`."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from typing import Any

import numpy as np

from hydra_node.campaigns.policy import MIN_ITEMS, MIN_REFERENCE, ItemSchema
from hydra_node.datasets.items import Item
from hydra_node.inference.roles import Models
from hydra_validator.scoring.score import Submission, SubmissionScore, score_campaign

MIN_HONEST_ACCEPTED, MAX_WRONG_ACCEPTED = 0.9, 0.05
_HELD_OUT = 5  # every fifth item


def describe(entry: SubmissionScore, total: int) -> dict[str, Any]:
    """Return the outcome of a submission, given the `total` score of all."""
    return {
        "items": len(entry.reasons),
        "accepted": sum(entry.accepted),
        "pay_share": round(entry.score / max(1, total), 4),
        "rejected": dict(Counter(filter(None, entry.reasons)).most_common()),
    }


def assess_reference(reference: Sequence[Item], schema: ItemSchema, models: Models) -> dict[str, Any]:
    """Hold out a fifth of the reference, and submit it once as it is and once with wrong labels."""
    order = np.random.default_rng(0).permutation(len(reference))
    held_out, rest = ([reference[i] for i in part] for part in np.split(order, [len(order) // _HELD_OUT]))
    if len(held_out) < 2 * MIN_ITEMS or len(rest) < MIN_REFERENCE:
        return {
            "items": len(reference),
            "advice": f"too small to assess; use at least {2 * MIN_ITEMS * _HELD_OUT} items",
        }
    shifts = np.random.default_rng(1).integers(1, schema.classes, len(held_out)).tolist()
    wrong = [Item(item.features, (item.label + by) % schema.classes) for item, by in zip(held_out, shifts, strict=True)]
    lots = [Submission(number, "", tuple(items)) for number, items in enumerate((wrong, held_out))]
    scored = score_campaign(rest, lots, schema, seed=0, models=models).submissions
    mislabeled, honest = (round(float(np.mean(entry.accepted)), 3) for entry in scored)
    enough = honest >= MIN_HONEST_ACCEPTED and mislabeled <= MAX_WRONG_ACCEPTED
    counts = np.bincount([item.label for item in reference], minlength=schema.classes)
    return {
        "items": len(reference),
        "smallest_class": int(counts.min()),
        "honest_accepted": honest,
        "wrong_labels_accepted": mislabeled,
        "advice": "large enough"
        if enough
        else "add items, above all to the smallest classes, or try another --encoder",
    }
