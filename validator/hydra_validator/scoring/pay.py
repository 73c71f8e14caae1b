"""From scores to money: every item has a price, and an order of precedence applies when the budget runs short."""

from collections.abc import Sequence
from typing import NamedTuple, Self

from hydra_node.protocol.campaigns.abstention import UNCHECKED_PERCENT
from hydra_node.protocol.campaigns.scores import Standing
from hydra_validator.rewards import split
from hydra_validator.scoring.rule import ORDINARY


class Claim(NamedTuple):
    """A submission's standing, its whole score, and the parts of that which come from unchecked items and bonuses."""

    standing: Standing
    score: int
    unchecked: int
    bonus: int = 0

    @classmethod
    def of(cls, standing: Standing, buckets: Sequence[int], extra: int, unchecked: Sequence[int]) -> Self:
        """Sum the items' `buckets` and the `extra` score for wanted groups. `unchecked` holds places of items."""
        bonus = extra + sum(max(0, bucket - ORDINARY) for bucket in buckets)
        return cls(standing, sum(buckets) + extra, sum(buckets[place] for place in unchecked), bonus)


def divide(budget: int, price: int, claims: Sequence[Claim]) -> list[int]:
    """Return the wei that each submission earns. What they leave of the budget returns to the sponsor.

    Args:
        budget: The reward without the validators' fee, in wei.
        price: The wei that an ordinary item earns.
        claims: The submissions.
    """
    first, checked, unchecked, last = ([0] * len(claims) for _ in range(4))
    for place, claim in enumerate(claims):
        worth = price * claim.score // ORDINARY
        if claim.standing is Standing.INVITED:
            first[place] = worth
        elif claim.standing is Standing.INVITED_LATE:
            # Otherwise a sponsor could invite itself once strangers have committed, and outweigh them tenfold.
            last[place] = price * claim.bonus // ORDINARY
            checked[place] = worth - last[place]
        else:
            unchecked[place] = price * claim.unchecked // ORDINARY
            checked[place] = worth - unchecked[place]

    first = _fit(first, budget)
    left = budget - sum(first)
    # Junk gathers where nothing can be checked. However much of it there is, it cannot take the whole reward.
    unchecked = _fit(unchecked, left * UNCHECKED_PERCENT // 100)
    second = _fit([sum(parts) for parts in zip(checked, unchecked, strict=True)], left)
    last = _fit(last, left - sum(second))
    return [sum(parts) for parts in zip(first, second, last, strict=True)]


def _fit(amounts: list[int], limit: int) -> list[int]:
    """Scale the amounts down in proportion if their sum exceeds the `limit`."""
    return split(min(limit, sum(amounts)), amounts)
