"""Count a campaign's items in each group, to show which classes and which wanted groups still lack data."""

from collections import Counter
from collections.abc import Iterable, Sequence
from itertools import chain
from typing import NamedTuple

from hydra_node.datasets.items import Item
from hydra_node.protocol.campaigns.policy import CampaignPolicy
from hydra_node.protocol.campaigns.row_view import RowView
from hydra_node.protocol.campaigns.wanted_groups import WantedGroup, class_bonuses, find_groups

GroupCounts = tuple[int, int, int, int]
"""The item counts of one class or wanted group of a campaign, as (number, reference, submitted, accepted).

`number` identifies the group; see `find_groups`. The others count its items in the sponsor's reference set, in all
submissions, and among the accepted items. The tuple is a plain one because the validators' scores may list 100,000
groups, and named tuples take several times as long to build, which would hold up the process's other threads.
"""


class Coverage(NamedTuple):
    """One row of the table that shows how much data a campaign has for each class or wanted group.

    Attributes:
        number: The group's number; see `find_groups`.
        group: The name of the class, or the description of the wanted group.
        extra_percent: The bonus that an item of the group earns.
        reference: The number of the group's items in the sponsor's reference set.
        submitted: The number that contributors submitted, or None until the campaign is scored.
        accepted: The number that validators accepted, or None until the campaign is scored.
    """

    number: int
    group: str
    extra_percent: int
    reference: int
    submitted: int | None
    accepted: int | None


def distinct_items(view: RowView, reference: Iterable[Item]) -> list[Item]:
    """Return the items without exact duplicates, keeping the first of each. Labels are ignored in the comparison."""
    first: dict[bytes, Item] = {}
    for item in reference:
        first.setdefault(view.content(item), item)
    return list(first.values())


def count_reference(view: RowView, wants: Sequence[WantedGroup], reference: Sequence[Item]) -> tuple[int, ...]:
    """Count the distinct items of a reference set in each class, and then in each of the wanted groups `wants`."""
    counts = Counter(chain.from_iterable(find_groups(view, wants, distinct_items(view, reference))))
    return tuple(counts[number] for number in range(view.classes + len(wants)))


def campaign_coverage(policy: CampaignPolicy, scored: Sequence[GroupCounts] = ()) -> list[Coverage]:
    """Return the table of how many items a campaign has in each wanted group and each class.

    Args:
        policy: The campaign's policy, which has the sponsor's counts of the reference set.
        scored: The validators' counts, which take precedence once the campaign is scored.
    """
    declared = [(number, count, None, None) for number, count in enumerate(policy.reference_counts)]
    return describe_groups(policy.view, policy.wants, scored or declared)


def describe_groups(
    view: RowView, wants: Sequence[WantedGroup], counts: Iterable[tuple[int, int, int | None, int | None]]
) -> list[Coverage]:
    """Turn raw item counts of a campaign's groups into table rows with each group's name and bonus.

    Args:
        view: The campaign's columns.
        wants: The groups that its sponsor asks for.
        counts: Untrusted counts in the form of `GroupCounts`. Those of unknown groups are left out.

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
