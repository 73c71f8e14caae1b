"""Reward claims against each job's latest Merkle root and evidence document."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from dataclasses import dataclass
from typing import TYPE_CHECKING

from hydra_node.chain.events.logs import Event
from hydra_node.chain.events.store import EventStore
from hydra_node.chain.rewards.tree import NO_ROOT, InvalidRewardsError, RewardTree, claim_when_active
from hydra_node.settlements import backed_cids, settled_rounds
from hydra_node.storage.errors import StorageError
from hydra_node.storage.ipld.cid import Cid

if TYPE_CHECKING:
    from hydra_node.chain.contracts.client import ChainClient
    from hydra_node.storage.kubo.client import IpfsClient


def evidence_of(history: EventStore, tallied: Event) -> str:
    """Return the evidence CID from the first reveal that matches a `Tallied` event."""
    result = {name: tallied.args[name] for name in ("roundId", "root", "total")}
    return str(history.find("Revealed", "QualityRounds", **result)[0].args["evidenceCid"])


def latest_evidence(history: EventStore) -> dict[int, str]:
    """Return the evidence CID of the latest published reward root, by job ID."""
    scored = {int(event.args["jobId"]): evidence_of(history, event) for event in history.find("Tallied")}
    rounds = {job: settled_rounds(history, job) for job in {e.args["jobId"] for e in history.find("RoundSettled")}}
    trained = {job: backed_cids(history, events[-1])[0][0] for job, events in rounds.items() if events}
    return scored | trained


async def reward_tree(client: ChainClient, ipfs: IpfsClient, job_id: int, cid: str) -> RewardTree | None:
    """Fetch and verify the job's current reward tree, or return None if no root is published."""
    root, _total, _active_at = await asyncio.to_thread(client.rewards.current, job_id)
    if root == NO_ROOT:
        return None
    document = await asyncio.to_thread(ipfs.get_node, Cid.parse(cid))
    return RewardTree.from_document(job_id, document, root)


async def claim_job(client: ChainClient, ipfs: IpfsClient, job_id: int, cid: str) -> int:
    """Claim this account's reward once the job's root is active and return the amount paid, in wei."""
    tree = await reward_tree(client, ipfs, job_id, cid)
    return 0 if tree is None else await claim_when_active(client, tree)


@dataclass(frozen=True, slots=True)
class Rewards:
    """Nonzero amounts in wei by job ID, and the jobs whose evidence is unavailable or invalid."""

    amounts: Mapping[int, int]
    unreadable: tuple[int, ...]


async def claim_everything(client: ChainClient, ipfs: IpfsClient) -> Rewards:
    """Claim rewards from every job with a published root and return the amounts paid."""
    await asyncio.to_thread(client.history.refresh)
    trees, unreadable = await _fetch_trees(client, ipfs, latest_evidence(client.history))
    paid = {job: await claim_when_active(client, tree) for job, tree in trees.items()}
    return Rewards({job: amount for job, amount in paid.items() if amount}, unreadable)


async def claimable(client: ChainClient, ipfs: IpfsClient, account: str, documents: Mapping[int, str]) -> Rewards:
    """Return the unclaimed rewards of `account`, including those under roots that are not active yet."""
    trees, unreadable = await _fetch_trees(client, ipfs, documents)
    amounts = {}
    for job, tree in trees.items():
        reward = tree.reward_of(account)
        claimed = await asyncio.to_thread(client.rewards.claimed, job, account)
        if reward is not None and reward.cumulative > claimed:
            amounts[job] = reward.cumulative - claimed
    return Rewards(amounts, unreadable)


async def _fetch_trees(
    client: ChainClient, ipfs: IpfsClient, documents: Mapping[int, str]
) -> tuple[dict[int, RewardTree], tuple[int, ...]]:
    """Return the reward trees and the unreadable jobs, fetching concurrently because each fetch may time out."""
    trees, unreadable = {}, []

    async def read(job: int, cid: str) -> None:
        try:
            tree = await reward_tree(client, ipfs, job, cid)
        except (StorageError, InvalidRewardsError):
            unreadable.append(job)
        else:
            if tree is not None:
                trees[job] = tree

    await asyncio.gather(*(read(job, cid) for job, cid in documents.items()))
    return trees, tuple(sorted(unreadable))
