"""Admission of relayed submissions. Accounts are free, so the limits that matter apply to subnets and to the total."""

from collections import Counter
from collections.abc import Sequence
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


class BudgetCharge(NamedTuple):
    """What a submission still takes from the budget. It is `recent` for a day."""

    subnet: str
    account: str
    cost: Cost
    recent: bool = True


def fits_share(used: Counter[str], subnet: str, amount: int, limit: int) -> bool:
    """Return whether a subnet may take `amount` more of a resource, given what each subnet has `used` of `limit`."""
    left_by_others = limit - (used.total() - used[subnet])
    return SHARE * (used[subnet] + amount) <= left_by_others


def admit(budget: Cost, charges: Sequence[BudgetCharge], new: BudgetCharge) -> None:
    """Raise RelayRefusedError unless `new` fits beside the `charges` of earlier submissions."""
    remedy = "try again tomorrow, or use another gateway"

    def require_share(name: str, used: Counter[str], amount: int, limit: int) -> None:
        if not fits_share(used, new.subnet, amount, limit):
            raise RelayRefusedError(
                f"this submission exceeds your network's share of the gateway's {name} budget", remedy=remedy
            )

    recent = [each for each in charges if each.recent]
    if [each.account for each in recent].count(new.account) >= MAX_DAILY_PER_ACCOUNT:
        raise RelayRefusedError("this account has reached its daily number of submissions", remedy=remedy)
    for resource, name in enumerate(("token", "gas", "disk")):
        used = Counter[str]()
        for each in charges:
            used[each.subnet] += each.cost[resource]
        require_share(name, used, new.cost[resource], budget[resource])
    require_share("submission", Counter(each.subnet for each in recent), 1, MAX_DAILY)
