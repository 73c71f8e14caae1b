"""Fetch from peers the document that defines a training job (its spec) or a campaign (its policy).

The chain holds only the document's hash and CID, so the document may be unavailable while its sponsor is offline.
"""

import asyncio

from hydra_node.chain.contracts.client import ChainClient
from hydra_node.chain.contracts.lifecycle import opening_event
from hydra_node.chain.enums import Kind
from hydra_node.compute.spec import TrainingSpec, job_title
from hydra_node.errors import HydraError
from hydra_node.ipfs.blocks import Blocks
from hydra_node.p2p.host import Host
from hydra_node.protocol.campaigns.documents import download_policy, policy_source
from hydra_node.protocol.campaigns.policy import CampaignPolicy
from hydra_node.protocol.jobs.job_files import load_spec

FETCH_TIMEOUT = 8.0
"""The seconds to wait for a document that is only needed for display."""


async def try_fetch_spec(client: ChainClient, ipfs: Blocks, number: int) -> TrainingSpec | None:
    """Return a job's spec for display, or None unless a peer provides a valid one within FETCH_TIMEOUT."""
    try:
        async with asyncio.timeout(FETCH_TIMEOUT):
            spec, _terms = await asyncio.to_thread(load_spec, client, ipfs, number)
    except HydraError, TimeoutError:
        return None
    return spec


async def try_fetch_policy(client: ChainClient, host: Host, number: int) -> CampaignPolicy | None:
    """Return a campaign's policy for display, or None unless a peer provides a valid one within FETCH_TIMEOUT."""
    try:
        async with asyncio.timeout(FETCH_TIMEOUT):
            return await fetch_policy(client, host, number)
    except HydraError, TimeoutError:
        return None


async def fetch_title(client: ChainClient, host: Host, number: int) -> str | None:
    """Return the title of a job or campaign, or None if no peer provides it."""
    if opening_event(client.history, number).kind == Kind.TRAINING:
        spec = await try_fetch_spec(client, host.ipfs, number)
        return job_title(spec) if spec else None
    policy = await try_fetch_policy(client, host, number)
    return policy.title if policy else None


async def fetch_policy(client: ChainClient, host: Host, campaign: int) -> CampaignPolicy:
    """Download the policy that says what a campaign collects, and check it against its hash on the chain.

    Raises:
        StorageError: No peer provides the policy.
        InvalidPolicyError: The policy is invalid.
    """
    await asyncio.to_thread(client.history.refresh)
    return await asyncio.to_thread(download_policy, host.ipfs, *policy_source(client.history, campaign), timeout=None)
