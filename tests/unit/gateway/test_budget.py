"""What strangers can take from a gateway's budget."""

import contextlib

import pytest

from hydra_node.gateway.data.budget import BudgetCharge, ResourceAmounts, admit
from hydra_node.gateway.data.uploads import RelayRefusedError

BUDGET = ResourceAmounts(100, 100, 100)


def flood(subnets: int, cost: ResourceAmounts) -> list[BudgetCharge]:
    """Return the charges after each subnet has submitted until it was refused."""
    charges: list[BudgetCharge] = []
    for subnet in range(subnets):
        with contextlib.suppress(RelayRefusedError):
            while True:
                admit(BUDGET, charges, new := BudgetCharge(str(subnet), cost))
                charges.append(new)
    return charges


@pytest.mark.parametrize(
    ("name", "cost"),
    [("token", ResourceAmounts(1, 0, 0)), ("gas", ResourceAmounts(0, 1, 0)), ("disk", ResourceAmounts(0, 0, 1))],
)
def test_floods_leave_room_for_others_and_never_exceed_the_budget(name: str, cost: ResourceAmounts) -> None:
    assert len(flood(1, cost)) == 25
    admit(BUDGET, flood(12, cost), BudgetCharge("honest", cost))
    charges = flood(30, cost)
    assert len(charges) <= 100
    with pytest.raises(RelayRefusedError, match=f"{name} budget"):
        admit(BUDGET, charges, BudgetCharge("honest", cost))


def test_one_expensive_campaign_cannot_take_the_budget() -> None:
    assert flood(1, ResourceAmounts(26, 0, 0)) == []
