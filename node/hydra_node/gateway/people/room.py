"""Decide how many more items a person may give to a collection, so that nobody can use it up for the others.

Anybody can scan a group's code, under any number of names. So what unconfirmed people give takes no room from confirmed
ones, and what the review leaves out takes none from anybody but its giver.
"""

import math
from collections.abc import Container, Mapping

LEAST_SHARE = 0.1
"""The fraction of a collection's items that one person may always give, however many people have joined.

Ten active people can therefore complete a collection, even if the others give nothing.
"""
EQUAL_SHARES = 2
"""One person may give this many times the collection's size divided by the number of people; see `largest_share`."""


def largest_share(wanted: int, people: int) -> int:
    """Return the most items that one person may give to a collection that wants `wanted` in total.

    The limit is twice an equal share among the network's `people`, but at least a tenth of the collection. A model
    needs many voices, and one person's junk must not fill the host's disk.
    """
    return math.ceil(wanted * max(LEAST_SHARE, EQUAL_SHARES / max(1, people)))


def open_places(wanted: int, kept: Mapping[str, int], unconfirmed: Container[str], account: str) -> int:
    """Return how many more items a collection takes from `account`, apart from that person's own limit.

    Args:
        wanted: How many items the collection should keep.
        kept: The items of each contributor that are neither withdrawn, dropped nor rejected.
        unconfirmed: The accounts of the people whom the organizer has not confirmed, or has removed.
        account: The person who asks. If they are unconfirmed, other such people count too, each with at most a tenth.
    """
    most_counted = math.ceil(LEAST_SHARE * wanted) if account in unconfirmed else 0
    taken = sum(
        min(count, most_counted) if giver in unconfirmed and giver != account else count
        for giver, count in kept.items()
    )
    return max(0, wanted - taken)
