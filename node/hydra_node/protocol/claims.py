"""Look up and claim the rewards that a wallet has earned in jobs and campaigns.

The chain stores only the Merkle root of a job's rewards. To claim, a node downloads the document that lists the
rewards, rebuilds the tree, and sends the proof of its own entry.
"""

import asyncio
from collections.abc import Iterable, Mapping
from dataclasses import dataclass

from hydra_node.chain.abi.reverts import RevertedError
from hydra_node.chain.bindings.events import BondSettled, Claimed, Committed, RoundSettled
from hydra_node.chain.bindings.structs import Result
from hydra_node.chain.contracts.client import ChainClient
from hydra_node.chain.contracts.lifecycle import job_state
from hydra_node.chain.events.store import EventStore
from hydra_node.chain.rewards import NO_ROOT, InvalidRewardsError, RewardTree, claim
from hydra_node.chain.tx.transactions import UnconfirmedRevertError
from hydra_node.ipfs.blocks import Blocks
from hydra_node.ipfs.errors import StorageError
from hydra_node.ipfs.ipld.cid import Cid
from hydra_node.protocol.campaigns.documents import campaign_terms


def final_result(history: EventStore, job_id: int) -> Result | None:
    """Return a job's latest result that can no longer be appealed, or None if it has none yet."""
    settled = history.find(RoundSettled, job_id=job_id)
    return settled[-1].result if settled else None


def claimed_by(history: EventStore, job_id: int, account: str) -> int:
    """Return the wei that a job or campaign has paid to `account` so far."""
    return sum(event.amount for event in history.find(Claimed, job_id=job_id, account=account))


def claimed_for_data(history: EventStore, account: str) -> int:
    """Return the wei that all campaigns together have paid to `account` for its submissions."""
    campaigns = {event.job_id for event in history.find(Committed, contributor=account)}
    return sum(claimed_by(history, campaign, account) for campaign in campaigns)


def latest_evidence(history: EventStore) -> dict[int, str]:
    """Return, by job ID, the CID of the document that lists the rewards of each job's latest final result."""
    return {event.job_id: event.result.evidence_cid for event in history.find(RoundSettled)}


async def reward_tree(client: ChainClient, ipfs: Blocks, job_id: int) -> RewardTree | None:
    """Download the Merkle tree of a job's rewards, and verify it against the root on chain.

    Returns:
        The tree, or None if the job has awarded nothing yet.

    Raises:
        StorageError: The document with the rewards is unavailable.
        InvalidRewardsError: The document does not match the root.
    """
    await asyncio.to_thread(client.history.refresh)
    result = final_result(client.history, job_id)
    if result is None or result.root == NO_ROOT:
        return None
    document = await asyncio.to_thread(ipfs.get_node, Cid.parse(result.evidence_cid))
    return await asyncio.to_thread(RewardTree.from_document, job_id, document, result.root)


async def claim_job(client: ChainClient, ipfs: Blocks, job_id: int) -> int:
    """Claim the unpaid reward of the client's wallet in one job, and return the amount paid in wei, which may be 0."""
    tree = await reward_tree(client, ipfs, job_id)
    return 0 if tree is None else await asyncio.to_thread(claim, client, tree, client.address)


def settle_bonds(client: ChainClient, **filters: int) -> None:
    """Settle the deposits that this wallet paid with its submissions to campaigns that have ended. Blocking.

    The contract decides whether each deposit (bond) is refunded or forfeited.

    Args:
        client: A client with a wallet.
        **filters: Required fields of the submissions' `Committed` events, such as `job_id=3`.
    """
    history = client.history
    settled = {event.submission_id for event in history.find(BondSettled, payer=client.address)}
    for event in history.find(Committed, final=False, payer=client.address, **filters):
        is_due = event.submission_id not in settled and job_state(history, event.job_id).ended_at
        if is_due and campaign_terms(history, event.job_id).bond:  # a bond of nothing is not worth a transaction
            try:
                client.submissions.settle_bond(event.submission_id)
            except (RevertedError, UnconfirmedRevertError) as error:
                if error.error_name != "BondNotDue":  # anyone may have settled it first
                    raise


@dataclass(frozen=True, slots=True)
class RewardAmounts:
    """The rewards of one wallet across jobs.

    Attributes:
        amounts: The amount in wei by job ID. Jobs with an amount of zero are left out.
        unreadable: The IDs of the jobs whose list of rewards could not be downloaded or verified.
    """

    amounts: Mapping[int, int]
    unreadable: tuple[int, ...]


async def claim_everything(client: ChainClient, ipfs: Blocks) -> RewardAmounts:
    """Settle this wallet's submission deposits, claim its rewards from every job, and return the rewards paid."""
    await asyncio.to_thread(client.history.refresh)
    await asyncio.to_thread(settle_bonds, client)
    trees, unreadable = await _fetch_trees(client, ipfs, latest_evidence(client.history))
    paid = {job: await asyncio.to_thread(claim, client, trees[job], client.address) for job in sorted(trees)}
    return RewardAmounts({job: amount for job, amount in paid.items() if amount}, unreadable)


async def claimable(client: ChainClient, ipfs: Blocks, account: str, jobs: Iterable[int]) -> RewardAmounts:
    """Return the rewards that `account` has earned in the given `jobs` but not yet claimed. No transaction is sent."""
    trees, unreadable = await _fetch_trees(client, ipfs, jobs)
    amounts = {}
    for job, tree in trees.items():
        reward = tree.reward_of(account)
        claimed = await asyncio.to_thread(client.escrow.claimed, job, account)
        if reward is not None and reward.cumulative > claimed:
            amounts[job] = reward.cumulative - claimed
    return RewardAmounts(amounts, unreadable)


async def _fetch_trees(
    client: ChainClient, ipfs: Blocks, jobs: Iterable[int]
) -> tuple[dict[int, RewardTree], tuple[int, ...]]:
    """Return the reward trees and the unreadable jobs, fetching concurrently because each fetch may time out."""
    trees = {}
    unreadable = []

    async def read(job: int) -> None:
        try:
            tree = await reward_tree(client, ipfs, job)
        except StorageError, InvalidRewardsError:
            unreadable.append(job)
        else:
            if tree is not None:
                trees[job] = tree

    await asyncio.gather(*(read(job) for job in jobs))
    return trees, tuple(sorted(unreadable))
