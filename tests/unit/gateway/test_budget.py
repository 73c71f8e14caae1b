"""What strangers can take from a gateway's budget."""

import contextlib
import itertools

import pytest

from hydra_node.gateway.data.budget import (
    MAX_DAILY,
    MAX_DAILY_PER_ACCOUNT,
    BudgetCharge,
    Cost,
    RelayRefusedError,
    admit,
)

BUDGET, FREE = Cost(100, 100, 100), Cost(0, 0, 0)


def flood(subnets: int, cost: Cost) -> list[BudgetCharge]:
    """Return the charges after each subnet has submitted under new accounts until it was refused."""
    charges: list[BudgetCharge] = []
    for subnet in range(subnets):
        with contextlib.suppress(RelayRefusedError):
            for account in itertools.count():
                admit(BUDGET, charges, new := BudgetCharge(str(subnet), f"{subnet}-{account}", cost))
                charges.append(new)
    return charges


@pytest.mark.parametrize(("name", "cost"), [("token", Cost(1, 0, 0)), ("gas", Cost(0, 1, 0)), ("disk", Cost(0, 0, 1))])
def test_floods_leave_room_for_others_and_never_exceed_the_budget(name: str, cost: Cost) -> None:
    assert len(flood(1, cost)) == 25
    admit(BUDGET, flood(12, cost), BudgetCharge("honest", "honest", cost))
    charges = flood(30, cost)
    assert len(charges) <= 100
    with pytest.raises(RelayRefusedError, match=f"{name} budget"):
        admit(BUDGET, charges, BudgetCharge("honest", "honest", cost))


def test_free_submissions_are_limited_too() -> None:
    assert len(flood(1, FREE)) == MAX_DAILY // 4 and len(flood(30, FREE)) <= MAX_DAILY


def test_one_expensive_campaign_cannot_take_the_budget() -> None:
    assert flood(1, Cost(26, 0, 0)) == []


def test_an_account_is_limited_across_subnets_for_a_day() -> None:
    charges = [BudgetCharge(str(subnet), "ada", FREE) for subnet in range(MAX_DAILY_PER_ACCOUNT)]
    with pytest.raises(RelayRefusedError, match="this account"):
        admit(BUDGET, charges, BudgetCharge("new", "ada", FREE))
    admit(BUDGET, [each._replace(recent=False) for each in charges], BudgetCharge("new", "ada", FREE))


def test_an_invited_class_behind_one_router_is_limited_only_by_what_it_costs() -> None:
    charges: list[BudgetCharge] = []
    for _, pupil in itertools.product(range(10), range(30)):
        admit(BUDGET, charges, new := BudgetCharge("school", str(pupil), FREE, is_invited=True))
        charges.append(new)
    admit(BUDGET, charges, BudgetCharge("school", "stranger", FREE))
    with pytest.raises(RelayRefusedError, match="gas budget"):  # anybody can open a campaign and invite itself
        admit(BUDGET, charges, BudgetCharge("school", "0", Cost(0, 26, 0), is_invited=True))
