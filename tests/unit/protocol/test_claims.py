"""Claims continue when one job's evidence is unavailable."""

from types import SimpleNamespace
from typing import Any
from unittest.mock import MagicMock

import pytest

from hydra_node.chain.bindings.events import CampaignOpened, Committed, JobUpdated
from hydra_node.chain.rewards import Reward, RewardTree
from hydra_node.ipfs.errors import ContentNotFoundError
from hydra_node.protocol import claims
from hydra_node.protocol.claims import RewardAmounts
from tests.support.events import FakeHistory

ME = "0x" + "1" * 40


async def test_readable_jobs_are_claimed_and_others_reported(monkeypatch: pytest.MonkeyPatch) -> None:
    async def reward_tree(_client: Any, _ipfs: Any, job: int) -> RewardTree | None:
        if job == 1:
            raise ContentNotFoundError("the document of a sponsor who has gone")
        return None if job == 2 else RewardTree(job, [Reward(ME, 10 * job, bytes(32))])

    def claim(_client: Any, tree: RewardTree, _account: str) -> int:
        reward = tree.reward_of(ME)
        assert reward is not None
        return reward.cumulative - 30

    monkeypatch.setattr(claims, "latest_evidence", lambda _history: dict.fromkeys((1, 2, 3, 4), "cid"))
    monkeypatch.setattr(claims, "reward_tree", reward_tree)
    monkeypatch.setattr(claims, "claim", claim)
    client: Any = SimpleNamespace(
        address=ME,
        history=SimpleNamespace(refresh=lambda: None, find=lambda *_, **__: []),
        escrow=SimpleNamespace(claimed=lambda _job, _account: 30),
    )
    ipfs: Any = None
    assert await claims.claim_everything(client, ipfs) == RewardAmounts({4: 10}, (1,))
    assert await claims.claimable(client, ipfs, ME, dict.fromkeys((1, 2, 3, 4), "cid")) == RewardAmounts({4: 10}, (1,))


def test_a_bond_of_nothing_takes_no_transaction() -> None:
    client = MagicMock(address=ME, history=FakeHistory())
    for campaign, bond in ((1, 0), (2, 5)):
        client.history.emit(CampaignOpened, job_id=campaign, terms=MagicMock(bond=bond))
        client.history.emit(Committed, job_id=campaign, submission_id=campaign << 32 | 1, payer=ME)
        client.history.emit(JobUpdated, job_id=campaign, job=MagicMock(ended_at=1))
    claims.settle_bonds(client)
    client.submissions.settle_bond.assert_called_once_with(2 << 32 | 1)
