"""What a campaign's policy makes of the scorer's verdicts: limits, extra pay, and counts by group."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from dataclasses import replace
from typing import TYPE_CHECKING

from hydra_node.datasets.items import Item
from hydra_node.protocol.campaigns.coverage import Group, count_reference
from hydra_node.protocol.campaigns.policy import ItemSchema
from hydra_node.protocol.campaigns.wants import Want, find_groups
from hydra_validator.scoring.rule import OVER_LIMIT

if TYPE_CHECKING:
    from hydra_validator.scoring.score import SubmissionScore


class Tally:
    """Applies a policy to a campaign's scored submissions, in the order of their commits.

    Args:
        schema: The form of the items.
        wants: The groups that the sponsor asks for.
        max_items_each: The most accepted items per account, if there is a limit.
    """

    def __init__(self, schema: ItemSchema, wants: Sequence[Want], max_items_each: int | None) -> None:
        self._schema, self._wants, self._limit = schema, wants, max_items_each
        self._extra_percent = {number: want.extra_percent for number, want in enumerate(wants, schema.classes)}
        self._by_account: Counter[str] = Counter()
        self._submitted: Counter[int] = Counter()
        self._accepted: Counter[int] = Counter()

    def add(self, score: SubmissionScore, items: Sequence[Item]) -> SubmissionScore:
        """Count a submission's `items`, and return its `score` with the limit and the extra pay applied."""
        if score.fault:
            return score
        buckets, reasons, account = list(score.buckets), list(score.reasons), score.contributor.lower()
        hundredths = 0
        for place, groups in enumerate(find_groups(self._schema, self._wants, items)):
            self._submitted.update(groups)
            if not buckets[place]:
                continue
            if self._by_account[account] == self._limit:
                buckets[place], reasons[place] = 0, OVER_LIMIT
                continue
            self._by_account[account] += 1
            self._accepted.update(groups)
            # Extras do not add up, which would reward inventing a row that is in every group.
            hundredths += buckets[place] * max(self._extra_percent.get(number, 0) for number in groups)
        # Rounding each item instead would turn +2% of a typical bucket into nothing.
        return replace(score, buckets=tuple(buckets), reasons=tuple(reasons), extra=hundredths // 100)

    def groups(self, reference: Sequence[Item]) -> tuple[Group, ...]:
        """Return the counts of every wanted group, and of every class that occurs."""
        return tuple(
            Group(number, known, self._submitted[number], self._accepted[number])
            for number, known in enumerate(count_reference(self._schema, self._wants, reference))
            if known or self._submitted[number] or number in self._extra_percent
        )
