"""Turn a campaign's scores into pay. Items are bought in order, each at its full price, while the budget lasts.

The contract keeps a queue of claims on the budget. An invited contributor enters the queue when the sponsor invites it,
and any other contributor when it commits to a submission. The contract accepts an invitation only if the budget covers
it and all claims ahead of it. This module can therefore pay all invited contributors first, and then the others in the
order of their commitments: everybody gets the same amount as in the order of the queue.

Budgets are counted in points of score, of which `ORDINARY` make one item's price. Only a submission's total is
converted to wei, so rounding never decides whether an item is bought.
"""

from collections.abc import Collection, Sequence
from typing import NamedTuple

from hydra_node.protocol.campaigns.unchecked_cases import UNCHECKED_PERCENT
from hydra_validator.scoring.rule import ORDINARY


class InvitedPlace(NamedTuple):
    """The part of a campaign's budget that is reserved for one invited contributor.

    Attributes:
        key: The lowercase address that identifies the invitation.
        max_items: All submissions under the invitation together earn at most the price of this many items.
    """

    key: str
    max_items: int


class Claim(NamedTuple):
    """The scores of one submission, from which `divide_budget` computes its pay.

    Attributes:
        buckets: The score of each item, or 0 if the item is rejected.
        extra: The further score for items in groups that the sponsor has asked for.
        unchecked: The indices of the accepted items that the scorer could not judge.
        invitation: The invitation that the submission uses, or None if the contributor has none.
    """

    buckets: Sequence[int]
    extra: int = 0
    unchecked: Collection[int] = ()
    invitation: InvitedPlace | None = None


class Purchase(NamedTuple):
    """What a campaign buys of one submission.

    Attributes:
        amount: The wei that the submission earns.
        unpaid: The indices of its accepted items that the budget does not cover.
    """

    amount: int
    unpaid: tuple[int, ...] = ()


def divide_budget(budget: int, price: int, claims: Sequence[Claim]) -> list[Purchase]:
    """Divide a campaign's budget among its submissions, and return what each earns and which items go unpaid.

    Invited contributors are paid first, and then the others in order. What is left returns to the sponsor.

    Args:
        budget: The campaign's reward without the validators' fee, in wei.
        price: The wei that an ordinary item earns. It is at least 1.
        claims: The scores of the submissions, in the order of their commitments on chain.
    """
    whole_budget = budget // price * ORDINARY
    earned = _pay_invited(claims)
    left = whole_budget - sum(earned)
    # Junk gathers where nothing can be checked, so it must not take the whole budget. The cap is fixed: a share of what
    # invitations leave would let a later invitation lower an earlier stranger's pay.
    left_for_unchecked = whole_budget * UNCHECKED_PERCENT // 100

    purchases = []
    for claim, invited_score in zip(claims, earned, strict=True):
        if claim.invitation:
            purchases.append(Purchase(price * invited_score // ORDINARY))
            continue
        unchecked = set(claim.unchecked)
        score = 0
        unpaid = []
        for index, bucket in enumerate(claim.buckets):
            if bucket > left or (index in unchecked and bucket > left_for_unchecked):
                unpaid.append(index)
                continue
            score += bucket
            left -= bucket
            if index in unchecked:
                left_for_unchecked -= bucket
        purchases.append(Purchase(price * score // ORDINARY, tuple(unpaid)))
    return purchases


def _pay_invited(claims: Sequence[Claim]) -> list[int]:
    """Return the score that each submission is paid from its invitation; 0 for strangers."""
    invited = [(index, claim, claim.invitation) for index, claim in enumerate(claims) if claim.invitation]
    # An invitation that a host has extended counts once, with its size at the latest commitment.
    left = {place.key: place.max_items * ORDINARY for _, _, place in invited}
    earned = [0] * len(claims)
    # Bonuses come last, or those of a first submission could use up what a second one was guaranteed.
    for index, claim, place in invited:
        earned[index] = sum(min(bucket, ORDINARY) for bucket in claim.buckets)
        left[place.key] -= earned[index]
    for index, claim, place in invited:
        bonus = min(sum(claim.buckets) + claim.extra - earned[index], left[place.key])
        earned[index] += bonus
        left[place.key] -= bonus
    return earned
