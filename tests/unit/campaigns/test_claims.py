"""Claims continue when one job's evidence is unavailable."""

from types import SimpleNamespace
from typing import Any

import pytest

from hydra_node.campaigns import claims
from hydra_node.campaigns.claims import Rewards
from hydra_node.chain.rewards.tree import Reward, RewardTree
from hydra_node.chain.rpc.clock import format_timestamp
from hydra_node.storage.errors import ContentNotFoundError
from hydra_node.storage.ipld.unixfs import cid_of

ME = "0x" + "1" * 40


async def test_readable_jobs_are_claimed_and_others_reported(monkeypatch: pytest.MonkeyPatch) -> None:
    async def reward_tree(_client: Any, _ipfs: Any, job: int) -> RewardTree | None:
        if job == 1:
            raise ContentNotFoundError("the document of a sponsor who has gone")
        return None if job == 2 else RewardTree(job, [Reward(ME, 10 * job, bytes(32))])

    async def claim_when_active(_client: Any, tree: RewardTree) -> int:
        reward = tree.reward_of(ME)
        assert reward is not None
        return reward.cumulative - 30

    monkeypatch.setattr(claims, "latest_evidence", lambda _history: dict.fromkeys((1, 2, 3, 4), "cid"))
    monkeypatch.setattr(claims, "reward_tree", reward_tree)
    monkeypatch.setattr(claims, "claim_when_active", claim_when_active)
    client: Any = SimpleNamespace(
        address=ME,
        history=SimpleNamespace(refresh=lambda: None),
        rewards=SimpleNamespace(claimed=lambda _job, _account: 30),
    )
    ipfs: Any = None
    assert await claims.claim_everything(client, ipfs) == Rewards({4: 10}, (1,))
    assert await claims.claimable(client, ipfs, ME, dict.fromkeys((1, 2, 3, 4), "cid")) == Rewards({4: 10}, (1,))


async def test_claim_tries_every_backer_and_says_when_to_return(monkeypatch: pytest.MonkeyPatch) -> None:
    owners, active_at = {1: ME, 2: ME, 3: "0x" + "2" * 40}, {1: 90_000, 2: 0, 3: 90_000}
    trees = {job: RewardTree(job, [Reward(owner, job, bytes(32))]) for job, owner in owners.items()}
    nodes = {cid_of(tree.root): {"leaves": tree.leaves()} for tree in trees.values()}
    monkeypatch.setattr(claims, "latest_evidence", lambda _history: trees)
    monkeypatch.setattr(claims, "evidence_cids", lambda *_: ["no CID", *map(str, nodes)])
    monkeypatch.setattr("hydra_node.chain.rewards.tree.ACTIVATION_SECONDS", 0)
    monkeypatch.setattr("hydra_node.chain.rewards.tree.claim", lambda _client, tree, _account: tree.total)
    client: Any = SimpleNamespace(
        address=ME,
        rpc=SimpleNamespace(w3=SimpleNamespace(eth=SimpleNamespace(get_block=lambda _: {"timestamp": 5}))),
        history=SimpleNamespace(refresh=lambda: None),
        rewards=SimpleNamespace(current=lambda job: (trees[job].root, job, active_at[job])),
    )
    ipfs: Any = SimpleNamespace(get_node=nodes.get)
    paid = await claims.claim_everything(client, ipfs)
    assert paid.amounts == {2: 2} and not paid.unreadable
    (inactive,) = paid.inactive
    assert format_timestamp(90_000) in str(inactive)
