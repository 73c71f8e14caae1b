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
    """What a submission still takes from the budget. It is `recent` for a day.

    `reserved_gas` is the wei that the wallet must still hold in order to complete the submission.
    """

    subnet: str
    account: str
    cost: Cost
    recent: bool = True
    is_invited: bool = False
    reserved_gas: int = 0


def fits_share(used: Counter[str], subnet: str, amount: int, limit: int) -> bool:
    """Return whether a subnet may take `amount` more of a resource, given what each subnet has `used` of `limit`."""
    left_by_others = limit - (used.total() - used[subnet])
    return SHARE * (used[subnet] + amount) <= left_by_others


def admit(budget: Cost, charges: Sequence[BudgetCharge], new: BudgetCharge) -> None:
    """Raise RelayRefusedError unless `new` fits beside the `charges` of earlier submissions."""

    def fits(resource: str) -> bool:
        used = Counter[str]()
        for each in charges:
            used[each.subnet] += getattr(each.cost, resource)
        return fits_share(used, new.subnet, getattr(new.cost, resource), getattr(budget, resource))

    # These hold for invited visitors too, because anybody can open a campaign and invite itself.
    if not fits("tokens"):
        raise RelayRefusedError(
            "your network has used its share of the gateway's token budget", remedy="tell its operator"
        )
    if not fits("gas"):
        raise RelayRefusedError(
            "your network has used its share of the gateway's gas budget", remedy="tell its operator"
        )
    if not fits("disk"):
        raise RelayRefusedError(
            "your network has used its share of the gateway's disk budget", remedy="tell its operator"
        )

    # A class shares one address, and may submit item by item. Its campaign bounds the number of its submissions.
    if new.is_invited:
        return
    counted = [each for each in charges if each.recent and not each.is_invited]
    if [each.account for each in counted].count(new.account) >= MAX_DAILY_PER_ACCOUNT:
        raise RelayRefusedError("this account has reached its daily number of submissions", remedy="try again tomorrow")
    if not fits_share(Counter(each.subnet for each in counted), new.subnet, 1, MAX_DAILY):
        raise RelayRefusedError("your network has reached its daily number of submissions", remedy="try again tomorrow")
