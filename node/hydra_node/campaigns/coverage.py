"""Which classes a campaign wants most: those that are thin in its reference set."""

import statistics
from collections.abc import Mapping, Sequence

MAX_BONUS_PERCENT = 50


def class_weights(counts: Sequence[int]) -> list[int]:
    """Return each class's pay in percent of that of a class with an equal share, given its reference items.

    A class without any gets no bonus, since nothing could show that an item belongs to it.
    """
    total = max(1, sum(counts))
    return [100 + MAX_BONUS_PERCENT * max(0, total - count * len(counts)) // total * bool(count) for count in counts]


def most_wanted(names: Sequence[str], counts: Sequence[int], weights: Mapping[int, int], limit: int = 8) -> list[str]:
    """Describe the classes that pay more than the median one, best first, given the sponsor's `weights` in percent."""
    pay = [weight * weights.get(label, 100) for label, weight in enumerate(class_weights(counts))][: len(names)]
    median = statistics.median_low(pay or [0])
    best = sorted((label for label, each in enumerate(pay) if each > median), key=lambda label: -pay[label])[:limit]
    return [f"{names[label]} (+{pay[label] / median - 1:.0%}, {counts[label]} in the reference)" for label in best]
