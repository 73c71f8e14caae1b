"""Reward claims against each job's latest Merkle root and evidence document."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import TYPE_CHECKING

from hydra_node.chain.events.logs import Event
from hydra_node.chain.events.store import EventStore
from hydra_node.chain.rewards.tree import NO_ROOT, InvalidRewardsError, RewardTree, claim_when_active
from hydra_node.chain.rpc.clock import ChainTimeNotReachedError
from hydra_node.errors import HydraError
from hydra_node.settlements import backed_cids, settled_rounds
from hydra_node.storage.errors import StorageError
from hydra_node.storage.ipld.cid import Cid

if TYPE_CHECKING:
    from hydra_node.chain.contracts.client import ChainClient
    from hydra_node.storage.kubo.client import IpfsClient


def evidence_of(history: EventStore, tallied: Event) -> str:
    """Return the evidence CID from the first reveal that matches a `Tallied` event."""
    return _revealed_cids(history, tallied)[0]


def _revealed_cids(history: EventStore, tallied: Event) -> list[str]:
    result = {name: tallied.args[name] for name in ("roundId", "root", "total")}
    return list(dict.fromkeys(e.args["evidenceCid"] for e in history.find("Revealed", "QualityRounds", **result)))


def evidence_cids(history: EventStore, job_id: int) -> list[str]:
    """Return the evidence CIDs of all backers of a job's latest reward root."""
    if rounds := settled_rounds(history, job_id):
        return [cid for cid, _share in backed_cids(history, rounds[-1])]
    tallied = history.find("Tallied", jobId=job_id)
    return _revealed_cids(history, tallied[-1]) if tallied else []


def latest_evidence(history: EventStore) -> dict[int, str]:
    """Return an evidence CID of the latest published reward root, by job ID."""
    jobs = {int(event.args["jobId"]) for event in history.find("Tallied") + history.find("RoundSettled")}
    return {job: cids[0] for job in sorted(jobs) if (cids := evidence_cids(history, job))}


async def reward_tree(client: ChainClient, ipfs: IpfsClient, job_id: int) -> RewardTree | None:
    """Fetch the job's current reward tree from any backer, or return None if no root is published."""
    root, _total, _active_at = await asyncio.to_thread(client.rewards.current, job_id)
    if root == NO_ROOT:
        return None
    await asyncio.to_thread(client.history.refresh)
    failure: HydraError = InvalidRewardsError(f"no document is known for the rewards of job {job_id}")
    for cid in evidence_cids(client.history, job_id):
        try:
            return RewardTree.from_document(job_id, await asyncio.to_thread(ipfs.get_node, Cid.parse(cid)), root)
        except (StorageError, InvalidRewardsError) as error:
            failure = error
    raise failure


async def claim_job(client: ChainClient, ipfs: IpfsClient, job_id: int) -> int:
    """Claim this account's reward once the job's root is active and return the amount paid, in wei."""
    tree = await reward_tree(client, ipfs, job_id)
    return 0 if tree is None else await claim_when_active(client, tree)


@dataclass(frozen=True, slots=True)
class Rewards:
    """Nonzero amounts in wei by job ID, the jobs without valid evidence, and the claims that came too early."""

    amounts: Mapping[int, int]
    unreadable: tuple[int, ...]
    inactive: tuple[ChainTimeNotReachedError, ...] = ()


async def claim_everything(client: ChainClient, ipfs: IpfsClient) -> Rewards:
    """Claim rewards from every job with a published root and return the amounts paid."""
    await asyncio.to_thread(client.history.refresh)
    trees, unreadable = await _fetch_trees(client, ipfs, latest_evidence(client.history))
    paid, inactive = {}, []

    async def claim(tree: RewardTree) -> None:
        try:
            if amount := await claim_when_active(client, tree):
                paid[tree.job_id] = amount
        except ChainTimeNotReachedError as error:
            inactive.append(error)

    # Concurrently, so that a root that can still be appealed does not hold up the others.
    claims = (claim(tree) for tree in trees.values() if tree.reward_of(client.address))
    for failure in await asyncio.gather(*claims, return_exceptions=True):
        if failure is not None:
            raise failure
    return Rewards(dict(sorted(paid.items())), unreadable, tuple(inactive))


async def claimable(client: ChainClient, ipfs: IpfsClient, account: str, jobs: Iterable[int]) -> Rewards:
    """Return the unclaimed rewards of `account`, including those under roots that are not active yet."""
    trees, unreadable = await _fetch_trees(client, ipfs, jobs)
    amounts = {}
    for job, tree in trees.items():
        reward = tree.reward_of(account)
        claimed = await asyncio.to_thread(client.rewards.claimed, job, account)
        if reward is not None and reward.cumulative > claimed:
            amounts[job] = reward.cumulative - claimed
    return Rewards(amounts, unreadable)


async def _fetch_trees(
    client: ChainClient, ipfs: IpfsClient, jobs: Iterable[int]
) -> tuple[dict[int, RewardTree], tuple[int, ...]]:
    """Return the reward trees and the unreadable jobs, fetching concurrently because each fetch may time out."""
    trees, unreadable = {}, []

    async def read(job: int) -> None:
        try:
            tree = await reward_tree(client, ipfs, job)
        except (StorageError, InvalidRewardsError):
            unreadable.append(job)
        else:
            if tree is not None:
                trees[job] = tree

    await asyncio.gather(*(read(job) for job in jobs))
    return trees, tuple(sorted(unreadable))
