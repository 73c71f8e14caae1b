"""Admission of relayed submissions. Accounts are free, so the limits that matter apply to subnets and to the total."""

from collections.abc import Iterable
from typing import NamedTuple

from hydra_node.errors import HydraError

DAY_SECONDS = 86_400
MAX_DAILY = 256
MAX_DAILY_PER_ACCOUNT = 8
SHARE = 4
"""A subnet may use 1/SHARE of what the others leave, so n subnets still leave (1 - 1/SHARE)^n of the budget."""


class RelayRefusedError(HydraError):
    """The gateway does not pay for a submission."""


class Cost(NamedTuple):
    """An amount of each resource: `tokens` and `gas` in wei, and `disk` in bytes."""

    tokens: int
    gas: int
    disk: int


class Charge(NamedTuple):
    """What a submission still takes from the budget. It is `recent` for a day."""

    subnet: str
    account: str
    cost: Cost
    recent: bool = True


def admit(budget: Cost, charges: Iterable[Charge], new: Charge) -> None:
    """Raise RelayRefusedError unless `new` fits beside the `charges` of earlier submissions."""
    charges, remedy = [*charges, new], "try again tomorrow, or use another gateway"
    if sum(each.recent and each.account == new.account for each in charges) > MAX_DAILY_PER_ACCOUNT:
        raise RelayRefusedError("this account has reached its daily number of submissions", remedy=remedy)
    limits = zip(("token", "gas", "disk", "submission"), (*budget, MAX_DAILY), strict=True)
    for index, (name, limit) in enumerate(limits):
        used = [(each.subnet == new.subnet, (*each.cost, each.recent)[index]) for each in charges]
        own, others = (sum(amount for mine, amount in used if mine == side) for side in (True, False))
        if own * SHARE > limit - others:
            raise RelayRefusedError(
                f"this submission exceeds your network's share of the gateway's {name} budget", remedy=remedy
            )
