"""How well a campaign's data covers its groups: the classes, and those that its sponsor wants."""

from collections import Counter
from collections.abc import Iterable, Sequence
from itertools import chain
from typing import NamedTuple

from hydra_node.datasets.items import Item
from hydra_node.protocol.campaigns.policy import CampaignPolicy
from hydra_node.protocol.campaigns.row_view import RowView
from hydra_node.protocol.campaigns.wanted_groups import WantedGroup, class_bonuses, find_groups

GroupCounts = tuple[int, int, int, int]
"""A group's number (see `find_groups`), and how many of its items the reference has, were submitted, and were accepted.

A report may have 100,000 groups. Named tuples would take several times as long to build, while no other thread runs.
"""


class Coverage(NamedTuple):
    """A group's item counts, for display. `submitted` and `accepted` are None until the campaign is scored."""

    number: int
    group: str
    extra_percent: int
    reference: int
    submitted: int | None
    accepted: int | None

    @property
    def accepted_percent(self) -> int | None:
        if not self.submitted or self.accepted is None:
            return None
        return 100 * self.accepted // self.submitted


def distinct_items(view: RowView, reference: Iterable[Item]) -> list[Item]:
    """Return the items of a reference set whose content no earlier item has."""
    first: dict[bytes, Item] = {}
    for item in reference:
        first.setdefault(view.content(item), item)
    return list(first.values())


def count_reference(view: RowView, wants: Sequence[WantedGroup], reference: Sequence[Item]) -> tuple[int, ...]:
    """Return how many distinct items of a reference set are in each group, by its number."""
    counts = Counter(chain.from_iterable(find_groups(view, wants, distinct_items(view, reference))))
    return tuple(counts[number] for number in range(view.classes + len(wants)))


def campaign_coverage(policy: CampaignPolicy, scored: Sequence[GroupCounts] = ()) -> list[Coverage]:
    """Describe a campaign's groups by the validators' counts if it was `scored`, and otherwise by the sponsor's."""
    declared = [(number, count, None, None) for number, count in enumerate(policy.reference_counts)]
    return describe_groups(policy.view, policy.wants, scored or declared)


def describe_groups(
    view: RowView, wants: Sequence[WantedGroup], counts: Iterable[tuple[int, int, int | None, int | None]]
) -> list[Coverage]:
    """Give names and pay to counts in the form of `GroupCounts`.

    Args:
        view: The scorer's view of the campaign's items.
        wants: The groups that its sponsor asks for.
        counts: Untrusted counts. Those of unknown groups are left out.

    Returns:
        The wanted groups in the sponsor's order, and then the classes, the rarest first.
    """
    by_number = {row[0]: row[1:] for row in counts if 0 <= row[0] < view.classes + len(wants)}
    wanted = [
        Coverage(number, str(want), want.extra_percent, *by_number[number])
        for number, want in enumerate(wants, view.classes)
        if number in by_number
    ]
    # A wanted class is listed twice, and its own row must not deny the bonus.
    bonuses = class_bonuses(wants, view)
    classes = [
        Coverage(number, name, bonuses.get(name, 0), *by_number[number])
        for number, name in enumerate(view.class_names or ["all"])
        if number in by_number
    ]
    return wanted + sorted(classes, key=lambda row: row.reference)
