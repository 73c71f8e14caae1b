"""Scoring of local files without a transaction, for `hydra-validator score`."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any, Self

import numpy as np

from hydra_node.chain.contracts.client import ChainClient
from hydra_node.cli.console.node_options import SwarmOptions
from hydra_node.datasets.items import Item
from hydra_node.datasets.readers import ReadOptions, Report
from hydra_node.datasets.readers.table import open_table
from hydra_node.protocol.campaigns.coverage import Coverage, describe_groups, distinct
from hydra_node.protocol.campaigns.policy import ADVISED_REFERENCE, ItemSchema
from hydra_node.protocol.campaigns.reading import infer_schema, read_items, to_items
from hydra_node.protocol.campaigns.wants import Want
from hydra_node.protocol.scoring_models.roles import Models
from hydra_node.roles.contributor.submit import fetch_policy
from hydra_validator.campaign import published
from hydra_validator.scoring.pieces import using
from hydra_validator.scoring.score import NO_MODELS, CampaignScore, Submission, score_campaign

MIN_HONEST_ACCEPTED, MAX_WRONG_ACCEPTED = 0.9, 0.05
_HELD_OUT = 5  # every fifth item


@dataclass(frozen=True)
class DryRun:
    """What a campaign scores against. It knows neither the final seed nor other contributors' items."""

    schema: ItemSchema
    reference: Sequence[Item]
    models: Models = NO_MODELS
    wants: Sequence[Want] = ()
    max_items_each: int | None = None

    @classmethod
    def from_file(cls, path: Path, options: ReadOptions, report: Report) -> Self:
        """Read a reference set as `campaign create` does. Raises InvalidDataError."""
        with open_table(path, options, report) as table:
            schema = ItemSchema.model_validate(infer_schema(table))
            return cls(schema, to_items(table, schema))

    @classmethod
    async def fetch(cls, client: ChainClient, swarm: SwarmOptions, campaign: int, report: Report) -> Self:
        """Fetch a campaign's inputs from peers. Raises NoSuchCampaignError, StorageError or UnsupportedModelError."""
        async with swarm.ephemeral_host(client) as host:
            policy = await fetch_policy(client, host, campaign)
            reference = await asyncio.to_thread(published.load_reference, host.ipfs, policy)
            models = await published.fetch_models(host, policy, report)
        return cls(policy.item_schema, reference, models, policy.wants, policy.max_items_each)

    def read(self, paths: Sequence[Path], options: ReadOptions, report: Report) -> list[Submission]:
        """Read each path as the submission of another contributor. Raises InvalidDataError."""
        found = (tuple(read_items(path, self.schema, options, report)) for path in paths)
        return [Submission(number, str(paths[number]), items) for number, items in enumerate(found)]

    def describe(self, submissions: Sequence[Submission]) -> tuple[list[dict[str, Any]], list[Coverage]]:
        """Return the outcome of each submission and of each group. Raises InvalidReferenceError."""
        scored = self._score(submissions)
        outcomes = [
            {
                "path": entry.contributor,
                "items": len(entry.reasons),
                "accepted": sum(entry.accepted),
                "score_per_item": round(entry.score / max(1, len(entry.reasons)), 1),
                "pay_share": round(entry.score / max(1, scored.score), 4),
                "rejected": dict(Counter(filter(None, entry.reasons)).most_common()) or None,
                "rejected_items": [(place, reason) for place, reason in enumerate(entry.reasons) if reason],
            }
            for entry in scored.submissions
        ]
        return outcomes, describe_groups(self.schema, self.wants, scored.groups)

    def assess(self) -> dict[str, Any]:
        """Hold out a fifth of the reference, and submit it as it is and, if it has labels, with wrong ones."""
        known = distinct(self.reference)
        facts: dict[str, Any] = {"items": len(known)}
        if len(known) < ADVISED_REFERENCE:
            return facts | {"advice": f"too small to assess; use at least {ADVISED_REFERENCE} items"}
        random, classes = np.random.default_rng(0), self.schema.classes
        shuffled = [known[index] for index in random.permutation(len(known))]
        lots = {"honest_accepted": shuffled[: len(shuffled) // _HELD_OUT]}
        if classes > 1:
            facts["smallest_class"] = int(np.bincount([item.label for item in shuffled], minlength=classes).min())
            wrong = [
                replace(item, label=(item.label + int(random.integers(1, classes))) % classes)
                for item in lots["honest_accepted"]
            ]
            # These come first, or they would be rejected as copies.
            lots = {"wrong_labels_accepted": wrong, **lots}
        rest = replace(self, reference=shuffled[len(shuffled) // _HELD_OUT :], max_items_each=None)
        for entry in rest._score([Submission(0, name, tuple(lot)) for name, lot in lots.items()]).submissions:
            facts[entry.contributor] = round(float(np.mean(entry.accepted)), 3)
        if facts["honest_accepted"] < MIN_HONEST_ACCEPTED or facts.get("wrong_labels_accepted", 0) > MAX_WRONG_ACCEPTED:
            return facts | {"advice": "add items, above all to the smallest classes, or try another --encoder"}
        return facts | {"advice": "large enough"}

    def _score(self, submissions: Sequence[Submission]) -> CampaignScore:
        rules: dict[str, Any] = {"models": self.models, "wants": self.wants, "max_items_each": self.max_items_each}
        with using():
            return score_campaign(self.reference, submissions, self.schema, seed=0, **rules)
