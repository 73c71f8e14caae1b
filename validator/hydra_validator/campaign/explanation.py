"""Per-item score explanations for `hydra-validator explain`."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import Any

from hydra_node.campaigns.reading import read_items
from hydra_node.datasets import items
from hydra_node.datasets.readers import ReadOptions
from hydra_node.errors import HydraError
from hydra_validator.campaign.published import Published
from hydra_validator.scoring.explain import explain, picture
from hydra_validator.scoring.report import Entry
from hydra_validator.scoring.rule import RULE
from hydra_validator.scoring.score import seed_of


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
        "score": f"{entry.buckets[item]} of {RULE.buckets}",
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
) -> dict[str, Any]:
    """Recompute an item's signals and nearest reference items from the contributor's file.

    Raises NoSuchItemError when the file is not the one that was submitted.
    """
    schema = found.policy.item_schema
    own = read_items(file, schema, options)
    if items.root([items.item_hash(each) for each in own]) != _entry(found, submission).items_root:
        raise NoSuchItemError(
            f"{file} does not match submission {submission}", remedy="pass the file that was submitted"
        )
    measured = explain(own[item], reference, schema, seed=seed_of(found.report.seed, found.job))
    facts: dict[str, Any] = {
        "strangeness": _format_with_threshold(measured.strangeness),
        "distance_to_the_nearest": _format_with_threshold(measured.nearest),
        "doubt_about_the_label": _format_with_threshold(measured.doubt),
        "novelty": f"{measured.novelty} of {RULE.buckets}",
        "nearest_in_the_reference": [
            f"item {each.place} (label {each.label}) at {each.distance}" for each in measured.neighbours
        ],
    }
    shown = [picture(each, schema) for each in (own[item], *(reference[n.place] for n in measured.neighbours))]
    if shown[0]:
        facts["picture"] = "the item and its nearest neighbors\n" + "\n".join(
            " | ".join(line) for line in zip(*shown, strict=True)
        )
    return facts


def _format_with_threshold(measured: tuple[int, int]) -> str:
    return f"{measured[0]}, accepted up to {measured[1]}"


def _entry(found: Published, submission: int) -> Entry:
    for entry in found.report.submissions:
        if entry.id == submission:
            return entry
    raise NoSuchItemError(f"campaign {found.job} has no submission {submission}", remedy="see: hydra-node data status")
