"""The errors of a transaction give remedies that work."""

import pytest

from hydra_node.chain.tx.transactions import FeeCapError


@pytest.mark.parametrize(("cost", "suggested"), [(5 * 10**13, "0.02 ETH"), (3 * 10**16, "0.06 ETH")])
def test_the_suggested_fee_cap_leaves_room_for_larger_calls(cost: int, suggested: str) -> None:
    assert f'max_fee "{suggested}"' in str(FeeCapError("HydraToken.approve", cost, cap=10**12))
