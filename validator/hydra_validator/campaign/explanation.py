"""Per-item score explanations for `hydra-validator explain`."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import Any

from hydra_node.campaigns.reading import read_items
from hydra_node.datasets import items
from hydra_node.datasets.readers import ReadOptions
from hydra_node.errors import HydraError
from hydra_node.inference.roles import Models
from hydra_validator.campaign.published import Published
from hydra_validator.scoring.calibration import CERTAIN
from hydra_validator.scoring.report import Entry
from hydra_validator.scoring.rule import BUCKETS
from hydra_validator.scoring.score import NO_MODELS, Submission, score_campaign, seed_of


class NoSuchItemError(HydraError):
    """The submission or item is not in the report, or the file does not match the submission."""


def verdict(found: Published, submission: int, item: int) -> dict[str, Any]:
    """Return an item's published verdict and score. Raises NoSuchItemError."""
    entry = _entry(found, submission)
    if entry.fault:
        raise NoSuchItemError(f"submission {submission} was not scored: {entry.fault}")
    if item >= len(entry.buckets):
        raise NoSuchItemError(f"submission {submission} has no item {item}", expected=f"0 to {len(entry.buckets) - 1}")
    reason = found.report.reasons[entry.reasons[item]]
    return {
        "campaign": found.job,
        "submission": submission,
        "item": item,
        "verdict": reason or "accepted",
        "score": f"{entry.buckets[item]} of {BUCKETS}",
        "rule": found.report.rule,
        "reference": found.report.reference,
    }


def measures(
    found: Published,
    reference: Sequence[items.Item],
    submission: int,
    item: int,
    file: Path,
    *,
    options: ReadOptions | None = None,
    models: Models = NO_MODELS,
) -> dict[str, Any]:
    """Recompute an item's p-values from the contributor's file. Copies are sought in it and in the reference only.

    Raises NoSuchItemError when the file is not the one that was submitted.
    """
    schema = found.policy.item_schema
    own = read_items(file, schema, options)
    if items.root([items.item_hash(each) for each in own]) != _entry(found, submission).items_root:
        raise NoSuchItemError(
            f"{file} does not match submission {submission}", remedy="pass the file that was submitted"
        )
    seed, alone = seed_of(found.report.seed, found.job), [Submission(0, "", (*own,))]
    p_values = score_campaign(reference, alone, schema, seed=seed, models=models).submissions[0].p_values
    return {
        signal: f"{100 * values[item] / CERTAIN:.1f}% of the reference is at least as suspicious"
        for signal, values in p_values.items()
        if len(values) == len(own)
    }


def _entry(found: Published, submission: int) -> Entry:
    for entry in found.report.submissions:
        if entry.id == submission:
            return entry
    raise NoSuchItemError(f"campaign {found.job} has no submission {submission}", remedy="see: hydra-node data status")
