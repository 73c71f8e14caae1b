"""Claiming from a newly active root during a reorg."""

from types import SimpleNamespace
from typing import Any, cast

import pytest

from hydra_node.chain.abi.reverts import RevertedError
from hydra_node.chain.contracts.client import ChainClient
from hydra_node.chain.rewards.tree import CLAIM_ATTEMPTS, Reward, RewardTree, claim_when_active

ACCOUNT = "0x" + "ab" * 20
TREE = RewardTree(7, (Reward(ACCOUNT, 500, bytes(32)),))
ACTIVE_AT = 100


class Chain:
    """A fake client whose time advances one second per query and whose first `refusals` claims revert."""

    def __init__(self, refusals: int, error: str = "InvalidProof") -> None:
        self.now = ACTIVE_AT - 1
        self.claimed_at: list[int] = []
        self._refusals = refusals
        self._error = error
        self.address = ACCOUNT
        self.rpc = SimpleNamespace(w3=SimpleNamespace(eth=SimpleNamespace(get_block=self._block)))
        self.rewards = SimpleNamespace(
            current=lambda _job: (TREE.root, 500, ACTIVE_AT), claimed=lambda _job, _account: 0, claim=self._claim
        )

    def _block(self, *_: object) -> dict[str, int]:
        self.now += 1
        return {"timestamp": self.now}

    def _claim(self, *_: object) -> Any:
        self.claimed_at.append(self.now)
        if len(self.claimed_at) <= self._refusals:
            raise RevertedError("RewardsDistributor.claim", self._error, {}, "refused")
        return SimpleNamespace(event=lambda _name: SimpleNamespace(args={"amount": 500}))


async def test_claim_is_retried_on_a_later_block() -> None:
    chain = Chain(refusals=1)
    assert await claim_when_active(cast(ChainClient, chain), TREE) == 500
    assert chain.claimed_at == [ACTIVE_AT, ACTIVE_AT + 1]


@pytest.mark.parametrize(("error", "attempts"), [("InvalidProof", CLAIM_ATTEMPTS), ("ExceedsTotal", 1)])
async def test_persistent_revert_is_raised(error: str, attempts: int) -> None:
    chain = Chain(refusals=10, error=error)
    with pytest.raises(RevertedError):
        await claim_when_active(cast(ChainClient, chain), TREE)
    assert len(chain.claimed_at) == attempts
