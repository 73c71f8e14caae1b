"""Which classes a campaign wants most: those that are thin in its reference set."""

from collections.abc import Sequence

MAX_BONUS_PERCENT = 50


def class_weights(counts: Sequence[int]) -> list[int]:
    """Return each class's pay in percent of that of a class with an equal share, given its reference items.

    A class without any gets no bonus, since nothing could show that an item belongs to it.
    """
    total = sum(counts)
    return [100 + MAX_BONUS_PERCENT * max(0, total - count * len(counts)) // total * bool(count) for count in counts]
